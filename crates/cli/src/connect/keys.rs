//! Calls about single keys: adjustments, permits, and the search for a key that was misspelled.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_client::admin::{KeyReport, MemoryOwner, PressureState, TopQuery};
use quorate_client::identity::envoy::{SHORT_KEY_BYTES, shortened};
use quorate_client::{Client, Fallback, Permit, RequestId, ShardId, limit};
use quorate_core::caps::KEY_BYTES;
use quorate_core::text::escape;

use super::checks::{check_view, validated};
use super::clients::{admin, client};
use crate::exit::Failure;
use crate::global::Global;
use crate::human::micros;
use crate::key_spelling::is_similar;
use crate::output::note;
use crate::views::check::CheckView;
use crate::views::keys::AdjustView;

/// The longest time spent on a call whose answer is only a hint.
pub(super) const HINT_TIMEOUT: Duration = Duration::from_secs(1);
/// The most similar keys that are suggested.
const SIMILAR_KEYS: usize = 3;
/// The most keys that the cluster names at once.
pub(crate) const TOP_KEYS_MAX: u32 = 100;
/// The longest time for which the cluster counts keys.
pub(crate) const TOP_WINDOW_MAX: Duration = Duration::from_secs(3_600);

/// Reports a policy name or key that no cluster would accept as a usage error.
pub(crate) fn validate_key(policy: &str, key: &str) -> Result<(), Failure> {
    validated(limit(policy, key).into()).map(drop)
}

/// Like [`validate_key`], for a command that names no policy.
pub(crate) fn validate_key_length(key: &str) -> Result<(), Failure> {
    if !(1..=KEY_BYTES).contains(&key.len()) {
        return Err(Failure::usage(format!("the key has {} bytes; it must have 1 to {KEY_BYTES}", key.len())));
    }
    Ok(())
}

/// Adds `units` to the usage of `key` under `policy`.
pub(crate) async fn adjust(
    global: &Global,
    policy: &str,
    key: &str,
    units: i64,
    id: Option<RequestId>,
) -> Result<AdjustView, Failure> {
    validate_key(policy, key)?;
    let client = client(global).await?;
    let mut request = client.adjust(policy, key, units).deadline(global.timeout);
    if let Some(id) = id {
        request = request.request_id(id);
    }
    let adjusted = request.await;
    let has_caller_limit = client.policy_defs().named(policy).is_some_and(|def| def.caller_limit);
    client.close().await;
    let after = adjusted?;
    let is_limited = after.limit != u64::MAX;
    Ok(AdjustView {
        policy: policy.to_owned(),
        key: key.to_owned(),
        units,
        limit: is_limited.then_some(after.limit),
        remaining: is_limited.then_some(after.remaining),
        reset_after_us: micros(after.reset_after),
        takes_caller_limit: has_caller_limit && is_limited,
        used: (is_limited && !has_caller_limit).then_some(after.used),
        replayed: after.replayed,
        credits: after.credits,
        given_back: after.given_back,
    })
}

/// Asks for a permit, waiting up to `wait` for one to become free. The caller must close the client.
pub(crate) async fn permit(
    global: &Global,
    (policy, key, cost): (&str, &str, u64),
    wait: Option<Duration>,
) -> Result<(Client, Permit, CheckView), Failure> {
    validated(limit(policy, key).cost(cost).into())?;
    let client = client(global).await?;
    let mut request =
        client.permit(policy, key).cost(cost).deadline(global.timeout).on_unavailable(Fallback::FailClosed);
    if let Some(wait) = wait {
        request = request.wait(wait);
    }
    match request.await {
        Ok(permit) => {
            let view = check_view(permit.decision(), false);
            Ok((client, permit, view))
        }
        Err(error) => {
            client.close().await;
            Err(error.into())
        }
    }
}

/// Returns the state of `key` under `policy`, for a hint. Returns `None` if the cluster does not tell.
pub(crate) async fn key_report(global: &Global, policy: &str, key: &str) -> Option<KeyReport> {
    key_reports(global, Some(policy), key).await?.pop()
}

/// Like [`key_report`]. Without a policy, it covers those under which the key has any state.
pub(crate) async fn key_reports(global: &Global, policy: Option<&str>, key: &str) -> Option<Vec<KeyReport>> {
    let admin = admin(global).ok()?.deadline(global.timeout.min(HINT_TIMEOUT));
    Some(admin.explain(key, policy).await.ok()?.policies)
}

