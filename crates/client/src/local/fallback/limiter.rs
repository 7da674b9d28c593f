//! The `local` fallback: an in-process shard that runs the same core as the cluster, on this client's share of each
//! limit.
//!
//! The shard is created on first use and then kept, so that charges from one outage still count in the next. A change
//! of the policies or of the share is installed like a new policy set in a real shard: keys keep their usage.
//! Calendars, blocks, permits and callers' limits work on the share as they do on the whole. Of the cluster's overrides
//! and blocks, only the lockouts that this client has seen are known.
//!
//! Invariants:
//! - When a token bucket's share shrinks, usage beyond the smaller capacity is forgotten. So the share may grow again
//!   only after a bucket that was empty at that time would have refilled.
//! - The shard's clock starts from the cluster's time and never jumps, because a forward jump would reset its keys.
//! - Memory is bounded by [`caps::LOCAL_KEYS`] and [`caps::LOCAL_LOG_BYTES`]. If the table is full, the policy's
//!   `on_full` applies.
//! - Receipts carry a shard ID that no cluster uses, and this table's ID as their term. A refund therefore reaches this
//!   table and no other.

use std::cmp::Ordering;
use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use quorate_core::{
    AlgorithmDef, Answer, Bounds, Check, CheckKind, CommandResult, Cost, Decision, Fingerprint, Floor, HashRange,
    Index, Limit, LimitOptions, Micros, Mode, PolicyChange, PolicyDef, PolicyDefs, PolicyId, PolicyVersion, Receipt,
    Refusal, RingSecret, Shard, ShardCommand, ShardEntry, ShardVersion, Stamp, TableSecret, Term,
};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::share::{LocalShare, scale_policy};
use crate::backoff::Jitter;
use crate::caps;
use crate::error::{Error, ErrorKind, unexpected_response};
use crate::local::denied_keys::DeniedKeys;
use crate::queue::frame::KeyCommand;
use crate::time::{ClusterTime, to_micros};
use crate::types::charge::LimitCharge;
use crate::types::check_spec::{self, CheckSpec};
use crate::types::decision::LOCAL_SHARD;
use crate::types::policies::Policies;
use crate::types::topology::Topology;

/// The newest shard version in which one policy may fill the whole table.
const LAST_VERSION_WITHOUT_SHARES: u32 = 3;

/// The in-process rate limiter behind the `local` fallback.
#[derive(Debug)]
pub(super) struct LocalLimiter {
    /// A random ID that distinguishes this table from those of other clients. It is the term in receipts.
    id: Term,
    secrets: (RingSecret, TableSecret),
    table: Mutex<Option<Box<Table>>>,
    /// The policies and keys that this client has seen locked out, by a block or by a limit of 0.
    pub(super) lockouts: DeniedKeys,
}

#[derive(Debug)]
struct Table {
    id: Term,
    shard: Shard,
    index: u64,
    /// The cluster time at which the client was created, as estimated when this table was created.
    origin: Stamp,
    /// The policy version, and the topology with the client counts, from which the installed policies were derived.
    derived_from: Option<(PolicyVersion, Topology)>,
    /// The share that is currently installed for each token bucket.
    buckets: HashMap<PolicyId, BucketShare>,
    /// The earliest time at which a token bucket's share may grow, if any growth is being held back.
    next_growth: Option<Stamp>,
    installs: u64,
    /// The enforced policies whose share rounds down to zero.
    zero_share: HashSet<PolicyId>,
}

/// The installed share of one token bucket.
#[derive(Clone, Copy, Debug)]
struct BucketShare {
    /// The number of clients that the limit is divided by, unless the policy sets a fixed share.
    clients: u64,
    /// The time that an empty bucket takes to refill.
    refill_time: Micros,
    /// The share may shrink but not grow before this time.
    no_growth_until: Stamp,
}

