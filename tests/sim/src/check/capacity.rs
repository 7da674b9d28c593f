//! Compares a shard's usage with its bounds and each owner's with its share, for the [`bounded`](super::bounded)
//! checker. It takes the usage from the shard, and the thresholds from the semantics.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::{
    AlgorithmDef, Answer, Applied, Budget, BudgetStatus, Idempotent, Owner, PolicyDef, PolicyId, Position, Retention,
    Shard, ShardCommand, caps,
};

use super::whole::Full;
use super::{CheckResult, Entry};

/// A generous bound on the bytes that one charge adds to a sliding log, or one operation to the idempotency records.
/// A shard only estimates them beforehand, so it may exceed a bound or share by this much.
const SLACK_BYTES: u64 = 1 << 10;
/// The most that an owner may hold, as a multiple of what stays free.
const HELD_PER_FREE: u64 = 8;
/// The same for all owners together, after a resize has cut a bound.
const HELD_PER_FREE_AFTER_CUT: u64 = 32;
/// The reserve of a resized shard beyond the bound of each budget.
const RESERVE: [u64; 4] = [256, 128 << 10, 0, 0];
/// A lower bound on the bytes of a stored denial.
const DENIAL_BYTES: u64 = 80;
/// The most that one entry adds to a stored key with credits, by spending them and ending windows. Neither may fail.
const WALLET_GROWTH_BYTES: u64 = 512;

/// Returns whether `command` is an operator's, which may use all that is free and the reserve.
fn takes_free_space(command: &ShardCommand) -> bool {
    matches!(
        command.unwrapped(),
        ShardCommand::Reset { .. }
            | ShardCommand::ResetAndCount { .. }
            | ShardCommand::Clear { .. }
            | ShardCommand::SetOverride { .. }
            | ShardCommand::Assign(_)
            | ShardCommand::Credit(_)
            | ShardCommand::Erase(_)
    )
}

fn slack(budget: Budget) -> u64 {
    if budget == Budget::Keys { 0 } else { SLACK_BYTES }
}

/// Returns the quota for denials of the only owner under `bound`: a quarter of what it may hold.
fn denial_quota(bound: u64) -> u64 {
    bound * HELD_PER_FREE / (HELD_PER_FREE + 1) / 4
}

/// Checks that one shard's usage stays within its bounds. Until its first resize, a split or a move can lower a bound
/// below the usage, which may then stay, but must not grow. The same holds for what operators put in the reserve.
#[derive(Debug, Default)]
pub struct BoundsCheck {
    /// For each budget, the amount that the shard may keep whatever its bound, and the last bound and use.
    last: [(u64, u64, u64); 4],
    /// The last use of the budgets, if a policy has credits.
    with_wallets: Option<Room>,
}

impl BoundsCheck {
    /// Returns the bytes that keys with credits have rightly gained since the last call.
    fn wallet_growth(&mut self, shard: &Shard) -> u64 {
        let room = shard.policy_defs().iter().any(|policy| policy.credits).then(|| Room::of(shard));
        let before = std::mem::replace(&mut self.with_wallets, room);
        let (Some(before), Some(after)) = (&before, &self.with_wallets) else { return 0 };
        before.with_credits.iter().map(|owner| before.wallet_growth(after, owner)).sum()
    }

