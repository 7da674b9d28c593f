//! Runs the checkers that need the complete history and logs, at the end of a run.

use std::collections::BTreeMap;

use quorate_client::{DecidedBy, ErrorKind};
use quorate_core::{GroupId, PolicyDefs, Receipt, ShardEntry, ShardId};
use quorate_node::internals::log::EntryKind;

use super::cluster_view::Committed;
use super::observations::Observations;
use super::once::Once;
use super::replay::Replay;
use super::whole::{self, Whole};
use super::{
    CheckResult, Entry, KeySpace, Logs, all_or_nothing, alone, bounded, cluster_view, corrected, digests, escrow,
    floods, forfeits, it_comes_back, leases, lineage, members, never_forgotten, never_over, never_twice, one_policy,
    operations, periods, permits, receipts, remembered, replay, time_forward, traffic,
};
use crate::common::coverage::{Coverage, Fault};
use crate::common::layout::SHARDS;
use crate::common::trace::Trace;
use crate::environment::tap::Messages;
use crate::workload::history::{Call, Op, Outcome};
use crate::workload::mix::OptionMix;

/// Runs all end-of-run checkers and records their violations in `trace`. Also counts the rare events that only the logs
/// and the history reveal. `queue` is the capacity of a shard's command queue, and `mix` the options of the policies.
/// Returns the places of the committed early grants.
pub fn run(
    trace: &Trace,
    coverage: &Coverage,
    history: &[Op],
    seen: &Observations,
    messages: &Messages,
    key_space: Option<KeySpace>,
    (queue, mix): (usize, OptionMix),
) -> Committed {
    if let Err(problem) = members::check_splits(seen) {
        trace.violation("nodes come and go", problem);
    }
    let give_up = |checker: &str, problem: String| {
        trace.violation(checker, problem);
        Committed::new()
    };
    let Some(mut key_space) = key_space else {
        return give_up("it comes back", "no running node has the control state".to_owned());
    };
    let mut logs = match decode_logs(seen) {
        Ok(logs) => logs,
        Err(problem) => return give_up("never forgotten", problem),
    };
    match lineage::trace(&mut logs, &key_space.shards) {
        Ok(lineages) => key_space.lineages = lineages,
        Err(problem) => return give_up("never forgotten", problem),
    }
    coverage.add(Fault::ShardSplit, key_space.shards.len().saturating_sub(SHARDS as usize) as u64);
    let traffic = match traffic::decode(messages, &key_space) {
        Ok(traffic) => traffic,
        Err(problem) => return give_up("receipts", problem),
    };
    let wholes = whole::all(&logs, &key_space);
    let mut replays = replay::all(&logs, &wholes, &key_space, seen.origin.as_ref());
    let inherited = seen.origin.as_ref().map(|origin| origin.committed.clone()).unwrap_or_default();
    let committed = cluster_view::locate_early_answers(&traffic, &mut replays, inherited);
    let as_answered = &cluster_view::without_leases(history, &traffic);
    let ops = &cluster_view::with_logged_receipts(as_answered, &committed);
    count_escrow_events(coverage, as_answered, &replays);
    coverage.add(Fault::CheckRetried, replays.values().map(|replay| replay.retried).sum());
    coverage.add(Fault::CorrectionRetried, replays.values().map(|replay| replay.corrections_retried).sum());
    coverage.add(Fault::MovedKeyRefused, replays.values().map(|replay| replay.moved).sum());
    coverage.add(Fault::CorrectionDivided, replays.values().map(|replay| replay.divided).sum());
    coverage.add(Fault::PolicyAmended, replays.values().map(|replay| replay.amended).sum());
    let unlogged = ops.iter().filter(|op| match &op.outcome {
        Outcome::Decided(verdict) => {
            !verdict.allowed && !verdict.remembered && !verdict.receipt.is_logged() && !matches!(op.call, Call::Peek(_))
        }
        _ => false,
    });
    coverage.add(Fault::DenialUnlogged, unlogged.count() as u64);
    coverage.add(Fault::PeekUnlogged, replays.values().map(|replay| replay.unlogged_peeks.len() as u64).sum());
    coverage.add(Fault::BoundsResized, wholes.values().map(|whole| whole.resizes).sum());
    let is_by = |who: DecidedBy| move |op: &&Op| matches!(op.outcome, Outcome::Fallback(by, _) if by == who);
    coverage.add(Fault::FailedOpen, ops.iter().filter(is_by(DecidedBy::FailOpen)).count() as u64);
    coverage.add(Fault::LocalShareUsed, ops.iter().filter(is_by(DecidedBy::Local)).count() as u64);
    coverage.add(Fault::TableFull, wholes.values().map(Whole::refused).sum());
    coverage.add(Fault::CreditsOnFullShard, wholes.values().map(|whole| whole.spent_while_full).sum());
    coverage.add(Fault::KeyEvicted, wholes.values().map(|whole| whole.evicted).sum());
    let is_overloaded = |op: &&Op| matches!(op.outcome, Outcome::Failed { kind: ErrorKind::Overloaded, .. });
    coverage.add(Fault::QueueFull, ops.iter().filter(is_overloaded).count() as u64);
    let report = |checker: &str, found: CheckResult| {
        if let Err(problem) = found {
            trace.violation(checker, problem);
        }
    };
    report("never forgotten", never_forgotten::check(ops, &logs, &replays));
    report("never forgotten", never_forgotten::check_backups(as_answered, seen));
    report("escrow", escrow::check_grants(&traffic, &committed, &replays));
    report("escrow", escrow::check_forfeits(&logs, &replays, &seen.disturbed));
    report("escrow", forfeits::check_unused_keys(history));
    report("corrected", floods::check_corrections(&logs, &wholes, &seen.flood));
    if mix.floods {
        report("bounded", floods::check_others_are_served(&logs, &wholes, &key_space, seen.first_removal_at, coverage));
    }
    report("alone", alone::check(history));
    report("totals add up", super::totals::check(&seen.accounts, coverage));
    report("credits add up", super::credits::check(&seen.accounts, coverage));
    if let Some(ledger) = &seen.ledger {
        for found in super::served::check(ledger, seen.long_outage_at, messages, &key_space, coverage) {
            report("billed equals served", found);
        }
    }
    report("bounded", floods::check_wallets_are_served(&logs, &wholes, &key_space));
    let once = Once::new(&seen.idempotent, &replays, &key_space);
    report("never twice", once.check_answers(coverage));
    report("never twice", once.check_expiring_ids(coverage));
    match never_over::check(ops, &replays, &wholes, &key_space) {
        Ok(results) => {
            report("never twice", never_twice::check(ops, &replays, &results.charged, &key_space));
            report("all or nothing", all_or_nothing::check_allowances(ops, &logs, &replays, &results, coverage));
            report("corrected", corrected::counts(ops, &results.changed_limits));
            report("never over", results.check_wallets(&seen.accounts, &key_space));
            // These need the calls behind every logged command, also behind those that a backup holds.
            if seen.origin.is_none() {
                report("leases", leases::check(history, &traffic, &replays, &results.charged, &key_space, coverage));
                report("corrected", operations::check(ops, &seen.overrides, &replays, &results, &key_space));
                report("totals add up", super::usage::check(&seen.exports, &results, &key_space));
            }
            report("never over", permits::check(&seen.idempotent, &once, &results, &logs, &replays, coverage));
            report("never twice", once.check_charges(&results, coverage));
            coverage.merge(&results.coverage);
            report("escrow", results.wrong_opening.map_or(Ok(()), Err));
            report("true waits", results.wrong_wait.map_or(Ok(()), Err));
        }
        Err(problem) => trace.violation("never over", problem),
    }
    report("one policy at a time", one_policy::check(history, &replays, seen, mix));
    report("all or nothing", all_or_nothing::check(ops, &replays, &key_space));
    report("corrected", corrected::check(ops, &replays));
    report("remembered", remembered::check(ops).map(|count| coverage.add(Fault::DenialCached, count)));
    report("bounded", bounded::check(ops, &wholes));
    report("bounded", bounded::queues(&logs, queue));
    report("digests", digests::check(seen, &wholes));
    report("time forward", time_forward::check(ops, &logs, coverage, seen.common_step));
    // An early grant is ordered by its receipt among all decisions, and by its place among those in the log.
    report("receipts", receipts::check(as_answered, |_| true).and_then(|()| receipts::check(ops, Receipt::is_logged)));
    report("receipts", receipts::leader_leases(as_answered, &logs));
    report("receipts", receipts::unlogged(ops, &logs, &key_space));
    report("it comes back", it_comes_back::served(ops));
    committed
}

