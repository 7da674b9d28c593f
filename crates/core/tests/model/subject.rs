//! The system under test in a differential history: a real shard, driven only through log entries.

use quorate_core::{
    Amendment, Answer, Arc, Charge, Check, Command, Cost, Decision, Fingerprint, Index, Limit, Mode, Policy, PolicySet,
    PolicyVersion, Position, Shard, ShardId, Span, Stamp, Term,
};

/// One limit of a check: the policy index, the key index and the cost.
pub type Named = (usize, usize, Cost);

/// A charge to refund or settle.
#[derive(Clone, Copy, Debug)]
pub struct Undo {
    pub policy: usize,
    pub key: usize,
    pub receipt: Position,
    pub at: Stamp,
    pub cost: Cost,
    pub mark: Option<i128>,
    /// Whether the reference model considers the charge void, because of a reset or a change of algorithm, window or
    /// rate.
    pub gone: bool,
}

pub struct Whole {
    shard: Shard,
    index: u64,
    version: u64,
    keys: usize,
}

fn print(policy: usize, key: usize) -> Fingerprint {
    let mix = |n: u64| (n + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    Fingerprint { table: mix((policy * 100 + key) as u64), ring: mix(key as u64) }
}

impl Whole {
    /// Creates a shard with `policies` installed. The history uses `keys` keys per policy.
    pub fn new(policies: &[Policy], keys: usize) -> Self {
        let mut whole = Whole { shard: Shard::new(ShardId(1), Arc::WHOLE), index: 0, version: 0, keys };
        whole.install(policies, Stamp(0));
        whole
    }

    fn apply(&mut self, stamp: Stamp, command: &Command) -> (Position, Answer) {
        self.index += 1;
        let place = self.shard.apply_one(Term(1), Index(self.index), stamp, command);
        (place.receipt.position(), place.answer)
    }

    /// Installs `policies` at `t`, as an amendment if that is smaller than the full set.
    pub fn install(&mut self, policies: &[Policy], t: Stamp) {
        self.version += 1;
        let set = PolicySet { version: PolicyVersion(self.version), policies: policies.to_vec() };
        let amendment = Amendment::between(self.shard.policies(), &set);
        let command = amendment.map_or_else(|| Command::Install(set), Command::Amend);
        assert_eq!(self.apply(t, &command).1, Answer::Done);
    }

    /// Replaces the shard with one restored from its snapshot.
    fn restart(&mut self) {
        let mut bytes = Vec::new();
        self.shard.capture().write(&mut bytes).unwrap();
        let restored = Shard::restore(&mut bytes.as_slice()).unwrap();
        assert_eq!(restored.digest(), self.shard.digest());
        self.shard = restored;
    }

    /// Builds a check. If `split` is set, each limit appears twice with half of its cost, which the shard must merge.
    fn named(&self, policies: &[Policy], limits: &[Named], apart: bool) -> Check {
        let mut check = Check::default();
        for (policy, key, cost) in limits {
            let half = Cost::new(cost.get() / 2).unwrap();
            let rest = cost.saturating_sub(half);
            let parts = if apart { vec![half, rest] } else { vec![*cost] };
            for cost in parts {
                check.limits.push(Limit { policy: policies[*policy].id, key: print(*policy, *key), cost });
            }
        }
        check
    }

    /// Applies a check at logical time `t`, or a reservation if `ttl` is given. `stamp` is the clock reading, which may
    /// be earlier than `t`.
    pub fn check(
        &mut self,
        policies: &[Policy],
        stamp: Stamp,
        t: Stamp,
        limits: &[Named],
        peek: bool,
        max_delay: Option<Span>,
        ttl: Option<Span>,
    ) -> (Position, Decision) {
        // Use the earlier stamp only if the shard has already reached `t`; otherwise the shard would decide at the
        // wrong time.
        let stamp = if self.shard.stamp() < t { t } else { stamp };
        let check = Check { peek, max_delay, ..self.named(policies, limits, self.index.is_multiple_of(3)) };
        let command = match ttl {
            None => Command::Check(check),
            Some(ttl) => Command::Reserve { check, ttl },
        };
        let (position, answer) = self.apply(stamp, &command);
        (position, Decision { version: PolicyVersion(0), ..decision(answer) })
    }

    /// Evaluates a check at `t` without changing anything. `t` must not be before the shard's time.
    pub fn look(&self, policies: &[Policy], t: Stamp, limits: &[Named], max_delay: Option<Span>) -> Decision {
        let check = Check { peek: true, max_delay, ..self.named(policies, limits, false) };
        Decision { version: PolicyVersion(0), ..decision(self.shard.evaluate(t, &check)) }
    }

    /// Refunds a charge. Returns whether the shard reported a change.
    pub fn refund(&mut self, policies: &[Policy], t: Stamp, undo: &Undo) -> bool {
        let charges = [charge(policies, undo)].into_iter().collect();
        let (_, answer) = self.apply(t, &Command::Refund { receipt: undo.receipt, at: undo.at, charges });
        assert!(!undo.gone || answer == Answer::Undone(0), "refunding a void charge must change nothing");
        answer == Answer::Undone(1)
    }

    /// Settles a reservation with the `actual` cost.
    pub fn settle(&mut self, policies: &[Policy], t: Stamp, undo: &Undo, ttl: Span, actual: Cost) {
        let (charges, actual) = ([charge(policies, undo)].into_iter().collect(), [actual].into_iter().collect());
        let (_, answer) = self.apply(t, &Command::Settle { receipt: undo.receipt, at: undo.at, ttl, charges, actual });
        assert!(matches!(answer, Answer::Undone(_)), "{answer:?}");
    }

    /// Resets one key.
    pub fn reset(&mut self, policies: &[Policy], t: Stamp, policy: usize, key: usize) {
        let (policy, key) = (policies[policy].id, print(policy, key));
        assert_eq!(self.apply(t, &Command::Reset { policy, key }).1, Answer::Done);
    }

    /// Asserts that the shard agrees with the reference model on whether the key has fully recovered. If `sweep` is
    /// set, applies a tick. Periodically restores the shard from a snapshot.
    pub fn is_new(&mut self, policies: &[Policy], t: Stamp, policy: usize, key: usize, is_new: bool, sweep: bool) {
        assert!(self.shard.keys() <= (policies.len() * self.keys) as u64);
        if policies[policy].mode != Mode::Disabled {
            let looked = self.look(policies, t, &[(policy, key, Cost::ZERO)], None);
            assert_eq!(
                looked.limits[0].reset_after == Span(0),
                is_new,
                "recovery of policy {policy}, key {key} at {t:?} differs from the model; shard time {:?}, {:?}",
                self.shard.stamp(),
                self.shard.usage()
            );
        }
        if sweep {
            self.apply(t, &Command::Tick);
        }
        if self.index.is_multiple_of(50) {
            self.restart();
        }
    }
}

fn charge(policies: &[Policy], undo: &Undo) -> Charge {
    Charge { policy: policies[undo.policy].id, key: print(undo.policy, undo.key), cost: undo.cost, mark: undo.mark }
}

fn decision(answer: Answer) -> Decision {
    match answer {
        Answer::Decision(decision) => decision,
        other => panic!("expected a decision, got {other:?}"),
    }
}
