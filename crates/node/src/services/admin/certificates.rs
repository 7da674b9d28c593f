//! The `Certificates` gRPC service: revokes certificates, and lists the revoked ones.

use quorate_core::NodeId;
use quorate_proto::v1::{self, certificates_server};
use quorate_tls::KeyFingerprint;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::audit::{commit_audited, wait_for_all_nodes};
use super::status::gather;
use super::{Admin, Cluster};
use crate::auth::{Access, Action};
use crate::caps;
use crate::control::{ControlCommand, ControlState, revocations};
use crate::server::connections::Caller;
use crate::services::timeout::handler_timeout;

#[tonic::async_trait]
impl<C: Cluster> certificates_server::Certificates for Admin<C> {
    async fn revoke(
        &self,
        request: Request<v1::CertificateRevokeRequest>,
    ) -> Result<Response<v1::RevokedCertificate>, Status> {
        let deadline = Instant::now() + handler_timeout(request.metadata(), caps::ADMIN_TIMEOUT);
        self.confirmed_state(&request).await?;
        let state = self.current_state(&request).await?;
        let (cluster, access) = (&*self.cluster, Access::of(request.extensions()));
        let own_key = request.extensions().get::<Caller>().and_then(|caller| caller.key);
        let v1::CertificateRevokeRequest { fingerprint, name, expires_us, force } = request.into_inner();
        let (now, revoked_by) = (cluster.now(), access.name().to_owned());
        let record = v1::RevokedCertificate { id: 0, fingerprint, name, expires_us, revoked_us: now.0, revoked_by };
        let key = revocations::validate(&record).map_err(|refusal| Status::invalid_argument(refusal.to_string()))?;
        if let Some(earlier) = state.revocations.get(&key) {
            return Ok(self.respond(earlier.clone()));
        }
        if own_key == Some(key) {
            return Err(Status::failed_precondition(
                "this call uses the certificate that it would revoke; nothing was revoked: issue another admin \
                 certificate, and revoke this one with that",
            ));
        }
        if !force {
            ensure_no_node_uses(cluster, &state, key).await?;
        }
        let detail = format!("fingerprint {key}{}", if force { ", forced" } else { "" });
        let entry = access.entry(Action::CertRevoke, record.name.clone(), detail, now);
        commit_audited(cluster, ControlCommand::RevokeCertificate(record.clone()), &entry, true, deadline).await?;
        wait_for_all_nodes(cluster, &state).await;
        let stored = cluster.state().and_then(|state| state.revocations.get(&key).cloned());
        Ok(self.respond(stored.unwrap_or(record)))
    }

    async fn list_revoked(
        &self,
        request: Request<v1::RevokedCertificatesRequest>,
    ) -> Result<Response<v1::RevokedCertificates>, Status> {
        let (state, freshness) = self.read_state(&request).await?;
        let mut certificates: Vec<_> = state.revocations.iter().cloned().collect();
        certificates.sort_by_key(|record| record.id);
        freshness.label(Ok(self.respond(v1::RevokedCertificates { certificates })))
    }
}

/// Fails if a reachable node of the cluster presents `key`.
async fn ensure_no_node_uses(cluster: &dyn Cluster, state: &ControlState, key: KeyFingerprint) -> Result<(), Status> {
    let uses_key = |status: &v1::NodeStatus| {
        status.security.as_ref().is_some_and(|security| security.certificate_fingerprint == key.as_bytes())
    };
    let statuses = gather(cluster, state, caps::STATUS_TIMEOUT).await;
    let users = statuses.iter().filter(|(_, status)| status.as_ref().is_ok_and(uses_key));
    let users: Vec<String> = users.map(|(node, _)| NodeId::to_string(node)).collect();
    if users.is_empty() {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "the certificate is in use by {}; nothing was revoked: first install one with a new key there or remove the \
         node, or pass --force to cut it off",
        users.join(", ")
    )))
}