    /// Checks the shard after its next entry, which had these `commands`.
    pub fn poll(&mut self, shard: &Shard, commands: &[&ShardCommand]) -> CheckResult {
        let (usage, bounds, is_resized) = (shard.usage(), shard.bounds(), shard.inspect().bounds_generation() > 0);
        let has_reserve = is_resized && commands.iter().copied().any(takes_free_space);
        let mut is_within = usage.sessions <= bounds.sessions && usage.session_bytes <= bounds.session_bytes;
        let wallet_growth = self.wallet_growth(shard);
        for (budget, (kept, last_bound, last_held)) in Budget::ALL.into_iter().zip(&mut self.last) {
            let BudgetStatus { held, bound, .. } = shard.inspect().budget(budget);
            // A cut that evicts as much as it takes leaves the budget no fuller.
            if is_resized && bound + last_held.saturating_sub(held) < *last_bound {
                *kept = 0;
                // Only the first resize may leave a budget almost full. Other commands may have filled it since.
                let may_be_full = shard.inspect().bounds_generation() == 1 || commands.len() > 1;
                is_within &= may_be_full || held + held / HELD_PER_FREE_AFTER_CUT <= bound;
            }
            let reserve = if has_reserve { RESERVE[budget as usize] } else { 0 };
            let growth = if budget == Budget::LogBytes { wallet_growth } else { 0 };
            let most = (bound + reserve).max(*kept + growth);
            is_within &= held <= most + slack(budget);
            (*kept, *last_bound, *last_held) = (held.min(most), bound, held);
        }
        if is_within {
            return Ok(());
        }
        let budgets = Budget::ALL.map(|budget| shard.inspect().budget(budget));
        Err(format!("the shard's usage {usage:?} exceeds its bounds {bounds:?}, {budgets:?}"))
    }
}

/// Checks that the stored denials of request IDs on one shard stay within their quota.
#[derive(Debug, Default)]
pub struct DenialQuota {
    /// The time until which each is stored.
    expiries: Vec<i64>,
}

impl DenialQuota {
    /// Counts the denial of `command`, in an entry that took the shard from `before` to `after`.
    pub fn add(&mut self, command: &Idempotent, before: &Room, after: &Shard) -> CheckResult {
        let (retention, now) = (command.key().retention, after.stamp().0);
        if !matches!(retention, Retention::KeyFor { .. }) || command.options().is_some_and(|it| it.skips_denial) {
            return Ok(());
        }
        self.expiries.retain(|until| now < *until);
        self.expiries.extend(retention.ttl().map(|ttl| now + ttl.0));
        let bound =
            before.totals[&Budget::IdempotencyKeys].1.max(after.inspect().budget(Budget::IdempotencyKeys).bound);
        match self.expiries.len() as u64 {
            count if count * DENIAL_BYTES > denial_quota(bound) => {
                Err(format!("{count} denials are stored under a bound of {bound} bytes"))
            }
            _ => Ok(()),
        }
    }
}

/// Returns whether the shard holds more keys or log bytes than one owner could take.
pub fn is_nearly_full(shard: &Shard) -> bool {
    let (usage, bounds) = (shard.usage(), shard.bounds());
    let budgets = [(usage.keys + usage.resets, bounds.keys), (usage.log_bytes, bounds.log_bytes)];
    budgets.into_iter().any(|(used, bound)| used > HELD_PER_FREE * bound.saturating_sub(used))
}

/// The use of a shard's budgets at one moment.
#[derive(Debug)]
pub struct Room {
    has_shares: bool,
    has_reserve: bool,
    /// The use by all owners, and the bound, of each budget.
    totals: BTreeMap<Budget, (u64, u64)>,
    held: BTreeMap<(Budget, Owner), u64>,
    /// The policies whose plain checks take no log bytes.
    without_log: BTreeSet<PolicyId>,
    /// The policies that have credits.
    with_credits: Vec<Owner>,
    evicted: u64,
}

impl Room {
    /// Reads the usage of `shard`.
    pub fn of(shard: &Shard) -> Room {
        let totals = Budget::ALL.map(|budget| {
            let BudgetStatus { held, bound, .. } = shard.inspect().budget(budget);
            (budget, (held, bound))
        });
        let has_log = |policy: &PolicyDef| {
            matches!(policy.algorithm, AlgorithmDef::SlidingLog { .. } | AlgorithmDef::Concurrency { .. })
        };
        let without_log = shard.policy_defs().iter().filter(|policy| !has_log(policy));
        Room {
            has_shares: shard.version().rules().shares,
            has_reserve: shard.inspect().bounds_generation() > 0,
            totals: totals.into(),
            held: shard
                .inspect()
                .memory_shares()
                .into_iter()
                .map(|share| ((share.budget, share.owner), share.held))
                .collect(),
            without_log: without_log.map(|policy| policy.id).collect(),
            with_credits: shard.policy_defs().iter().filter(|it| it.credits).map(|it| Owner::Policy(it.id)).collect(),
            evicted: shard.usage().evicted,
        }
    }

