//! The `Security` gRPC service: tokens and the audit log.

use std::sync::Arc;

use quorate_core::Micros;
use quorate_proto::v1::control_reply::Reply;
use quorate_proto::v1::{self, security_server};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::audit::{commit_audited, wait_for_all_nodes};
use super::{Admin, Cluster};
use crate::auth::secret::Secret;
use crate::auth::{Access, Action};
use crate::caps;
use crate::control::{ControlCommand, Token};
use crate::random::Random;
use crate::services::timeout::handler_timeout;

/// The `Security` gRPC service.
#[derive(Debug)]
pub(super) struct Security<C> {
    pub(super) admin: Admin<C>,
    pub(super) random: Arc<dyn Random>,
}

#[tonic::async_trait]
impl<C: Cluster> security_server::Security for Security<C> {
    async fn token_create(
        &self,
        request: Request<v1::TokenCreateRequest>,
    ) -> Result<Response<v1::TokenCreateResponse>, Status> {
        let deadline = Instant::now() + handler_timeout(request.metadata(), caps::ADMIN_TIMEOUT);
        self.admin.confirmed_state(&request).await?;
        let state = self.admin.current_state(&request).await?;
        let (cluster, access) = (&*self.admin.cluster, Access::of(request.extensions()));
        let v1::TokenCreateRequest { name, role, policies, may_give_back, may_reset, ttl_us, rotate } =
            request.into_inner();
        let now = cluster.now();
        let expires_us = match ttl_us {
            0 => 0,
            ttl => now.0.checked_add_unsigned(ttl).filter(|at| *at < LAST_EXPIRY.0).ok_or_else(|| {
                Status::invalid_argument(
                    "the token's lifetime is too long; leave it out for a token that never expires",
                )
            })?,
        };
        let created_by = access.name().to_owned();
        let info = v1::TokenInfo {
            id: 0,
            name,
            role,
            policies,
            may_give_back,
            may_reset,
            created_us: now.0,
            expires_us,
            created_by,
        };
        let secret = Secret::generate(&*self.random);
        let token = Token { info: info.clone(), hash: secret.hash() };
        token.validate().map_err(|refusal| Status::invalid_argument(refusal.to_string()))?;
        let entry = access.entry(Action::TokenCreate, info.name.clone(), describe(&info), now);
        let command = ControlCommand::CreateToken { token, rotate };
        let Reply::Token(id) = commit_audited(cluster, command, &entry, true, deadline).await? else {
            return Err(Status::internal("the control group's reply does not match the token command"));
        };
        let (token, info) = (secret.into_token(&state, id), Some(v1::TokenInfo { id, ..info }));
        Ok(self.admin.respond(v1::TokenCreateResponse { token, info }))
    }

    async fn token_list(
        &self,
        request: Request<v1::TokenListRequest>,
    ) -> Result<Response<v1::TokenListResponse>, Status> {
        let (state, freshness) = self.admin.read_state(&request).await?;
        let tokens = state.tokens.iter().map(|token| token.info.clone()).collect();
        freshness.label(Ok(self.admin.respond(v1::TokenListResponse { tokens, now_us: self.admin.cluster.now().0 })))
    }

    async fn token_revoke(
        &self,
        request: Request<v1::TokenRevokeRequest>,
    ) -> Result<Response<v1::TokenRevokeResponse>, Status> {
        let deadline = Instant::now() + handler_timeout(request.metadata(), caps::ADMIN_TIMEOUT);
        self.admin.confirmed_state(&request).await?;
        let state = self.admin.current_state(&request).await?;
        let (cluster, access) = (&*self.admin.cluster, Access::of(request.extensions()));
        let request = request.into_inner();
        if request.name.len() > caps::TOKEN_NAME_BYTES {
            let max = caps::TOKEN_NAME_BYTES;
            return Err(Status::invalid_argument(format!(
                "a token's name has at most {max} characters; give the name from the list of tokens, not the token \
                 itself"
            )));
        }
        let named = state.tokens.iter().filter(|token| token.is_named_by(&request));
        let revoked: Vec<v1::TokenInfo> = named.map(|token| token.info.clone()).collect();
        let detail = if request.id == 0 { String::new() } else { format!("ID {}", request.id) };
        let entry = access.entry(Action::TokenRevoke, request.name.clone(), detail, cluster.now());
        commit_audited(cluster, ControlCommand::RevokeTokens(request), &entry, false, deadline).await?;
        wait_for_all_nodes(cluster, &state).await;
        Ok(self.admin.respond(v1::TokenRevokeResponse { revoked }))
    }

    async fn audit_list(
        &self,
        request: Request<v1::AuditListRequest>,
    ) -> Result<Response<v1::AuditListResponse>, Status> {
        let (state, freshness) = self.admin.read_state(&request).await?;
        let v1::AuditListRequest { limit, max_age_us, action, principal } = request.into_inner();
        let oldest =
            if max_age_us == 0 { i64::MIN } else { self.admin.cluster.now().0.saturating_sub_unsigned(max_age_us) };
        let is_by = |name: &str| name == principal || name.split_once(':').is_some_and(|(_, name)| name == principal);
        let matching = state.audit.iter().rev().filter(|entry| {
            entry.at_us >= oldest
                && entry.action.starts_with(&action)
                && (principal.is_empty() || is_by(&entry.principal))
        });
        let entries = matching.take(if limit == 0 { usize::MAX } else { limit as usize }).cloned().collect();
        freshness.label(Ok(self.admin.respond(v1::AuditListResponse { entries })))
    }
}

/// The end of the year 9999, after which times have no common text form.
const LAST_EXPIRY: Micros = Micros(253_402_207_200 * 1_000_000);

/// Describes a token's rights for the audit log.
fn describe(info: &v1::TokenInfo) -> String {
    let role = info.role().as_str_name().trim_start_matches("TOKEN_ROLE_").to_lowercase();
    let parts = [
        Some(format!("role {role}")),
        (!info.policies.is_empty()).then(|| format!("policies {}", info.policies.join(" "))),
        info.may_give_back.then(|| "may give units back".to_owned()),
        info.may_reset.then(|| "may reset keys".to_owned()),
        (info.expires_us != 0).then(|| format!("expires {}", quorate_tls::format_time(info.expires_us / 1_000_000))),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}