impl LocalLimiter {
    pub(super) fn new(jitter: &mut Jitter) -> Self {
        let id = Term(jitter.seed());
        let mut secret = || {
            let mut bytes = [0; 16];
            bytes[..8].copy_from_slice(&jitter.seed().to_le_bytes());
            bytes[8..].copy_from_slice(&jitter.seed().to_le_bytes());
            bytes
        };
        let secrets = (RingSecret(secret()), TableSecret(secret()));
        LocalLimiter { id, secrets, table: Mutex::new(None), lockouts: DeniedKeys::new(jitter.seed()) }
    }

    /// Decides the limits of `spec` at the indexes `ordinals`, as a reservation if `reserve` holds a TTL. The ordinals
    /// in the result are indexes into `spec`.
    pub(super) fn decide(
        &self,
        (policies, topology): (&Policies, &Topology),
        share_of: impl Fn(&PolicyDef, u64) -> LocalShare,
        time: &ClusterTime,
        now: Instant,
        (spec, ordinals): (&CheckSpec<'_>, &[usize]),
        reserve: Option<Micros>,
    ) -> Result<(Receipt, Decision), Error> {
        let limit = |wanted: &check_spec::Limit<'_>| Limit {
            policy: wanted.policy_id(),
            key: self.fingerprint(wanted.policy_id(), wanted.key.as_bytes()),
            cost: wanted.units(),
        };
        let limits: SmallVec<[Limit; 1]> = ordinals.iter().map(|at| limit(&spec.limits[*at])).collect();
        let mut table = self.lock();
        let table = table.get_or_insert_with(|| Box::new(Table::new(self.id, time.origin())));
        let stamp = table.stamp(time, now);
        table.update(policies, topology, &share_of, stamp);
        let is_locked_out = |limit: &check_spec::Limit<'_>| {
            limit.cost > 0
                && self.lockouts.contains_any([limit.name()], now)
                && policies.named(limit.policy).is_some_and(|policy| policy.mode == Mode::Enforce)
        };
        let is_denied = |at: &usize| table.is_denied(&limits[*at]) || is_locked_out(&spec.limits[ordinals[*at]]);
        let denied: SmallVec<[usize; 1]> = (0..limits.len()).filter(is_denied).collect();
        let peek = charges_nothing(spec, &denied);
        let check = Check { limits, peek, max_delay: spec.max_delay.map(to_micros) };
        let ttl = reserve.filter(|_| !peek);
        let wanted = ordinals.iter().map(|at| &spec.limits[*at]);
        let scaled = |limit: &check_spec::Limit<'_>| {
            let Some(policy) = policies.set.get(limit.policy_id()) else { return limit.options };
            let share = share_of(policy, topology.clients_of(policy.id));
            let (units, ppm) = limit.options.floor.parts();
            let floor = Floor::from_parts(share.units_up(units), ppm);
            LimitOptions { limit: limit.options.limit.map(|units| share.units(units)), floor, ..limit.options }
        };
        let options: SmallVec<[LimitOptions; 1]> = wanted.map(scaled).collect();
        let command = ShardCommand::from_check(check, ttl.map_or(CheckKind::Check, CheckKind::Reserve), &options);
        table.require(command.min_version());
        let CommandResult { receipt, answer, .. } = table.apply(stamp, &command);
        match answer {
            Answer::Decision(mut decision) => {
                deny(&mut decision, &denied);
                for answer in &mut decision.limits {
                    let ordinal = ordinals.get(usize::from(answer.ordinal));
                    answer.ordinal = ordinal.map_or(answer.ordinal, |ordinal| *ordinal as u16);
                }
                Ok((receipt, decision))
            }
            Answer::Refused(refusal) => Err(refusal_error(&refusal)),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Applies a refund, settlement or renewal of a local charge. Returns `None` if the cluster made the charge. A
    /// charge from another client's table is left unchanged.
    pub(super) fn undo(
        &self,
        operation: &KeyCommand<'_, '_>,
        time: &ClusterTime,
        now: Instant,
    ) -> Option<CommandResult> {
        let (KeyCommand::Refund(part)
        | KeyCommand::Rollback(part)
        | KeyCommand::Renew(part)
        | KeyCommand::Settle { part, .. }) = operation
        else {
            return None;
        };
        if part.receipt.shard != LOCAL_SHARD {
            return None;
        }
        if part.receipt.term != self.id {
            return Some(part.not_undone());
        }
        let charge = |item: &LimitCharge| quorate_core::Charge {
            policy: item.policy,
            key: self.fingerprint(item.policy, &item.key),
            cost: item.cost,
            mark: item.mark,
        };
        let charges = part.items.iter().map(charge);
        let (receipt, at) = (part.receipt.position(), part.receipt.stamp);
        let mut table = self.lock();
        let Some(table) = table.as_mut() else { return Some(part.not_undone()) };
        let stamp = table.stamp(time, now);
        let answer = match operation {
            KeyCommand::Settle { ttl, actual, .. } => {
                let (charges, actual) = (charges.collect(), actual.iter().copied().collect());
                table.apply(stamp, &ShardCommand::Settle { receipt, at, ttl: *ttl, charges, actual })
            }
            KeyCommand::Renew(_) => table.apply(stamp, &ShardCommand::Renew { receipt, charges: charges.collect() }),
            _ => table.apply(stamp, &ShardCommand::Refund { receipt, at, charges: charges.collect() }),
        };
        // If the policy was deleted, so was the charge.
        let policy_deleted = matches!(answer.answer, Answer::Refused(Refusal::UnknownPolicy(_)));
        Some(if policy_deleted { CommandResult { answer: Answer::Undone(0), ..answer } } else { answer })
    }

    fn fingerprint(&self, policy: PolicyId, key: &[u8]) -> Fingerprint {
        Fingerprint::new(&self.secrets.0, &self.secrets.1, policy, key)
    }

    fn lock(&self) -> MutexGuard<'_, Option<Box<Table>>> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    fn new(id: Term, origin: Stamp) -> Table {
        let shard = Shard::new(LOCAL_SHARD, HashRange::WHOLE);
        let mut table = Table {
            id,
            shard,
            index: 0,
            origin,
            derived_from: None,
            buckets: HashMap::new(),
            next_growth: None,
            installs: 0,
            zero_share: HashSet::new(),
        };
        let bounds = Bounds { keys: caps::LOCAL_KEYS, log_bytes: caps::LOCAL_LOG_BYTES, ..Bounds::default() };
        // The table serves one application, so a single policy may fill it. Later versions divide it into shares, so
        // the table gets one only when a policy or a call needs it.
        table.apply_entry(&ShardEntry::Upgrade(ShardVersion::for_cluster(LAST_VERSION_WITHOUT_SHARES)));
        table.apply(origin, &ShardCommand::Bounds(bounds));
        table
    }

    fn stamp(&self, time: &ClusterTime, now: Instant) -> Stamp {
        Stamp(self.origin.0.saturating_add(time.age(now)))
    }

    /// Installs this client's share of the policies, if the policies or the share have changed.
    fn update(
        &mut self,
        whole: &Policies,
        topology: &Topology,
        share_of: impl Fn(&PolicyDef, u64) -> LocalShare,
        stamp: Stamp,
    ) {
        let set = &whole.set;
        let is_same = self.derived_from.as_ref().is_some_and(|(version, before)| {
            (*version, &before.cluster_id, before.live_clients, &before.policy_clients)
                == (set.version(), &topology.cluster_id, topology.live_clients, &topology.policy_clients)
        });
        if is_same && self.next_growth.is_none_or(|next_growth| stamp < next_growth) {
            return;
        }
        if quorate_core::planted!(LocalShareReset) && !is_same {
            *self = Table { index: self.index, ..Table::new(self.id, self.origin) };
        }
        self.derived_from = Some((set.version(), topology.clone()));
        self.installs += 1;
        self.zero_share.clear();
        self.next_growth = None;
        let before = std::mem::take(&mut self.buckets);
        let mut policies = Vec::with_capacity(set.as_slice().len());
        for policy in set {
            let live_clients = topology.clients_of(policy.id);
            let (clients, no_growth_until) = match before.get(&policy.id) {
                None => (live_clients, stamp),
                Some(bucket) => bucket.update(live_clients, stamp),
            };
            let scaled = scale_policy(policy, share_of(policy, clients));
            if scaled.zero_share && policy.mode == Mode::Enforce {
                self.zero_share.insert(policy.id);
            }
            if let AlgorithmDef::TokenBucket { .. } = scaled.policy.algorithm {
                let refill_time = scaled.policy.algorithm.recovery_time();
                self.buckets.insert(policy.id, BucketShare { clients, refill_time, no_growth_until });
                if clients != live_clients {
                    self.next_growth =
                        Some(self.next_growth.map_or(no_growth_until, |next_growth| next_growth.min(no_growth_until)));
                }
            }
            policies.push(scaled.policy);
        }
        let change =
            PolicyChange::new(self.shard.policy_defs(), &PolicyDefs::new(PolicyVersion(self.installs), policies));
        let entry = ShardEntry::Policies { stamp, change };
        self.require(entry.version());
        self.apply_entry(&entry);
    }

    /// Upgrades the shard to `version`, unless it has that already.
    fn require(&mut self, version: ShardVersion) {
        if version > self.shard.version() {
            self.apply_entry(&ShardEntry::Upgrade(version));
        }
    }

    fn is_denied(&self, limit: &Limit) -> bool {
        limit.cost > Cost::ZERO && self.zero_share.contains(&limit.policy)
    }

    fn apply(&mut self, stamp: Stamp, command: &ShardCommand) -> CommandResult {
        self.index += 1;
        self.shard.apply_command(self.id, Index(self.index), stamp, command)
    }

    fn apply_entry(&mut self, entry: &ShardEntry) {
        self.index += 1;
        let applied = self.shard.apply_log_entry(self.id, Index(self.index), entry, false);
        debug_assert!(applied.is_ok(), "the local shard has the version of the entry");
    }
}