    /// Returns whether the shard divides its budgets into shares.
    pub fn has_shares(&self) -> bool {
        self.has_shares
    }

    /// Returns whether an owner that holds `held` of `budget` may take `more`.
    fn allows(&self, budget: Budget, held: u64, more: u64) -> bool {
        let (used, bound) = self.totals[&budget];
        bound.checked_sub(used + more).is_some_and(|free| !self.has_shares || held + more <= HELD_PER_FREE * free)
    }

    fn held_by(&self, budget: Budget, owner: Owner) -> u64 {
        self.held.get(&(budget, owner)).copied().unwrap_or(0)
    }

    /// Returns the log bytes that `owner` has gained in `after`, as far as its keys with credits may take them unasked.
    fn wallet_growth(&self, after: &Room, owner: &Owner) -> u64 {
        if !self.with_credits.contains(owner) {
            return 0;
        }
        let bytes = |room: &Room| room.held_by(Budget::LogBytes, owner.clone());
        bytes(after).saturating_sub(bytes(self)).min(WALLET_GROWTH_BYTES * self.held_by(Budget::Keys, owner.clone()))
    }

    /// Returns whether `policy` certainly has the memory for a plain charge, if the shard gets `charges` in all.
    pub fn admits(&self, policy: PolicyId, charges: u64) -> bool {
        let allows = |budget, more| self.allows(budget, self.held_by(budget, Owner::Policy(policy)), more);
        allows(Budget::Keys, charges)
            && (self.without_log.contains(&policy) || allows(Budget::LogBytes, charges * SLACK_BYTES))
    }

    /// Returns whether the table certainly has the memory for everything that `entry` can add.
    fn fits(&self, entry: &Entry, has_forfeited: bool) -> bool {
        let (mut policies, mut corrected) = (Vec::new(), 0);
        for command in entry.commands() {
            match command {
                ShardCommand::Check(check) => policies.extend(check.limits.iter().map(|limit| limit.policy)),
                ShardCommand::Refund { .. } | ShardCommand::Rollback { .. } => {
                    let ShardCommand::Refund { charges, .. } = command.unwrapped() else { unreachable!("{command:?}") };
                    corrected += charges.len();
                }
                ShardCommand::Reset { .. } => corrected += 1,
                ShardCommand::Tick => {}
                ShardCommand::OpenSession | ShardCommand::OpenNextSession | ShardCommand::CloseSession(_) => {}
                // Other commands may take log bytes under any policy, or change the bounds.
                _ => return false,
            }
        }
        // After a forfeit, a key without a state lacks units too, so a correction stores it.
        let added = policies.len() + if has_forfeited { corrected } else { 0 };
        policies.iter().all(|policy| self.admits(*policy, added as u64))
    }
}

/// Checks that a command that found its memory `full` may have done so, in an entry of `count` commands.
fn check_refusal(before: &Room, after: &Room, command: &ShardCommand, full: Full, count: u64) -> CheckResult {
    // The highest use and the lowest bound within the entry.
    let worst = |budget| {
        let (used, bound) = before.totals[&budget];
        let per_command = if budget == Budget::Keys { caps::LIMITS_PER_CHECK as u64 } else { SLACK_BYTES };
        (used + count * per_command, bound.min(after.totals[&budget].1))
    };
    let is_within_share = |(used, bound): (u64, u64)| {
        if before.has_shares { used <= HELD_PER_FREE * bound.saturating_sub(used) } else { used <= bound }
    };
    let is_within_reserve = |budget| matches!(worst(budget), (used, bound) if used < bound + RESERVE[budget as usize]);
    let is_within_quota = |budget| matches!(worst(budget), (used, bound) if used < denial_quota(bound));
    let had_memory = match full {
        Full::Table => {
            before.has_reserve
                && takes_free_space(command)
                && is_within_reserve(Budget::Keys)
                && is_within_reserve(Budget::LogBytes)
        }
        Full::IdempotencyKeys => is_within_share(worst(Budget::IdempotencyKeys)),
        Full::Handles => is_within_share(worst(Budget::Handles)),
        Full::Denials => is_within_quota(Budget::IdempotencyKeys) && is_within_quota(Budget::Handles),
    };
    if had_memory {
        return Err(format!("{command:?} found {full:?} full, although the budgets were at {:?}", before.totals));
    }
    Ok(())
}

