//! Searches every interleaving of billing events and of the three steps of their handlers.
//!
//! At any point, the billing system may go to any of four states, and a handler may start. A handler ignores its event's content,
//! so that covers every order and repetition of deliveries. The search ends because it tells readings of a revision apart only by
//! whether the shard accepts them.

use std::collections::BTreeSet;
use std::rc::Rc;

use quorate_core::*;
use quorate_law::log_generator::snapshot;
use quorate_law::subject::{key_text, revision_command, sync_command};

use crate::fixture::MINUTE;
use crate::plans::with_policies;
use crate::sync::{anchor, on};

const FILE: &str = "policy = [{ name = 'p', algorithm = 'fixed_window', limit = 10, calendar = 'day' }]
    plan = [{ name = 'free', limits.p = {} }, { name = 'pro', limits.p.limit = 100 }]";
/// The instant of the billing system's next changes. Earlier readings are still valid then.
const DUE: Stamp = Stamp(30 * MINUTE);
const STATES: usize = 4;

fn billing_state(number: usize) -> PlanSync {
    match number {
        0 => PlanSync::new(None),
        1 => on("pro").with_anchor(anchor(1)),
        2 => on("pro").with_anchor(anchor(1)).with_next(NextPlan::new(None, DUE)),
        _ => on("free").with_anchor(anchor(2)).with_next(NextPlan::new(Some("pro"), DUE).with_anchor(anchor(3))),
    }
}

fn expected(number: usize, now: Stamp) -> Subscription {
    let assignment =
        |plan: Option<String>, anchor: Option<Anchor>| Some(Assignment::new(key_text(0), &*plan?).with_anchor(anchor));
    let state = billing_state(number);
    let mut subscription = Subscription::new(key_text(0), assignment(state.plan, state.anchor));
    match state.next.map(|next| assignment(next.plan, next.anchor)) {
        Some(next) if now >= DUE => subscription.assignment = next,
        Some(next) => subscription.scheduled = Some(ScheduledChange::new(DUE, next)),
        None => {}
    }
    subscription
}

#[derive(Clone, Copy)]
struct Handler {
    revision: Option<Revision>,
    is_stale: bool,
    /// The state that it has read from the billing system.
    read: Option<usize>,
}

#[derive(Clone)]
struct World {
    /// The shard's snapshot, and the key's subscription in it.
    shard: Rc<(Vec<u8>, Subscription)>,
    index: u64,
    now: Stamp,
    billing: usize,
    /// Whether a handler must still start, for an event or after a refusal.
    needs_handler: bool,
    handlers: Vec<Handler>,
}

impl World {
    fn apply(&mut self, command: &ShardCommand) -> Answer {
        let mut shard = Shard::restore(&mut self.shard.0.as_slice()).unwrap();
        self.index += 1;
        let answer = shard.apply_command(Term(1), Index(self.index), self.now, command).answer;
        for handler in &mut self.handlers {
            let probe = sync_command(0, PlanSync::new(None).with_revision(handler.revision));
            handler.is_stale = shard.billing().preview(self.now, &probe).0.is_err();
        }
        self.shard = Rc::new((snapshot(&shard), shard.billing().subscription(self.now, &revision_command(0))));
        answer
    }

    fn start_handler(mut self, has_revisions: bool) -> World {
        let revision = has_revisions.then(|| self.apply(&revision_command(0).into()).revision().unwrap());
        self.handlers.push(Handler { revision, is_stale: false, read: None });
        World { needs_handler: false, ..self }
    }

    fn step_handler(mut self, place: usize) -> World {
        let handler = self.handlers.remove(place);
        match handler.read {
            None => self.handlers.push(Handler { read: Some(self.billing), ..handler }),
            Some(_) if handler.is_stale => self.needs_handler = true,
            Some(read) => {
                let answer = self.apply(&sync_command(0, billing_state(read).with_revision(handler.revision)).into());
                assert!(matches!(answer, Answer::Undone(_)), "{answer:?}");
            }
        }
        self
    }
}

/// Returns the numbers of right and of wrong outcomes, with up to `max_handlers` at once, and time running `until` then.
fn outcomes(max_handlers: usize, until: Stamp, has_revisions: bool) -> [usize; 2] {
    let fixture = with_policies(FILE);
    let known = Vec::from_iter((0..STATES).flat_map(|number| [Stamp(0), DUE].map(|now| expected(number, now))));
    let shard = Rc::new((snapshot(&fixture.shard), known[0].clone()));
    let mut open = vec![World {
        shard,
        index: fixture.index,
        now: Stamp(0),
        billing: 0,
        needs_handler: false,
        handlers: Vec::new(),
    }];
    let mut seen = BTreeSet::new();
    let mut counts = [0; 2];
    while let Some(mut world) = open.pop() {
        world.handlers.sort_by_key(|it| (it.is_stale, it.read));
        let handlers = Vec::from_iter(world.handlers.iter().map(|it| (it.is_stale, it.read)));
        let stored = known.iter().position(|it| *it == world.shard.1).expect("a sync stores a whole state");
        if !seen.insert((stored, world.now, world.billing, world.needs_handler, handlers.clone())) {
            continue;
        }
        if handlers.is_empty() && !world.needs_handler {
            counts[usize::from(world.shard.1 != expected(world.billing, world.now))] += 1;
        }
        open.extend((0..STATES).map(|billing| World { billing, needs_handler: true, ..world.clone() }));
        let distinct = (0..handlers.len()).filter(|place| !handlers[..*place].contains(&handlers[*place]));
        open.extend(distinct.map(|place| world.clone().step_handler(place)));
        if handlers.len() < max_handlers {
            open.push(world.clone().start_handler(has_revisions));
        }
        if world.now < until {
            world.now = until;
            world.apply(&ShardCommand::Tick);
            open.push(world);
        }
    }
    counts
}

#[test]
fn overlapping_handlers_end_on_the_state_of_the_billing_system() {
    assert_eq!(outcomes(4, Stamp(0), true), [STATES, 0]);
}

#[test]
fn next_change_may_take_effect_between_any_two_steps() {
    assert_eq!(outcomes(2, DUE, true), [2 * STATES, 0]);
}

#[test]
fn two_handlers_without_revisions_can_end_on_every_wrong_state() {
    assert_eq!(outcomes(2, Stamp(0), false), [STATES, STATES * (STATES - 1)]);
}
