//! The cluster as the commands see it, over the client crate: calls that give a view's data, or a [`Failure`] with its code.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate_client::address;
use quorate_client::admin::{Admin, Applied, Apply, Change, MadeCluster, NewCluster};
use quorate_client::{Client, Decision, Error, ErrorKind, Fallback, LimitDecision, Question, Receipt, limit};
use quorate_core::{Mode, Policy, PolicyVersion, Span};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::args::Global;
use crate::bench::load::Checker;
use crate::bench::tally;
use crate::caps;
use crate::commands::check::LimitArg;
use crate::endpoints::Endpoints;
use crate::exit::{Code, Failure};
use crate::views::check::{CheckView, LimitView, ReceiptView};
use crate::views::cluster::{NodeView, StatusView};
use crate::views::health::ProbeView;
use crate::views::policy::{ChangeView, ChangesView, LogView, RecordView};

impl From<ErrorKind> for Code {
    fn from(kind: ErrorKind) -> Self {
        match kind {
            ErrorKind::UnknownPolicy | ErrorKind::NotFound => Code::NotFound,
            ErrorKind::Conflict => Code::Conflict,
            ErrorKind::Forbidden => Code::NotPermitted,
            ErrorKind::Unavailable | ErrorKind::Deadline => Code::Unreachable,
            ErrorKind::NoLeader => Code::NoLeader,
            ErrorKind::Unfinished => Code::Unfinished,
            _ => Code::Failed,
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let may_be_done = error.may_have_charged() && error.kind() != ErrorKind::Unfinished;
        Failure { may_be_done, ..Failure::new(error.kind().into(), error) }
    }
}

/// Timeout of the TCP connection attempt that tests whether a node is listening.
const LISTEN_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Reports a check that no cluster would accept as a usage error, before any node is contacted.
fn validated(mut spec: Question<'_>) -> Result<Question<'_>, Failure> {
    spec.validate().map_err(Failure::usage)?;
    Ok(spec)
}

/// Fails at once if the connection to every node fails. The client would wait for the nodes to come up, which suits a
/// service but not an operator. A connection attempt that times out is left for the client to handle.
async fn ensure_reachable(nodes: &[String]) -> Result<(), Failure> {
    let mut refused = Vec::new();
    for node in nodes {
        match tokio::time::timeout(LISTEN_CHECK_TIMEOUT, TcpStream::connect(node)).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(error)) => refused.push(format!("{node}: {error}")),
            Err(_) => return Ok(()),
        }
    }
    let message =
        format!("no node can be reached ({}); check the endpoints and that the nodes are running", refused.join("; "));
    Err(Failure::new(Code::Unreachable, message))
}

/// Connects a client for checks, with its denial cache disabled.
async fn client(global: &Global) -> Result<Client, Failure> {
    ensure_reachable(&global.nodes()).await?;
    // Every call sets its own deadline. A deadline longer than the client's default also makes the call wait through an
    // open circuit breaker. The denial cache is off so that a benchmark measures the cluster.
    let builder = Client::builder().endpoints(global.nodes()).connect_timeout(global.timeout);
    Ok(builder.remember_denials(Duration::ZERO).connect().await?)
}

/// Returns an admin client for the configured endpoints.
pub(crate) fn admin(global: &Global) -> Result<Admin, Failure> {
    admin_at(global, global.nodes())
}

fn admin_at(global: &Global, nodes: Vec<String>) -> Result<Admin, Failure> {
    Ok(Admin::new(nodes)?.deadline(global.timeout).within(&global.cluster))
}

/// Sends one check, which may have several limits, and returns the decision.
pub(crate) async fn check(
    global: &Global,
    limits: &[LimitArg],
    max_delay: Option<Span>,
    peek: bool,
) -> Result<CheckView, Failure> {
    let mut spec = validated(limits.iter().map(|one| limit(&one.policy, one.key.as_str()).cost(one.cost)).collect())?;
    let client = client(global).await?;
    if peek {
        spec = spec.peek();
    }
    if let Some(span) = max_delay {
        spec = spec.max_delay(Duration::from_micros(span.0.unsigned_abs()));
    }
    // Fail closed: the operator wants the cluster's decision, never a local fallback.
    let asked = client.check_many([spec]).deadline(global.timeout).on_unavailable(Fallback::FailClosed);
    let decided = asked.await.pop();
    client.close().await;
    let decision = decided.ok_or_else(|| Failure::failed("the client returned no result for the check"))??;
    Ok(check_view(decision, peek))
}

