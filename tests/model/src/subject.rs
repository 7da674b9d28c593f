//! The system under test in a differential history: a real shard, driven only through log entries.

#![allow(clippy::unwrap_used, reason = "test support code fails by panicking")]

use quorate_core::{
    Answer, Assign, Assignment, Charge, Check, CheckKind, CommandList, Cost, Decision, Erase, Fingerprint, Floor,
    HashRange, Index, KeyStatus, Limit, LimitOptions, Micros, PlanChange, PlanSync, PolicyChange, PolicyDef,
    PolicyDefs, PolicyId, PolicyVersion, Position, RingSecret, Shard, ShardCommand, ShardEntry, ShardId, ShardVersion,
    Stamp, TableSecret, Term,
};

const RING: RingSecret = RingSecret([1; 16]);
const TABLE: TableSecret = TableSecret([2; 16]);

/// One limit of a check: the policy index, the key index, the cost, and the limit that the caller brings.
pub type LimitSpec = (usize, usize, Cost, Option<u64>);

/// A charge to refund or settle.
#[derive(Clone, Copy, Debug)]
pub struct Undo {
    /// The index of the charged policy.
    pub policy: usize,
    /// The index of the charged key.
    pub key: usize,
    /// The log position from the charge's receipt.
    pub receipt: Position,
    /// The time of the charge.
    pub at: Stamp,
    /// The number of units charged.
    pub cost: Cost,
    /// The refund mark of a leaky bucket charge.
    pub mark: Option<i128>,
    /// Whether the reference model considers the charge void, because of a reset or a change of algorithm, window or
    /// rate.
    pub is_void: bool,
}

/// The options of one limit that need shard version 5.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Extras {
    /// The part of the limit to leave.
    pub floor: Floor,
    /// Whether a reservation charges the limit as a check does.
    pub is_fixed: bool,
}

/// A shard under test, with counters for its log index and policy version.
pub struct Subject {
    shard: Shard,
    index: u64,
    version: u64,
    keys: usize,
}

/// Returns the fingerprint of a key, given the indexes of its policy and of the key.
pub fn fingerprint(policy: usize, key: usize) -> Fingerprint {
    Fingerprint::new(&RING, &TABLE, PolicyId(policy as u32 + 1), key_text(key).as_bytes())
}

/// Returns the text of the key with this index.
pub fn key_text(key: usize) -> String {
    format!("key {key}")
}

/// Returns the window that a check brings together with its `limit`, if `policy` takes one.
pub fn callers_window(policy: &PolicyDef, limit: Option<u64>) -> Option<Micros> {
    let (longest, limit) = policy.algorithm.window().zip(limit).filter(|_| policy.caller_window)?;
    Some(Micros((longest.0 / (1 + limit % 3) as i64).max(quorate_core::caps::SPAN_MIN_US)))
}

/// Returns the command that gives the key with the index `key` this assignment, or none.
pub fn assign(key: usize, assignment: Option<Assignment>, top_up: bool) -> ShardCommand {
    let change = match assignment {
        Some(assignment) => Assign::set(&RING, &TABLE, assignment),
        None => Assign::remove(&RING, &TABLE, key_text(key)),
    };
    change.with_top_up(top_up).into()
}

/// Returns the command for `change`.
pub fn plan_command(change: PlanChange) -> Assign {
    Assign::new(&RING, &TABLE, change)
}

/// Returns the command that syncs the key with this index.
pub fn sync_command(key: usize, sync: PlanSync) -> Assign {
    Assign::sync(&RING, &TABLE, &key_text(key), sync)
}

/// Returns the command that reads the revision of the key with this index.
pub fn revision_command(key: usize) -> Assign {
    Assign::read_revision(&RING, &TABLE, &key_text(key))
}

/// Returns the command that erases the key with this index.
pub fn erase_command(key: usize) -> Erase {
    Erase::new(&RING, &TABLE, &key_text(key))
}

impl Subject {
    /// Creates a shard with `policies` installed. The history uses `keys` keys per policy.
    pub fn new(policies: &[PolicyDef], keys: usize) -> Self {
        let mut subject = Subject { shard: Shard::new(ShardId(1), HashRange::WHOLE), index: 0, version: 0, keys };
        subject.install(policies, Stamp(0));
        subject
    }

    fn apply(&mut self, stamp: Stamp, command: &ShardCommand) -> (Position, Answer) {
        self.index += 1;
        let place = self.shard.apply_command(Term(1), Index(self.index), stamp, command);
        (place.receipt.position(), place.answer)
    }

    fn apply_log_entry(&mut self, entry: &ShardEntry) -> Vec<Answer> {
        self.index += 1;
        let applied = self.shard.apply_log_entry(Term(1), Index(self.index), entry, true).unwrap();
        applied.groups.into_iter().flatten().map(|result| result.answer).collect()
    }

    /// Applies `command` at `stamp`, in an entry that has been encoded and decoded.
    pub fn operate(&mut self, stamp: Stamp, command: ShardCommand) -> (Position, Answer) {
        let entry = ShardEntry::batch(self.shard.version(), stamp, [CommandList::of([command])]);
        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        let answer = self.apply_log_entry(&ShardEntry::decode(&bytes).unwrap()).remove(0);
        (Position { index: Index(self.index), place: 0 }, answer)
    }