/// Checks an entry that took a shard from `before` to `after`, and gave the answers `applied` with these `refusals`.
pub fn check_entry(
    before: &Room,
    after: &Room,
    entry: &Entry,
    applied: &Applied,
    refusals: &[(Position, Full)],
    has_forfeited: bool,
) -> CheckResult {
    let is_table_full = refusals.iter().any(|(_, full)| *full == Full::Table);
    if (is_table_full || after.evicted > before.evicted) && before.fits(entry, has_forfeited) {
        let commands = entry.commands();
        return Err(format!(
            "a key was rejected or evicted although the table had capacity for the whole batch: {commands:?} took \
             {before:?} to {after:?}, and {refusals:?} were refused"
        ));
    }
    let commands = entry.commands();
    for (at, full) in refusals {
        check_refusal(before, after, commands[at.place as usize], *full, commands.len() as u64)?;
    }
    let is_degraded =
        applied.groups.iter().flatten().any(|it| matches!(&it.answer, Answer::Decision(it) if it.degraded));
    if !before.has_shares || is_degraded || commands.iter().copied().any(takes_free_space) {
        return Ok(());
    }
    let policies: BTreeSet<PolicyId> = commands.iter().flat_map(|it| it.keys()).map(|key| key.0).collect();
    for ((budget, owner), held) in &after.held {
        let (used, bound) = after.totals[budget];
        // An owner may have grown just before a resize in the same entry.
        let bound = if after.has_reserve { bound.max(before.totals[budget].1) } else { bound };
        // If several policies grew, each may have seen the space that the others took after it.
        let is_alone = matches!(owner, Owner::Policy(policy) if policies.iter().eq([policy]));
        let free = (bound + slack(*budget)).saturating_sub(if is_alone { used } else { *held });
        let growth = if *budget == Budget::LogBytes { before.wallet_growth(after, owner) } else { 0 };
        if *held > before.held_by(*budget, owner.clone()) + growth && *held > HELD_PER_FREE * free {
            return Err(format!(
                "{owner:?} grew to {held} of the budget {budget:?}, of which {used} of {bound} is in use"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_core::{
        Bounds, Check, CommandList, Cost, Fingerprint, Index, Limit, Micros, PolicyDefs, PolicyVersion, ShardEntry,
        ShardId, Stamp, Term,
    };

    use super::*;

    fn check(policy: u32, table: u64) -> ShardCommand {
        let limit = Limit { policy: PolicyId(policy), key: Fingerprint { table, ring: 0 }, cost: Cost::ONE };
        ShardCommand::Check(Check { limits: [limit].into_iter().collect(), ..Check::default() })
    }

    /// Returns a shard that holds two keys and is then limited to `keys` keys. Its policy 2 is a sliding log.
    fn filled(keys: u64) -> Shard {
        let mut shard = Shard::new(ShardId(1), quorate_core::HashRange::WHOLE);
        let (limit, window) = (5, Micros(1_000_000));
        let algorithms = [AlgorithmDef::FixedWindow { limit, window }, AlgorithmDef::SlidingLog { limit, window }];
        let policy = |(id, algorithm)| PolicyDef::new(format!("p{id}"), algorithm).with_id(PolicyId(id));
        let policies = (1..).zip(algorithms).map(policy);
        let install = quorate_law::log_generator::install(&PolicyDefs::new(PolicyVersion(1), policies));
        let bounds = ShardCommand::Bounds(Bounds { keys, ..Bounds::default() });
        for (index, command) in (1..).zip([install, check(1, 1), check(1, 2), bounds]) {
            shard.apply_command(Term(1), Index(index), Stamp(1), &command);
        }
        shard
    }

    #[test]
    fn shard_over_its_bounds_is_a_violation() {
        assert_eq!(BoundsCheck::default().poll(&filled(2), &[]), Ok(()));
        assert!(BoundsCheck::default().poll(&filled(1), &[]).unwrap_err().contains("keys: 2"));
    }

    #[test]
    fn shard_over_a_lowered_bound_may_keep_its_keys_but_not_grow() {
        let mut bounds = BoundsCheck::default();
        assert_eq!([bounds.poll(&filled(2), &[]), bounds.poll(&filled(1), &[])], [Ok(()), Ok(())]);
        let (mut grown, lower) = (filled(3), ShardCommand::Bounds(Bounds { keys: 1, ..Bounds::default() }));
        for (index, command) in (5..).zip([check(1, 3), lower]) {
            grown.apply_command(Term(1), Index(index), Stamp(1), &command);
        }
        assert!(bounds.poll(&grown, &[]).unwrap_err().contains("keys: 3"));
    }

    fn entry(commands: &[ShardCommand]) -> Entry {
        let proposal =
            Some(ShardEntry::batch(quorate_core::ShardVersion::FIRST, Stamp(1), [CommandList::of(commands.to_vec())]));
        Entry { term: 1, proposal, observed_at: 0 }
    }

    #[test]
    fn batch_fits_only_if_capacity_is_certain() {
        let fits = |keys, commands: &[ShardCommand]| Room::of(&filled(keys)).fits(&entry(commands), false);
        assert!(fits(3, &[check(1, 3)]));
        assert!(!fits(2, &[check(1, 3)]) && !fits(3, &[check(1, 3), check(1, 4)]));
        assert!(!fits(3, &[ShardCommand::Bounds(Bounds::default()), check(1, 3)]), "new bounds may lower the capacity");
        let mut room = Room::of(&filled(3));
        room.totals.insert(Budget::LogBytes, (0, SLACK_BYTES - 1));
        let fits = |policy| room.fits(&entry(&[check(policy, 3)]), false);
        assert!(fits(1) && !fits(2), "a log needs bytes too");
    }

    /// Returns a budget of 90 keys, of which policy 1 has `held`.
    fn room(held: u64, others: u64) -> Room {
        let mut room = Room { has_shares: true, ..Room::of(&filled(90)) };
        room.totals.insert(Budget::Keys, (held + others, 90));
        room.held.insert((Budget::Keys, Owner::Policy(PolicyId(1))), held);
        room
    }

    #[test]
    fn policy_that_grows_past_its_share_is_a_violation() {
        let grows = |from, to, others| {
            check_entry(&room(from, others), &room(to, others), &entry(&[check(1, 3)]), &Applied::default(), &[], false)
                .is_ok()
        };
        assert!(grows(79, 80, 0) && !grows(80, 81, 0));
        assert!(grows(7, 8, 81) && !grows(8, 9, 81));
        assert!(grows(85, 85, 0), "state from before the upgrade stays");
    }

    #[test]
    fn adjustment_takes_memory_as_a_check_does() {
        let key = Fingerprint { table: 4, ring: 0 };
        let adjust = |policy| ShardCommand::Adjust { policy: PolicyId(policy), key, units: 1, window: None };
        let grows = |others, commands: &[ShardCommand]| {
            check_entry(&room(8, others), &room(9, 80), &entry(commands), &Applied::default(), &[], false).is_ok()
        };
        assert!(grows(79, &[check(1, 3), adjust(2)]), "policy 1 grew while two keys stayed free");
        assert!(!grows(80, &[adjust(1)]));
    }
}
