//! Fuzzes a shard against the reference model. The input bytes choose a history of checks, refunds, reservations,
//! settlements, resets and policy changes, and all observable results are compared after each event.

use super::Target;
use quorate_law::history::{History, Tally};
use quorate_law::random::{KINDS, Random};

pub(super) const TARGET: Target = Target { name: "apply", run, seeds, load: None };

/// Maximum number of events in one history, regardless of the input's length.
const EVENTS: usize = 250;

fn run(bytes: &[u8]) {
    replay(bytes, begin);
}

/// Runs the history that `bytes` choose.
pub(super) fn replay(bytes: &[u8], begin: fn(Random) -> History) {
    let mut history = begin(Random::Bytes { bytes: bytes.to_vec(), at: 0 });
    let mut tally = Tally::default();
    for _ in 0..EVENTS {
        if matches!(&history.random, Random::Bytes { bytes, at } if *at >= bytes.len()) {
            return;
        }
        history.step(&mut tally);
    }
}

pub(super) fn begin(mut random: Random) -> History {
    let kinds: Vec<_> = (0..=random.up_to(2)).map(|_| random.pick(&KINDS)).collect();
    History::new(random, &kinds, true)
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    record(begin)
}

/// Returns the choices of some random histories.
pub(super) fn record(begin: fn(Random) -> History) -> Vec<(&'static str, Vec<u8>)> {
    let names = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];
    let history = |(name, seed)| {
        let mut history = begin(Random::new(seed));
        let mut tally = Tally::default();
        (0..30).for_each(|_| history.step(&mut tally));
        match history.random {
            Random::Seed { recorded, .. } => (name, recorded),
            Random::Bytes { .. } => panic!("the generator was created from a seed"),
        }
    };
    names.into_iter().zip(1..).map(history).collect()
}