    /// Returns the status of a key at `t`, whatever its mode.
    pub fn status(&self, policies: &[PolicyDef], t: Stamp, policy: usize, key: usize) -> KeyStatus {
        self.shard.inspect().key_status(t, policies[policy].id, fingerprint(policy, key)).unwrap()
    }

    /// Raises the shard to `version`, unless it is already there.
    pub fn upgrade(&mut self, version: ShardVersion) {
        self.apply_log_entry(&ShardEntry::Upgrade(version));
    }

    /// Opens the escrow of `policies`, or of all, at `stamp`.
    pub fn open_escrow(&mut self, stamp: Stamp, policies: Option<Vec<PolicyId>>) {
        let entry =
            policies.map_or(ShardEntry::OpenEscrow { stamp }, |policies| ShardEntry::OpenEscrowFor { stamp, policies });
        assert_eq!(self.apply_log_entry(&entry), [Answer::Done]);
    }

    /// Returns whether the shard lets a leader open the escrow of `policy` at `stamp`.
    pub fn may_open_escrow(&self, stamp: Stamp, policy: PolicyId) -> bool {
        self.shard.may_open_escrow(stamp, policy)
    }

    /// Forfeits the open escrow at `stamp`.
    pub fn forfeit(&mut self, stamp: Stamp) {
        assert_eq!(self.apply_log_entry(&ShardEntry::Forfeit { stamp }), [Answer::Done]);
    }

    /// Installs `policies` at `t`, as an amendment if that is smaller than the full set. Only an upgraded shard
    /// can have policies with options.
    pub fn install(&mut self, policies: &[PolicyDef], t: Stamp) {
        self.version += 1;
        let set = PolicyDefs::new(PolicyVersion(self.version), policies.to_vec());
        let change = PolicyChange::new(self.shard.policy_defs(), &set);
        if self.shard.version() >= ShardVersion::V3 {
            assert_eq!(self.apply_log_entry(&ShardEntry::Policies { stamp: t, change }), [Answer::Done]);
        } else {
            assert_eq!(self.apply(t, &ShardCommand::ChangePolicies(change)).1, Answer::Done);
        }
        assert_eq!(*self.shard.policy_defs(), set);
    }

    /// Returns the shard, for read-only views.
    pub fn shard(&self) -> &Shard {
        &self.shard
    }

    /// Splits the shard at `stamp`, and continues with the half that has all keys: the child if `moves_keys`.
    pub fn split(&mut self, stamp: Stamp, moves_keys: bool) {
        let range = self.shard.arc();
        let at = if moves_keys { range.start + 1 } else { range.end_inclusive };
        self.apply_log_entry(&ShardEntry::Split { stamp, child: ShardId(self.index as u32 + 1), at });
        let child = self.shard.take_child().unwrap();
        if moves_keys {
            self.shard = child;
        }
    }

    /// Replaces the shard with one restored from its snapshot.
    pub fn restart(&mut self) {
        let mut bytes = Vec::new();
        self.shard.capture().write(&mut bytes).unwrap();
        let restored = Shard::restore(&mut bytes.as_slice()).unwrap();
        assert_eq!(restored.digest(), self.shard.digest());
        self.shard = restored;
    }

    /// Builds a check. If `split` is set, each limit appears twice with half of its cost, which the shard must merge.
    fn build_check(&self, policies: &[PolicyDef], limits: &[LimitSpec], split: bool) -> Check {
        let mut check = Check::default();
        for (policy, key, cost, _) in limits {
            let half = Cost::new(cost.get() / 2).unwrap();
            let rest = cost.saturating_sub(half);
            let parts = if split { vec![half, rest] } else { vec![*cost] };
            for cost in parts {
                check.limits.push(Limit { policy: policies[*policy].id, key: fingerprint(*policy, *key), cost });
            }
        }
        check
    }

    /// Applies a check at logical time `t`, or a reservation if `ttl` is given. `stamp` is the clock reading, which may
    /// be earlier than `t`.
    #[allow(clippy::too_many_arguments, reason = "the arguments are the parameters of a check and its timing")]
    pub fn check(
        &mut self,
        policies: &[PolicyDef],
        stamp: Stamp,
        t: Stamp,
        (limits, extras): (&[LimitSpec], &[Extras]),
        peek: bool,
        max_delay: Option<Micros>,
        ttl: Option<Micros>,
    ) -> (Position, Decision) {
        // Use the earlier stamp only if the shard has already reached `t`; otherwise the shard would decide at the
        // wrong time.
        let stamp = if self.shard.stamp() < t { t } else { stamp };
        let split = self.index.is_multiple_of(3);
        let check = Check { peek, max_delay, ..self.build_check(policies, limits, split) };
        let (position, answer) = match ttl {
            _ if limits.iter().any(|limit| limit.3.is_some()) || extras.iter().any(|it| *it != Extras::default()) => {
                let options = |(limit, &Extras { floor, is_fixed }): (&LimitSpec, &Extras)| {
                    let window = callers_window(&policies[limit.0], limit.3);
                    let whole = LimitOptions { limit: limit.3, window, floor, is_fixed };
                    // Of the floors of both halves, the larger must count.
                    let half = LimitOptions { floor: Floor::from_parts(floor.parts().0 / 2, 0), ..whole };
                    if split { vec![whole, half] } else { vec![whole] }
                };
                let options: Vec<_> = limits.iter().zip(extras).flat_map(options).collect();
                let kind = ttl.map_or(CheckKind::Check, CheckKind::Reserve);
                self.operate(stamp, ShardCommand::from_check(check, kind, &options))
            }
            None => self.apply(stamp, &ShardCommand::Check(check)),
            Some(ttl) => self.apply(stamp, &ShardCommand::reserve(check, ttl)),
        };
        (position, Decision { version: PolicyVersion(0), ..decision(answer) })
    }