/// Counts the changes of options, and the early grants, their refunds and the ends of escrows.
fn count_escrow_events(coverage: &Coverage, ops: &[Op], replays: &BTreeMap<ShardId, Replay>) {
    for replay in replays.values() {
        let sets = replay.policies.values().zip(replay.policies.values().skip(1));
        let changes = sets.filter(|(old, new)| !have_same_options(old, new));
        let forfeits = replay.periods.iter().filter(|period| period.forfeited_at.is_some()).count();
        coverage.add(Fault::OptionsChanged, changes.count() as u64);
        coverage.add(Fault::GrantedEarly, (replay.early.len() + replay.lost.len()) as u64);
        coverage.add(Fault::EarlyGrantLost, replay.lost.len() as u64);
        coverage.add(Fault::Forfeited, forfeits as u64);
        coverage.add(Fault::EscrowClosed, (replay.periods.len() - forfeits) as u64);
    }
    let refunds = ops.iter().filter(|op| matches!(op.outcome, Outcome::Corrected(_))).flat_map(|op| op.call.corrects());
    for receipt in refunds.filter(|receipt| !receipt.is_logged()) {
        let Some(replay) = replays.get(&receipt.shard) else { continue };
        let is_lost = replay.lost.contains_key(&receipt.position());
        coverage.count(if is_lost { Fault::LostGrantRefunded } else { Fault::EarlyGrantRefunded });
    }
}

