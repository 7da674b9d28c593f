//! Like the target `apply`, at shard versions 5 and 6: with scheduled changes, syncs, erasures, floors and blocks.

use quorate_law::history::History;
use quorate_law::random::Random;

use super::{Target, apply};

pub(super) const TARGET: Target = Target { name: "apply_options", run, seeds, load: None };

fn run(bytes: &[u8]) {
    apply::replay(bytes, begin);
}

fn begin(random: Random) -> History {
    let mut history = apply::begin(random).with_operations();
    history = match history.random.up_to(3) {
        0 => history.with_plans().with_subscriptions(),
        1 => history.with_plans().with_subscriptions().with_syncs(),
        2 => history.with_plans().with_floors(),
        _ => history.with_floors().with_unblocks(),
    };
    if history.random.one_in(3) { history.with_escrow() } else { history }
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    apply::record(begin)
}
