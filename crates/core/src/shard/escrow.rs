//! The escrow: the order of the entries that carry early grants, and the forfeit that replaces the lost ones.
//!
//! ```text
//!            OpenEscrow                  Escrowed 1, 2, … n
//!  closed ───────────────► open ◄──────────────────────────┐
//!    ▲                      │ └────────────────────────────┘
//!    └──────────────────────┘
//!      CloseEscrow n + 1, or Forfeit
//! ```
//!
//! A leader answers early grants from the state that its proposed entries will produce. If one of them is lost, no
//! later entry may take effect before the forfeit, or it could grant the same allowance again. While the escrow is
//! open, the shard therefore ignores everything but the opening leader's next numbered entry, a forfeit and an upgrade.
//!
//! An opening names the policies that it covers, and a forfeit charges only those. To change them, a leader closes the
//! escrow and opens it again.
//!
//! An early grant's stamp is later than every stamp in earlier entries, and earlier than the forfeit that follows it.
//! So it was lost exactly if its stamp lies strictly between the shard's time before a forfeit and the forfeit's time.

use super::Shard;
use super::check::Admission;
use super::session::Admitted;
use crate::answer::{Answer, CommandResult, Receipt};
use crate::caps;
use crate::codec::answer::RunWriter;
use crate::command::CommandList;
use crate::digest::Hash;
use crate::ids::{PolicyId, Term};
use crate::units::Stamp;

/// A shard's open escrow.
///
/// ```
/// use quorate_core::{HashRange, Index, Shard, ShardEntry, ShardId, ShardVersion, Stamp, Term};
/// let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
/// shard.apply_log_entry(Term(4), Index(1), &ShardEntry::Upgrade(ShardVersion::NEWEST), false)?;
/// shard.apply_log_entry(Term(4), Index(2), &ShardEntry::OpenEscrow { stamp: Stamp(7) }, false)?;
/// let escrow = shard.escrow().unwrap();
/// assert_eq!((escrow.term, escrow.next_sequence, escrow.horizon), (Term(4), 1, Stamp(500_007)));
/// # Ok::<(), quorate_core::EntryError>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OpenEscrow {
    /// The term of the leader that opened it.
    pub term: Term,
    /// The sequence number that the next entry must have to take effect.
    pub next_sequence: u64,
    /// The latest stamp that an early grant may have: the shard's time plus [`caps::ESCROW_HORIZON`].
    pub horizon: Stamp,
}

/// The replicated state of a shard's escrow.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Escrow {
    /// The term and sequence number of the entry that an open escrow expects next.
    pub(crate) expected: Option<(Term, u64)>,
    /// The policies of an escrow that was opened at version 4 or later, in
    /// ascending order. An earlier opening covers every policy, with the same units for all of a policy's keys.
    pub(crate) policies: Option<Vec<PolicyId>>,
    /// Whether the escrow is open, and the keys that recover more slowly than their policy take no part in it.
    pub(crate) spares_slow_keys: bool,
    /// The spans of time in which early grants were lost, without their ends, oldest first.
    pub(crate) lost: Vec<(Stamp, Stamp)>,
}

impl Escrow {
    pub(super) fn is_open(&self) -> bool {
        self.expected.is_some()
    }

    /// Returns the policies of the opening, if it named any.
    pub(super) fn close(&mut self) -> Option<Vec<PolicyId>> {
        self.expected = None;
        self.spares_slow_keys = false;
        self.policies.take()
    }

    /// Returns whether an open escrow covers `policy`, if that has an escrow.
    pub(super) fn covers(&self, policy: PolicyId) -> bool {
        self.policies.as_ref().is_none_or(|policies| policies.binary_search(&policy).is_ok())
    }

    /// Records a span of lost grants. Beyond the cap, the two oldest spans merge, so the early grants between them can
    /// no longer be refunded.
    pub(super) fn record_lost(&mut self, after: Stamp, before: Stamp) {
        if before.0 - after.0 > 1 {
            self.lost.push((after, before));
        }
        if self.lost.len() > caps::LOST_SPANS {
            self.lost[0].1 = self.lost.remove(1).1;
        }
    }

    pub(super) fn hash(&self, hash: Hash) -> Hash {
        let (term, sequence) = self.expected.unwrap_or((Term(0), 0));
        let hash = hash.word(term.0).word(sequence).word(self.lost.len() as u64);
        let hash = self.lost.iter().fold(hash, |hash, (after, before)| hash.word(after.0 as u64).word(before.0 as u64));
        let hash = if self.spares_slow_keys { hash.word(u64::MAX) } else { hash };
        let Some(policies) = &self.policies else { return hash };
        policies.iter().fold(hash.word(policies.len() as u64), |hash, policy| hash.word(policy.0.into()))
    }
}

impl Shard {
    /// Returns the escrow if it is open.
    pub fn escrow(&self) -> Option<OpenEscrow> {
        let (term, next_sequence) = self.escrow.expected?;
        Some(OpenEscrow { term, next_sequence, horizon: self.stamp().saturating_add(caps::ESCROW_HORIZON) })
    }

    /// Opens the escrow for `term`: that of `policies`, or of all.
    pub(super) fn open_escrow(&mut self, term: Term, policies: Option<&[PolicyId]>) -> Answer {
        let mut covered: Vec<PolicyId> = match policies {
            Some(policies) => policies.to_vec(),
            None => self.policy_defs().iter().map(|policy| policy.id).collect(),
        };
        covered.retain(|id| self.policy_defs().get(*id).is_some_and(|policy| policy.escrow.is_some()));
        covered.sort_unstable();
        covered.dedup();
        self.escrow.policies = self.keys.has_shares().then_some(covered);
        self.escrow.spares_slow_keys = self.version().rules().spared_slow_keys;
        if crate::planted!(SlowKeyPaysForfeit) {
            self.escrow.spares_slow_keys = false;
        }
        self.escrow.expected = Some((term, 1));
        Answer::Done
    }

    /// Applies a group that its caller already has the answers to. Neither its session nor a full table can refuse it.
    pub(super) fn apply_early(
        &mut self,
        group: &CommandList,
        receipt: &mut Receipt,
        answers: &mut Option<Vec<CommandResult>>,
    ) {
        let is_fresh = |frame: &_| matches!(self.sessions.admit(*frame, receipt.index, receipt.stamp), Admitted::Fresh);
        let fresh_frame = group.frame.filter(is_fresh);
        let mut bytes = std::mem::take(&mut self.run);
        bytes.clear();
        let mut run = RunWriter::begin(&mut bytes, receipt);
        for (place, command) in &group.commands {
            let answer = match command.early_check() {
                Some(check) => self.check(check, receipt.position(), Admission::GrantedEarly),
                None => self.execute(command, receipt).1,
            };
            run.add(&mut bytes, *place, receipt.place, &answer);
            if let Some(answers) = answers {
                answers.push(CommandResult { place: *place, receipt: *receipt, answer });
            }
            receipt.place += 1;
        }
        if let Some(frame) = fresh_frame.filter(|_| !group.commands.is_empty()) {
            self.sessions.record(frame, &bytes, &self.keys.bounds);
        }
        self.run = bytes;
    }
}