/// Time that each shard has to respond to a health probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends a zero-cost peek through the Raft log of every shard of the cluster that `status` describes.
pub(crate) async fn probe(global: &Global, status: &StatusView) -> Result<Vec<ProbeView>, Failure> {
    // Use the nodes in `status`: the configured endpoints may span several clusters, and a client could pick any.
    let own = status.nodes.iter().filter(|node| node.reachable).map(|node| node.address.clone()).collect();
    let client = client(&Global { endpoints: Some(Endpoints(own)), ..global.clone() }).await?;
    let Some(policy) = client.policies().policies.into_iter().find(|policy| policy.mode != Mode::Disabled) else {
        client.close().await;
        return Err(Failure::failed("probing needs a policy that is not disabled, and there is none; apply one first"));
    };
    let (all, mut keys) = (client.topology().shards.len(), BTreeMap::new());
    for number in 0..caps::PROBE_KEYS {
        let key = format!("probe-{number}");
        if let Some(shard) = client.shard_of(&key) {
            keys.entry(shard).or_insert(key);
        }
        if keys.len() == all {
            break;
        }
    }
    let mut asked = JoinSet::new();
    for (shard, key) in keys {
        let (client, policy) = (client.clone(), policy.name.clone());
        asked.spawn(async move {
            let start = Instant::now();
            // Every policy grants a zero-cost check, and a grant always goes through the log.
            let peek = client.peek(&policy, key).cost(0).deadline(PROBE_TIMEOUT).on_unavailable(Fallback::FailClosed);
            let problem = peek.await.err().map(|error| error.kind().as_str());
            let answered_in_us = problem.is_none().then(|| micros(start.elapsed()));
            ProbeView { shard: shard.0, answered_in_us, problem }
        });
    }
    let mut probes = asked.join_all().await;
    client.close().await;
    probes.sort_by_key(|probe| probe.shard);
    Ok(probes)
}

