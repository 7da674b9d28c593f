//! The counters and histograms that the node updates as it works.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::metrics::histogram::Histogram;
use quorate_core::{Answer, Applied, CheckKind, CommandResult, Index, PolicyDefs, PolicyId, ShardCommand, ShardStep};
use quorate_proto::v1::{self, ErrorCode};

use super::escrow::EscrowMetrics;
use super::per_policy::PerPolicy;
use crate::mutex::locked;

/// The values of the `outcome` label: a policy's possible verdicts on a check.
pub(super) const OUTCOMES: [&str; 3] = ["allowed", "denied", "shadow_denied"];

/// The values of the `kind` label: the changes to a key that are not decisions, refunds or settlements.
pub(super) const OPERATIONS: [&str; 6] = ["charge", "give_back", "reset", "renew", "override_set", "override_remove"];

/// The values of the `outcome` label of lease slices.
pub(super) const SLICE_OUTCOMES: [&str; 2] = ["granted", "denied"];

/// One policy's count for each of the [`OUTCOMES`].
type Verdicts = [u64; OUTCOMES.len()];

/// A histogram of the durations of a repeated operation. Clones share the same buckets.
#[derive(Clone, Debug)]
pub struct DurationHistogram(pub(super) Histogram);

impl Default for DurationHistogram {
    /// Creates buckets that double in size, from 250 µs to about two minutes.
    fn default() -> Self {
        DurationHistogram(Histogram::new((0..20).map(|nth| 0.000_25 * f64::from(1_u32 << nth))))
    }
}

impl DurationHistogram {
    /// Records one duration.
    pub fn add(&self, duration: Duration) {
        self.0.observe(duration.as_secs_f64());
    }
}

/// Counters and histograms shared by all shards of a node.
#[derive(Debug, Default)]
pub struct ShardMetrics {
    verdicts: Mutex<PerPolicy<Verdicts>>,
    /// The count for each of the [`OPERATIONS`].
    operations: [AtomicU64; OPERATIONS.len()],
    /// The count for each of the [`SLICE_OUTCOMES`].
    lease_slices: [AtomicU64; SLICE_OUTCOMES.len()],
    /// The time from proposing a batch until it is applied.
    pub commits: DurationHistogram,
    /// The time to write a snapshot.
    pub snapshots: DurationHistogram,
    pub(crate) escrow: EscrowMetrics,
    /// The longest lag of a shard that this node led at the last scrape, in microseconds.
    pub(crate) time_behind_us: AtomicI64,
    /// The number of files in which this node keeps entries that their groups have lost.
    pub(crate) diverged_files: AtomicU64,
}

impl ShardMetrics {
    /// Counts the decisions that a leader made by applying the entry at `index`.
    ///
    /// Resent commands get their original answers and are not counted again. Allowed peeks are not counted, because
    /// they grant nothing. Denied peeks are counted, because that is how a leaky bucket denies a check that spans
    /// several shards. Early steps were counted when they were answered.
    pub(crate) fn count_steps(&self, index: Index, steps: &[ShardStep], applied: &Applied, in_force: &PolicyDefs) {
        let waited = steps.iter().zip(&applied.groups).filter(|(step, _)| !step.early);
        let answered =
            waited.flat_map(|(step, answers)| step.group.commands.iter().map(|(_, it)| it.unwrapped()).zip(answers));
        let decided = answered.filter(|(_, answer)| answer.receipt.index == index).filter(|&(command, answer)| {
            if let Some(kind) = operation_index(command) {
                let was_applied = !matches!(answer.answer, Answer::Refused(_));
                self.operations[kind].fetch_add(was_applied.into(), Ordering::Relaxed);
                return false;
            }
            match command.as_check() {
                Some(command) if command.check().peek => {
                    matches!(&answer.answer, Answer::Decision(decision) if !decision.allowed)
                }
                Some(command) if matches!(command.kind(), CheckKind::Lease(_)) => {
                    let is_granted = matches!(&answer.answer, Answer::Decision(decision) if decision.allowed);
                    self.lease_slices[usize::from(!is_granted)].fetch_add(1, Ordering::Relaxed);
                    true
                }
                // Other commands, such as a block, may be answered in the form of a decision.
                check => check.is_some(),
            }
        });
        self.count_verdicts(decided.map(|(_, answer)| answer), in_force);
    }

    /// Returns the count for each of the [`OPERATIONS`].
    pub(super) fn operations(&self) -> [u64; OPERATIONS.len()] {
        self.operations.each_ref().map(|count| count.load(Ordering::Relaxed))
    }

    /// Returns the count for each of the [`SLICE_OUTCOMES`].
    pub(super) fn lease_slices(&self) -> [u64; SLICE_OUTCOMES.len()] {
        self.lease_slices.each_ref().map(|count| count.load(Ordering::Relaxed))
    }

    /// Counts each policy's own verdict in these answers, regardless of the check's overall decision.
    pub(crate) fn count_verdicts<'a>(&self, answers: impl Iterator<Item = &'a CommandResult>, in_force: &PolicyDefs) {
        let decisions = answers.filter_map(|answer| match &answer.answer {
            Answer::Decision(decision) => Some(decision),
            _ => None,
        });
        let mut verdicts = locked(&self.verdicts);
        for limit in decisions.flat_map(|decision| &decision.limits) {
            let outcome = if limit.allowed { 0 } else { 1 + usize::from(limit.shadow) };
            verdicts.entry(limit.policy, |id| in_force.get(id).is_some())[outcome] += 1;
        }
    }

    /// Returns a copy of the verdict counts, sorted by policy ID. Leaders can keep counting while the copy is rendered.
    pub(crate) fn verdicts(&self) -> Vec<(PolicyId, Verdicts)> {
        locked(&self.verdicts).entries().to_vec()
    }
}

/// Returns the index in [`OPERATIONS`] of the command's kind, if it has one.
fn operation_index(command: &ShardCommand) -> Option<usize> {
    match command {
        ShardCommand::Adjust { units, .. } => Some(usize::from(*units < 0)),
        ShardCommand::Reset { .. } | ShardCommand::ResetAndCount { .. } | ShardCommand::Clear { .. } => Some(2),
        ShardCommand::Renew { .. } => Some(3),
        ShardCommand::SetOverride { .. } => Some(4),
        ShardCommand::RemoveOverride { .. } => Some(5),
        _ => None,
    }
}

/// The number of client commands that were answered with an error, by error code.
#[derive(Debug, Default)]
pub struct Refusals(Mutex<BTreeMap<i32, u64>>);

impl Refusals {
    /// Records that `commands` more commands failed with `error`.
    pub fn add(&self, error: &v1::Error, commands: usize) {
        let mut counts = locked(&self.0);
        *counts.entry(error.code).or_default() += commands as u64;
    }

    /// Returns the count for every error code, including those with a count of zero.
    pub fn counts(&self) -> Vec<(ErrorCode, u64)> {
        let counts = locked(&self.0);
        let codes = (1_i32..).map_while(|code| ErrorCode::try_from(code).ok());
        codes.map(|code| (code, counts.get(&i32::from(code)).copied().unwrap_or(0))).collect()
    }
}
