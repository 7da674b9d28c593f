//! Checks, peeks, blocks and resets of keys, and the views of their decisions.

use std::time::Duration;

use quorate_client::{
    CheckSpec, Decision, DenialReason, Error, ErrorKind, Fallback, LimitDecision, Receipt, RequestId, ResetOutcome,
    limit,
};
use quorate_core::{LimitOptions, Micros};

use super::clients::{admin, client};
use crate::credentials::Settings;
use crate::exit::Failure;
use crate::global::Global;
use crate::human::micros;
use crate::views::check::{CheckView, LimitView, ReceiptView};

/// Reports a check that no cluster would accept as a usage error, before any node is contacted.
pub(super) fn validated(mut spec: CheckSpec<'_>) -> Result<CheckSpec<'_>, Failure> {
    spec.validate().map_err(Failure::usage)?;
    Ok(spec)
}

/// Sends one check of `limits`, each given as (policy, key, cost), and returns the decision. `options` are those
/// of the first limit.
pub(crate) async fn check(
    global: &Global,
    limits: &[(&str, &str, u64)],
    options: LimitOptions,
    max_delay: Option<Micros>,
    peek: bool,
    id: Option<RequestId>,
) -> Result<CheckView, Failure> {
    let mut limits = limits.iter().map(|&(policy, key, cost)| limit(policy, key).cost(cost));
    let first = limits.next().map(|first| first.with_options(options));
    let limits: Vec<_> = first.into_iter().chain(limits).collect();
    let mut spec = validated(limits.iter().cloned().collect())?;
    let client = client(global).await?;
    let max_delay = max_delay.map(|delay| Duration::from_micros(delay.0.unsigned_abs()));
    // Fail closed: the operator wants the cluster's decision, never a local fallback.
    let decided = if let Some(id) = id {
        let mut request = client.check_all(limits).request_id(id);
        if let Some(delay) = max_delay {
            request = request.max_delay(delay);
        }
        Some(request.deadline(global.timeout).on_unavailable(Fallback::FailClosed).await)
    } else {
        if peek {
            spec = spec.peek();
        }
        if let Some(delay) = max_delay {
            spec = spec.max_delay(delay);
        }
        client.check_many([spec]).deadline(global.timeout).on_unavailable(Fallback::FailClosed).await.pop()
    };
    client.close().await;
    let decided = decided.ok_or_else(|| Failure::failed("the client returned no result for the check"))?;
    Ok(check_view(&detect_stale_policies(global, decided).await?, peek))
}

/// Returns `result`. If that is an unknown policy, it first reads the policies, so that the command warns if no endpoint
/// has the newest. The client's own copy has no such label.
async fn detect_stale_policies<T>(global: &Global, result: Result<T, Error>) -> Result<T, Error> {
    if result.as_ref().is_err_and(|error| error.kind() == ErrorKind::UnknownPolicy)
        && let Ok(admin) = admin(global)
    {
        // The caller may lack the right to list them.
        let _ = admin.policies().list().await;
    }
    result
}

/// Clears the usage of `key` under `policy`.
pub(crate) async fn reset(global: &Global, policy: &str, key: &str, force: bool) -> Result<ResetOutcome, Failure> {
    validated(limit(policy, key).into())?;
    let client = client(global).await?;
    let done = client.reset(policy, key).force(force).deadline(global.timeout).outcome().await;
    client.close().await;
    Ok(detect_stale_policies(global, done).await?)
}

/// Blocks `key` under `policy`, and returns the time until its block ends.
pub(crate) async fn block(global: &Global, policy: &str, key: &str, duration: Duration) -> Result<Duration, Failure> {
    validated(limit(policy, key).into())?;
    let Settings { token, token_file, tls_cert, .. } = &global.credentials.settings;
    if token.is_none() && token_file.is_none() && tls_cert.is_none() {
        // Without a role, only the operator's API tells the cluster to audit a short block.
        return Ok(admin(global)?.block(policy, key, duration).await?);
    }
    let client = client(global).await?;
    let done = client.block(policy, key, duration).deadline(global.timeout).await;
    client.close().await;
    Ok(done?)
}

pub(super) fn check_view(decision: &Decision, peek: bool) -> CheckView {
    let receipt = receipt_view(&decision.receipt);
    let receipts: Vec<_> = decision.receipts().map(receipt_view).collect();
    let stays_charged = |at: usize| decision.ended.as_ref()?.charged.get(at).copied();
    CheckView {
        allowed: decision.allowed,
        shadow_denied: decision.shadow_denied,
        degraded: decision.degraded,
        peek,
        replayed: decision.replayed,
        ended: decision.ended.as_ref().map(|ended| ended.cause.as_str()),
        reason: decision.reason().map(DenialReason::name),
        credits: decision.credits(),
        retry_after_us: decision.retry_after.map(micros),
        delay_us: decision.delay.map(micros),
        limits: decision.limits.iter().enumerate().map(|(at, limit)| limit_view(limit, stays_charged(at))).collect(),
        policy_version: Some(decision.policy_version.0),
        receipt: Some(receipt),
        receipts: if receipts.len() > 1 { receipts } else { Vec::new() },
    }
}

fn receipt_view(receipt: &Receipt) -> ReceiptView {
    ReceiptView {
        shard: receipt.shard.0,
        term: receipt.term.0,
        index: receipt.index.0,
        place: receipt.place,
        stamp_us: receipt.stamp.0,
    }
}

fn limit_view(limit: &LimitDecision, stays_charged: Option<u64>) -> LimitView {
    LimitView {
        policy: limit.policy.to_string(),
        key: limit.key.clone(),
        allowed: limit.allowed,
        charged: limit.charged,
        shadow: limit.shadow,
        cost: limit.cost,
        limit: limit.limit,
        remaining: limit.remaining,
        used: limit.used,
        reset_after_us: micros(limit.reset_after),
        retry_after_us: limit.retry_after.map(micros),
        delay_us: limit.delay.map(micros),
        stays_charged,
        reason: limit.reason().map(DenialReason::name),
        credits: limit.credits(),
    }
}