/// Clears the usage of `key` under `policy`.
pub(crate) async fn reset(global: &Global, policy: &str, key: &str) -> Result<(), Failure> {
    validated(limit(policy, key).into())?;
    let client = client(global).await?;
    let done = client.reset(policy, key).deadline(global.timeout).await;
    client.close().await;
    Ok(done?)
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

fn check_view(decision: Decision, peek: bool) -> CheckView {
    let receipt = receipt_view(&decision.receipt);
    let receipts: Vec<_> = decision.receipts().map(receipt_view).collect();
    CheckView {
        allowed: decision.allowed,
        shadow_denied: decision.shadow_denied,
        degraded: decision.degraded,
        peek,
        retry_after_us: decision.retry_after.map(micros),
        delay_us: decision.delay.map(micros),
        limits: decision.limits.into_iter().map(limit_view).collect(),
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

fn limit_view(limit: LimitDecision) -> LimitView {
    LimitView {
        policy: limit.policy.to_string(),
        key: limit.key,
        allowed: limit.allowed,
        charged: limit.charged,
        shadow: limit.shadow,
        cost: limit.cost,
        limit: limit.limit,
        remaining: limit.remaining,
        reset_after_us: micros(limit.reset_after),
        retry_after_us: limit.retry_after.map(micros),
        delay_us: limit.delay.map(micros),
    }
}

/// Initializes a cluster. The request goes to the new cluster's own nodes unless `--endpoints` is on the command line.
/// `QUORATE_ENDPOINTS` is ignored because it may point to a different cluster.
pub(crate) async fn cluster_init(global: &Global, new: NewCluster) -> Result<MadeCluster, Failure> {
    let ask = if global.endpoints_from_flag { global.nodes() } else { new.nodes.clone() };
    Ok(admin_at(global, ask)?.cluster_init(new).await?)
}

/// Fetches the status of all nodes and shards. Fails with [`Code::Conflict`] if the contacted node is not in a cluster.
pub(crate) async fn cluster(global: &Global) -> Result<StatusView, Failure> {
    let view = StatusView::from(admin(global)?.status().await?);
    if view.in_cluster { Ok(view) } else { Err(Failure::new(Code::Conflict, view.problems.join("\n"))) }
}

/// Returns `global` with its endpoints rotated by one, so that a retry after a stale read starts at another node.
pub(crate) fn rotate_endpoints(global: &Global) -> Global {
    let nodes = global.nodes();
    let rotated = nodes.iter().skip(1).chain(nodes.first()).cloned().collect();
    Global { endpoints: Some(Endpoints(rotated)), ..global.clone() }
}

/// Returns `global` with endpoints that outlive `node`: the other configured endpoints, then other reachable nodes, and
/// `node` itself last if it was configured.
pub(crate) fn prefer_other_nodes(global: &Global, status: &StatusView, node: &NodeView) -> Global {
    let (own, mut nodes): (Vec<_>, Vec<_>) =
        global.nodes().into_iter().partition(|named| address::is_same(named, &node.address));
    let others = status.nodes.iter().filter(|other| other.id != node.id && other.reachable);
    let others = others.map(|other| other.address.clone()).filter(|other| !address::is_same(other, &node.address));
    nodes.extend(others.take(caps::EXTRA_ENDPOINTS));
    nodes.extend(own);
    Global { endpoints: Some(Endpoints(nodes)), ..global.clone() }
}

/// Fetches the recent policy changes.
pub(crate) async fn policy_log(global: &Global) -> Result<LogView, Failure> {
    let log = admin(global)?.policy_log().await?;
    Ok(LogView { changes: log.into_iter().map(RecordView::from).collect() })
}

/// Applies policies, or performs a dry run.
pub(crate) async fn policy_apply(global: &Global, apply: Apply) -> Result<ChangesView, Failure> {
    let (dry_run, policies) = (apply.dry_run, apply.policies.clone());
    Ok(changes(admin(global)?.policy_apply(apply).await?, &policies, dry_run))
}

/// Removes the named policies if the active policy set has the version `expected`.
pub(crate) async fn policy_remove(
    global: &Global,
    names: &[String],
    expected: PolicyVersion,
) -> Result<ChangesView, Failure> {
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    Ok(changes(admin(global)?.policy_remove(&names, Some(expected)).await?, &[], false))
}

/// Describes the change to each policy. `policies` holds the new definitions that were sent.
fn changes(applied: Applied, policies: &[Policy], dry_run: bool) -> ChangesView {
    let (old_by_name, new_by_name) = (by_name(&applied.before), by_name(policies));
    let change = |(name, change): (String, Change)| {
        let old_and_new = old_by_name.get(&*name).copied().zip(new_by_name.get(&*name).copied());
        ChangeView::new(name, change.as_str(), old_and_new)
    };
    ChangesView {
        version: applied.version.0,
        dry_run,
        changes: applied.changes.into_iter().map(change).collect(),
        warnings: applied.warnings,
    }
}

fn by_name(policies: &[Policy]) -> BTreeMap<&str, &Policy> {
    policies.iter().map(|policy| (policy.name.as_str(), policy)).collect()
}

/// Sends a benchmark's checks of one policy to a cluster.
#[derive(Clone)]
pub(crate) struct ClusterChecker {
    client: Client,
    policy: Arc<str>,
    cost: u64,
    timeout: Duration,
    last: Arc<Mutex<Option<Failure>>>,
}

impl ClusterChecker {
    /// Connects, and peeks at `key` to verify the policy and cost before any load is generated.
    pub(crate) async fn connect(
        global: &Global,
        policy: &str,
        key: &str,
        cost: u64,
    ) -> Result<ClusterChecker, Failure> {
        validated(limit(policy, key).cost(cost).into())?;
        let client = client(global).await?;
        let timeout = global.timeout;
        let _ = client.peek(policy, key).cost(cost).deadline(timeout).on_unavailable(Fallback::FailClosed).await?;
        Ok(ClusterChecker { client, policy: policy.into(), cost, timeout, last: Arc::default() })
    }

    /// Returns the error of the most recent failed check, if any.
    pub(crate) fn last_failure(&self) -> Option<Failure> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn result(&self, decided: Result<Decision, Error>) -> tally::Result {
        match decided {
            Ok(decision) if decision.allowed => tally::Result::Granted,
            Ok(_) => tally::Result::Denied,
            Err(error) => {
                let kind = error.kind().as_str();
                *self.last.lock().unwrap_or_else(PoisonError::into_inner) = Some(error.into());
                tally::Result::Failed(kind)
            }
        }
    }
}

impl Checker for ClusterChecker {
    async fn ask(&self, keys: Vec<String>) -> Vec<tally::Result> {
        let mut keys = keys.into_iter();
        match (keys.next(), keys.len()) {
            (None, _) => Vec::new(),
            (Some(key), 0) => {
                let check = self.client.check(&self.policy, key).cost(self.cost).deadline(self.timeout);
                vec![self.result(check.on_unavailable(Fallback::FailClosed).await)]
            }
            (Some(first), _) => {
                let limits = std::iter::once(first).chain(keys).map(|key| limit(&self.policy, key).cost(self.cost));
                let checks = self.client.check_many(limits.collect::<Vec<_>>()).deadline(self.timeout);
                let decided = checks.on_unavailable(Fallback::FailClosed).await;
                decided.into_iter().map(|decided| self.result(decided)).collect()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_kinds_map_to_distinct_exit_codes() {
        let kinds = [ErrorKind::Unfinished, ErrorKind::Deadline, ErrorKind::NoLeader, ErrorKind::Unknown];
        assert_eq!(kinds.map(Code::from), [Code::Unfinished, Code::Unreachable, Code::NoLeader, Code::Failed]);
    }
}