impl BucketShare {
    /// Returns the number of clients to divide the limit by at `now`, and the time before which the share must not
    /// grow.
    fn update(self, live_clients: u64, now: Stamp) -> (u64, Stamp) {
        match live_clients.cmp(&self.clients) {
            Ordering::Greater => (live_clients, self.no_growth_until.max(now.saturating_add(self.refill_time))),
            Ordering::Less if now < self.no_growth_until => (self.clients, self.no_growth_until),
            _ => (live_clients, self.no_growth_until),
        }
    }
}

fn charges_nothing(spec: &CheckSpec<'_>, denied: &[usize]) -> bool {
    if quorate_core::planted!(ShareNotCharged) {
        return true;
    }
    spec.peek || !denied.is_empty()
}

/// Turns `decision` into a denial by the limits at the ordinals `denied`, whose share is zero or whose key is locked
/// out. The check ran as a peek, so nothing was charged.
fn deny(decision: &mut Decision, denied: &[usize]) {
    if denied.is_empty() {
        return;
    }
    (decision.allowed, decision.retry_after, decision.delay) = (false, None, None);
    for answer in &mut decision.limits {
        answer.delay = None;
        if denied.contains(&usize::from(answer.ordinal)) {
            (answer.allowed, answer.limit, answer.remaining, answer.retry_after) = (false, 0, 0, None);
        }
    }
}

fn refusal_error(refusal: &Refusal) -> Error {
    match refusal {
        Refusal::TableFull => {
            let text = format!(
                "the cluster is unavailable, and the local fallback's table is full ({} keys); nothing was charged: try again later",
                caps::LOCAL_KEYS
            );
            Error::new(ErrorKind::TableFull, text)
        }
        Refusal::CostAboveMax { .. } => Error::new(ErrorKind::CostAboveMax, refusal.to_string()),
        other => Error::invalid(other.to_string()),
    }
}
