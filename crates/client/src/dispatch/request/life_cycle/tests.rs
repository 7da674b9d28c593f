//! Tries every sequence of events against a model of what the cluster may have charged.

use super::*;
use crate::dispatch::request::terms::Skips;

/// The number of events that follow the first `Start`. Each sequence also ends with `Drop` after each of them.
const DEPTH: usize = 6;

const KINDS: [ErrorKind; 6] = [
    ErrorKind::Deadline,
    ErrorKind::Invalid,
    ErrorKind::Unsupported,
    ErrorKind::IdempotencyFull,
    ErrorKind::KeyReused,
    ErrorKind::Superseded,
];

/// The step that the code around the life cycle is in.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Idle,
    Sent(Path),
    Answered(Ending),
    Failed {
        may_have_charged: bool,
    },
    Served,
    /// The call was not served, and does not start again.
    Ended,
}

#[derive(Clone, Debug)]
struct Model {
    life: LifeCycle,
    terms: Terms,
    step: Step,
    /// Whether an attempt without an answer may have been executed, or may still arrive.
    has_lost_attempt: bool,
    lacks_rollback: bool,
    history: Vec<String>,
}

impl Model {
    fn events(&self) -> Vec<Event> {
        let denial = |is_replayed, may_lack_rollback| Event::Denial { is_replayed, may_lack_rollback };
        let grant = |is_refunded_in_full| Event::Grant { is_refunded_in_full };
        let failure = |kind, may_have_charged| Event::Failure(Error::new(kind, "failed").charged(may_have_charged));
        let failures = KINDS.into_iter().flat_map(|kind| [failure(kind, false), failure(kind, true)]);
        match self.step {
            Step::Idle => vec![Event::Start(self.terms)],
            Step::Sent(Path::Precheck) => vec![Event::Skipped, denial(false, false)],
            Step::Sent(Path::Frame) => failures.chain([Event::Skipped, grant(false), denial(false, false)]).collect(),
            Step::Sent(Path::Unary) => {
                let denials = [denial(false, false), denial(false, true), denial(true, false), denial(true, true)];
                failures.chain([grant(false), grant(true)]).chain(denials).collect()
            }
            Step::Answered(ending) => vec![Event::Finish(ending)],
            // A fallback may decide instead.
            Step::Failed { may_have_charged } => {
                [Ending::Served, Ending::Denied, Ending::Failed { may_have_charged }].map(Event::Finish).into()
            }
            Step::Served | Step::Ended => Vec::new(),
        }
    }

    fn may_be_charged(&self) -> bool {
        self.has_lost_attempt || self.lacks_rollback || matches!(self.step, Step::Sent(Path::Frame | Path::Unary))
    }

    fn apply(&mut self, event: Event, copy: Event) {
        self.history.push(format!("{event:?}"));
        let stored_denial = self.life.stores_denial();
        let action = self.life.on(copy);
        match &event {
            Event::Failure(error) if error.may_have_charged() => self.has_lost_attempt = true,
            Event::Grant { .. } | Event::Denial { .. } => {
                assert!(stored_denial || !self.has_lost_attempt, "the lost attempt may be charged later: {self:?}");
                self.has_lost_attempt = false;
                self.lacks_rollback = matches!(event, Event::Denial { may_lack_rollback: true, .. });
            }
            _ => {}
        }
        self.step = match (action, event) {
            (Action::Send(path), _) => Step::Sent(path),
            (Action::MoveOn, event) => {
                let is_spent = match event {
                    Event::Grant { is_refunded_in_full } => is_refunded_in_full,
                    Event::Denial { is_replayed, .. } => {
                        is_replayed && !(self.lacks_rollback && self.terms.is_numbered())
                    }
                    Event::Failure(error) => error.kind() == ErrorKind::Superseded,
                    _ => false,
                };
                assert!(is_spent, "the ID may still have a charge: {self:?}");
                (self.has_lost_attempt, self.lacks_rollback) = (false, false);
                Step::Idle
            }
            (Action::Return, Event::Grant { .. }) => Step::Answered(Ending::Served),
            (Action::Return, Event::Denial { .. }) => Step::Answered(Ending::Denied),
            (Action::Fail(error), _) => {
                // These come only after the cluster has read the ID's record.
                let is_conclusive = !matches!(error.kind(), ErrorKind::Deadline | ErrorKind::Invalid);
                self.has_lost_attempt &= error.may_have_charged() || !is_conclusive;
                assert!(error.may_have_charged() || !self.has_lost_attempt, "the error hides a charge: {self:?}");
                Step::Failed { may_have_charged: error.may_have_charged() }
            }
            (Action::Nothing, Event::Finish(Ending::Served)) => Step::Served,
            (Action::Nothing, Event::Finish(_)) => {
                let must_give_up = self.terms.gives_up_late_grants() && self.may_be_charged();
                assert!(!must_give_up, "a request that was not served may be billed: {self:?}");
                // A generated name differs each time, so such a call ends with an error that may have charged.
                let is_last = self.terms == Terms::Provisional && self.step == Step::Failed { may_have_charged: true };
                if is_last { Step::Ended } else { Step::Idle }
            }
            (Action::GiveUp, Event::Finish(Ending::Denied | Ending::Failed { .. })) => {
                assert!(self.terms.gives_up_late_grants(), "{self:?}");
                (self.has_lost_attempt, self.lacks_rollback) = (false, false);
                Step::Idle
            }
            (action, _) => panic!("unexpected {action:?}: {self:?}"),
        };
    }

    fn assert_drop_is_safe(&self) {
        let is_given_up = matches!(self.life.clone().on(Event::Drop), Action::GiveUp);
        let is_served = matches!(self.step, Step::Served | Step::Answered(Ending::Served));
        match (self.terms.gives_up_late_grants(), self.terms.gives_up_rollback()) {
            (false, false) => assert!(!is_given_up, "the repeat has lost its charge: {self:?}"),
            (false, true) => assert_eq!(is_given_up, self.lacks_rollback, "{self:?}"),
            (true, _) if is_served => assert!(!is_given_up, "a served request is free: {self:?}"),
            (true, _) => assert!(is_given_up || !self.may_be_charged(), "a charge is left: {self:?}"),
        }
    }

    /// Returns the number of sequences that continue this one by up to `depth` events.
    fn explore(&self, depth: usize) -> usize {
        self.assert_drop_is_safe();
        let mut sequences = 1;
        if depth == 0 {
            return sequences;
        }
        // An error cannot be cloned.
        for (event, copy) in self.events().into_iter().zip(self.events()) {
            let mut next = self.clone();
            next.apply(event, copy);
            sequences += next.explore(depth - 1);
        }
        sequences
    }
}

fn all_terms() -> Vec<Terms> {
    let mut all = vec![Terms::Unnamed, Terms::Pinned, Terms::Provisional, Terms::Forwarded, Terms::Delegated];
    for (refunds, denials) in [(false, false), (false, true), (true, false), (true, true)] {
        let skips = Skips { refunds, denials };
        all.push(Terms::Keyed(skips));
        all.extend([false, true].map(|refunds_late| Terms::Held { skips, refunds_late }));
    }
    all
}

#[test]
fn each_possible_charge_ends_as_served_or_given_up() {
    for terms in all_terms() {
        for is_retry in [false, true] {
            let life = LifeCycle::new(is_retry);
            let model = Model {
                life,
                terms,
                step: Step::Idle,
                has_lost_attempt: false,
                lacks_rollback: false,
                history: vec![],
            };
            assert!(model.explore(1 + DEPTH) > 100, "{model:?}");
        }
    }
}