/// Returns whether the same policies have options, calendars and permits in both sets, and these are equal.
fn have_same_options(old: &PolicyDefs, new: &PolicyDefs) -> bool {
    let [old, new] = [old, new].map(|set| {
        let all = set
            .iter()
            .map(|it| (it.id, Vec::from_iter(it.options()), it.algorithm.calendar(), it.algorithm.is_concurrency()));
        all.filter(|(_, options, calendar, has_permits)| !options.is_empty() || calendar.is_some() || *has_permits)
    });
    old.eq(new)
}

/// Decodes the observed shard logs, and checks that they start at the beginning and have no gaps.
fn decode_logs(seen: &Observations) -> Result<Logs, String> {
    let mut logs = Logs::new();
    for (group, entries) in &seen.logs {
        let Some(shard) = GroupId::shard(*group) else { continue };
        let log = logs.entry(shard).or_default();
        let first = *entries.keys().next().unwrap_or(&0);
        if first > 1 && shard.0 <= SHARDS {
            return Err(format!(
                "the first entries of {shard} were never observed; the observed log starts at index {first}"
            ));
        }
        for (next, (index, applied)) in (first..).zip(entries) {
            if *index != next {
                return Err(format!(
                    "entry {next} of {shard} was never observed as applied, but the later entry {index} was"
                ));
            }
            let is_proposal = applied.kind == EntryKind::Proposal as u8;
            let proposal = is_proposal.then(|| ShardEntry::decode(&applied.payload)).transpose();
            let proposal = proposal.map_err(|error| format!("entry {index} of {shard} cannot be decoded: {error}"))?;
            log.insert(*index, Entry { term: applied.term, proposal, observed_at: applied.observed_at });
        }
        periods::remove_ineffective(log);
    }
    Ok(logs)
}