    /// Evaluates a check at `t` without changing anything, and without callers' limits. `t` must not be before the shard's time.
    pub fn peek_at(
        &self,
        policies: &[PolicyDef],
        t: Stamp,
        limits: &[LimitSpec],
        max_delay: Option<Micros>,
    ) -> Decision {
        let check = Check { peek: true, max_delay, ..self.build_check(policies, limits, false) };
        Decision { version: PolicyVersion(0), ..decision(self.shard.evaluate(t, &check)) }
    }

    /// Refunds a charge. Returns whether the shard reported a change.
    pub fn refund(&mut self, policies: &[PolicyDef], t: Stamp, undo: &Undo) -> bool {
        let charges = [charge(policies, undo)].into_iter().collect();
        let (_, answer) = self.apply(t, &ShardCommand::Refund { receipt: undo.receipt, at: undo.at, charges });
        assert!(!undo.is_void || answer == Answer::Undone(0), "refunding a void charge must change nothing");
        answer == Answer::Undone(1)
    }

    /// Renews a permit. Returns whether the shard reported that it did.
    pub fn renew(&mut self, policies: &[PolicyDef], t: Stamp, undo: &Undo) -> bool {
        let renew = ShardCommand::Renew { receipt: undo.receipt, charges: vec![charge(policies, undo)] };
        match self.operate(t, renew).1 {
            Answer::Undone(renewed @ 0..=1) => renewed == 1,
            other => panic!("expected the number of renewed permits, got {other:?}"),
        }
    }

    /// Settles a reservation with the `actual` cost. Returns whether the shard reported a change.
    pub fn settle(&mut self, policies: &[PolicyDef], t: Stamp, undo: &Undo, ttl: Micros, actual: Cost) -> bool {
        let (charges, actual) = ([charge(policies, undo)].into_iter().collect(), [actual].into_iter().collect());
        let (_, answer) =
            self.apply(t, &ShardCommand::Settle { receipt: undo.receipt, at: undo.at, ttl, charges, actual });
        assert!(matches!(answer, Answer::Undone(_)), "{answer:?}");
        answer == Answer::Undone(1)
    }

    pub(crate) fn installed(&self, id: PolicyId) -> &PolicyDef {
        self.shard.policy_defs().get(id).expect("a history deletes no policy")
    }

    /// Resets one key.
    pub fn reset(&mut self, policies: &[PolicyDef], t: Stamp, policy: usize, key: usize) {
        let (policy, key) = (policies[policy].id, fingerprint(policy, key));
        assert_eq!(self.apply(t, &ShardCommand::Reset { policy, key }).1, Answer::Done);
    }

    /// Asserts that the shard agrees with the reference model on whether the key has fully recovered. If `sweep` is
    /// set, applies a tick. Periodically restores the shard from a snapshot.
    pub fn assert_recovery(
        &mut self,
        policies: &[PolicyDef],
        t: Stamp,
        policy: usize,
        key: usize,
        is_recovered: bool,
        sweep: bool,
    ) {
        assert_eq!(self.shard.verify(), Ok(()));
        assert!(self.shard.keys() <= (policies.len() * self.keys) as u64);
        // A disabled policy and an unlimited key report nothing.
        if let Some(peeked) = self.peek_at(policies, t, &[(policy, key, Cost::ZERO, None)], None).limits.first() {
            assert_eq!(
                peeked.reset_after == Micros(0),
                is_recovered,
                "recovery of policy {policy}, key {key} at {t:?} differs from the model; shard time {:?}, {:?}",
                self.shard.stamp(),
                self.shard.usage()
            );
        }
        if sweep {
            self.apply(t, &ShardCommand::Tick);
        }
        if self.index.is_multiple_of(50) {
            self.restart();
        }
    }
}

fn charge(policies: &[PolicyDef], undo: &Undo) -> Charge {
    Charge {
        policy: policies[undo.policy].id,
        key: fingerprint(undo.policy, undo.key),
        cost: undo.cost,
        mark: undo.mark,
    }
}

fn decision(answer: Answer) -> Decision {
    match answer {
        Answer::Decision(decision) => decision,
        other => panic!("expected a decision, got {other:?}"),
    }
}
