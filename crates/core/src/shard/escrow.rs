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
use super::session::Admitted;
use crate::answer::{Answer, CommandResult, Receipt};
use crate::caps;
use crate::codec::answer::RunWriter;
use crate::command::CommandList;
use crate::digest::Hash;
use crate::ids::{PolicyId, Position, Term};
use crate::limit::State;
use crate::units::Stamp;

/// The number of escrows that unused keys may be short of while a leader still opens their policy's escrow.
const MAX_OPEN_SHORTFALL: u64 = 2;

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
    /// The policies of an escrow that was opened at [`ShardVersion::SHARES`](crate::ShardVersion::SHARES) or later, in
    /// ascending order. An earlier opening covers every policy, with the same units for all of a policy's keys.
    pub(crate) policies: Option<Vec<PolicyId>>,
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
        self.policies.take()
    }

    /// Returns whether an open escrow covers `policy`, if that has an escrow.
    pub(super) fn covers(&self, policy: PolicyId) -> bool {
        self.policies.as_ref().is_none_or(|policies| policies.binary_search(&policy).is_ok())
    }

    /// Returns whether the receipt is that of an early grant that was never committed.
    pub(super) fn is_lost(&self, receipt: Position, at: Stamp) -> bool {
        if crate::planted!(RefundsLostGrant) {
            return false;
        }
        receipt.place >= Receipt::UNLOGGED && self.lost.iter().any(|&(after, before)| after < at && at < before)
    }

    /// Records a span of lost grants. Beyond the cap, the two oldest spans merge, so the early grants between them can
    /// no longer be refunded.
    fn record_lost(&mut self, after: Stamp, before: Stamp) {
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
        let Some(policies) = &self.policies else { return hash };
        policies.iter().fold(hash.word(policies.len() as u64), |hash, policy| hash.word(policy.0.into()))
    }
}

impl Shard {
    /// Returns the escrow if it is open.
    pub fn escrow(&self) -> Option<OpenEscrow> {
        let (term, next_sequence) = self.escrow.expected?;
        Some(OpenEscrow { term, next_sequence, horizon: self.stamp.saturating_add(caps::ESCROW_HORIZON) })
    }

    /// Returns whether a leader may open the escrow of `policy` at `stamp`. It may not if the policy has none, or from
    /// [`ShardVersion::SHARES`](crate::ShardVersion::SHARES) on while forfeits have left its unused keys short of more
    /// than two escrows, or with nothing. So they are never short of more than three.
    pub fn may_open_escrow(&self, stamp: Stamp, policy: PolicyId) -> bool {
        let Some(at) = self.installed.find(policy) else { return false };
        self.installed.policy(at).has_escrow() && !self.is_escrow_suspended(at, self.time_at(stamp))
    }

    pub(super) fn is_escrow_suspended(&self, at: usize, t: Stamp) -> bool {
        if crate::planted!(ForfeitsUnbounded) {
            return false;
        }
        if let Some((forfeited, ppm)) =
            self.installed.forfeited(at, t).zip(self.installed.policy(at).caller_escrow_ppm())
            && (forfeited.is_all_at(t) || u64::from(forfeited.ppm) > MAX_OPEN_SHORTFALL * u64::from(ppm))
        {
            return true;
        }
        let default = self.installed.default_state(at).at(t);
        if !self.has_shares() || *default == State::NEW {
            return false;
        }
        let status = default.status(&self.installed.policy(at).algorithm, t);
        let most = self.installed.policy(at).escrow_units().saturating_mul(MAX_OPEN_SHORTFALL);
        status.remaining == 0 || status.limit - status.remaining > most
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
        self.escrow.policies = self.has_shares().then_some(covered);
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
            let answer = match command.as_early_check() {
                Some((check, limits)) => self.check_granted_early(check, limits, receipt.position()),
                None => self.execute(command, receipt).1,
            };
            run.add(&mut bytes, *place, receipt.place, &answer);
            if let Some(answers) = answers {
                answers.push(CommandResult { place: *place, receipt: *receipt, answer });
            }
            receipt.place += 1;
        }
        if let Some(frame) = fresh_frame.filter(|_| !group.commands.is_empty()) {
            self.sessions.record(frame, &bytes, &self.bounds);
        }
        self.run = bytes;
    }

    /// Closes the escrow and charges it to every key of its policies at the shard's time, which was `before` ahead of
    /// this entry. States are charged lazily, so the cost does not depend on the number of keys.
    pub(super) fn forfeit(&mut self, before: Stamp) {
        let policies = self.escrow.close();
        self.escrow.record_lost(before, self.stamp);
        if crate::planted!(NoForfeit) {
            return;
        }
        if self.installed.is_out_of_generations() {
            self.sweep_all();
        }
        self.trim_plan_histories();
        if self.installed.forfeit(self.stamp, policies.as_deref()) {
            self.sweep.note(Stamp(0));
        }
    }
}