/// Returns whether `key` looks like an Envoy descriptor that a gateway may shorten.
pub(crate) fn is_long_descriptor(key: &str) -> bool {
    key.len() > SHORT_KEY_BYTES && key.contains('|') && key.contains('=')
}

/// Returns whether the key lacks just what a forfeit has taken from every key, also from those that nobody uses.
fn is_only_forfeited(report: &KeyReport) -> bool {
    let missing = report.limit.saturating_sub(report.remaining);
    report.blocked_until.is_none() && report.forfeit.is_some_and(|it| report.unlimited || missing == it.units)
}

/// Returns whether the key has a block, or usage other than a forfeit.
pub(crate) fn has_own_state(report: &KeyReport) -> bool {
    report.has_state && !is_only_forfeited(report)
}

/// Returns whether a window or a log counts units of the key other than a forfeit.
pub(crate) fn has_own_usage(report: &KeyReport) -> bool {
    report.used.is_some_and(|used| used > 0) && !is_only_forfeited(report)
}

/// Returns the key under which a gateway counts the Envoy descriptor `key`, which it may have shortened. Returns any other
/// key as it is.
///
/// The form depends on a setting of the gateway. The one with usage wins, and then the one with a block or an override.
pub(crate) async fn counted_key(global: &Global, policy: Option<&str>, key: String) -> String {
    if !is_long_descriptor(&key) {
        return key;
    }
    let Ok(admin) = admin(global) else { return key };
    let evidence = async |key: &str| {
        let reports = admin.explain(key, policy).await.ok()?.policies;
        let has_usage = reports.iter().any(has_own_usage);
        Some((has_usage, reports.iter().any(|report| has_own_state(report) || report.key_override.is_some())))
    };
    let (short, long) = (shortened(key.clone(), SHORT_KEY_BYTES), shortened(key.clone(), KEY_BYTES));
    let (Some(for_short), Some(for_long)) = tokio::join!(evidence(&short), evidence(&long)) else { return key };
    let is_gateways = policy.is_some_and(|policy| policy.starts_with("envoy/"));
    if for_short > for_long || (for_short == for_long && is_gateways) {
        note("quorate: the command applies to the short form under which a gateway counts this key by default");
        return short;
    }
    if !for_long.0 {
        note(&format!(
            "quorate: warning: unless it has QUORATE_GATEWAY_LONG_KEYS=true, a gateway counts this descriptor as {}",
            escape::line(&short)
        ));
    }
    if is_gateways || for_long.1 { long } else { key }
}

/// Returns a few recently active keys that `key` may have been meant as. Returns none if the cluster does not tell.
pub(crate) async fn similar_keys(global: &Global, policy: Option<&str>, key: &str) -> Vec<String> {
    most_similar(active_keys(global, policy).await, key)
}

/// Returns the first few of the `active` keys that `key` may have been meant as.
pub(crate) fn most_similar(active: Vec<String>, key: &str) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let similar = active.into_iter().filter(|active| is_similar(active, key) && seen.insert(active.clone()));
    similar.take(SIMILAR_KEYS).collect()
}

/// Returns the most denied keys, and then the most checked ones. Returns none if the cluster does not tell.
pub(crate) async fn active_keys(global: &Global, policy: Option<&str>) -> Vec<String> {
    let Ok(admin) = admin(global) else { return Vec::new() };
    let admin = admin.deadline(global.timeout.min(HINT_TIMEOUT));
    let top = async |denied| {
        let mut query = TopQuery::default();
        (query.policy, query.denied) = (policy.map(str::to_owned), denied);
        (query.window, query.count) = (Some(TOP_WINDOW_MAX), Some(TOP_KEYS_MAX));
        admin.keys_top(query).await.map(|top| top.keys).unwrap_or_default()
    };
    let (denied, checked) = tokio::join!(top(true), top(false));
    denied.into_iter().chain(checked).map(|active| active.key).collect()
}

/// Returns the policies that `shard` has recently refused memory. Returns none if the cluster does not tell.
pub(crate) async fn full_policies(global: &Global, shard: ShardId) -> BTreeSet<String> {
    let status = async { admin(global).ok()?.deadline(global.timeout.min(HINT_TIMEOUT)).status().await.ok() };
    let pressure = status.await.into_iter().flat_map(|status| status.nodes).flat_map(|node| node.memory_pressure);
    let refused = pressure.filter(|entry| entry.state == PressureState::Refused && entry.shards.contains(&shard));
    refused.filter_map(|entry| if let MemoryOwner::Policy(name) = entry.owner { Some(name) } else { None }).collect()
}
