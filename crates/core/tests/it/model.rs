//! Compares the algorithms with the reference model over random histories. All results must match exactly.
//!
//! A short run is part of every `cargo test`. For a long run, with at least 10^6 events per algorithm, use
//! `QUORATE_LONG=1 cargo test -p quorate-core --test it model::`. A failure prints its seed and the command to
//! reproduce it. `QUORATE_FIRST_SEED` selects other histories.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the tests print their event counts and the command that reproduces a failure"
)]

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use quorate_core::{Period, Stamp};
use quorate_law::history::{History, Tally};
use quorate_law::random::{KINDS, Kind, Random};
use quorate_law::{Calendar, ZONES};

/// The length of one history: long enough to reach the limit, and short enough to read after a failure.
const EVENTS_PER_HISTORY: u64 = 250;
const SHORT: u64 = 20_000;
const LONG: u64 = 1_000_000;
/// A long run goes on after a failure, so that one fault does not hide the others.
const MAX_FAILURES: usize = 10;

fn run(test: &str, kinds: impl Fn(&mut Random) -> Vec<Kind>, modes: bool) -> Tally {
    run_histories(test, |seed| History::new(Random::new(seed), &kinds(&mut Random::new(!seed)), modes))
}

fn run_histories(test: &str, new_history: impl Fn(u64) -> History) -> Tally {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let only = number("QUORATE_SEED");
    let events = if number("QUORATE_LONG").is_some_and(|long| long > 0) { LONG } else { SHORT };
    let mut tally = Tally::default();
    let mut seed = only.or(number("QUORATE_FIRST_SEED")).unwrap_or(1);
    let mut failed = Vec::new();
    while tally.events < events && failed.len() < MAX_FAILURES {
        let mut history = new_history(seed);
        let steps = AssertUnwindSafe(|| (0..EVENTS_PER_HISTORY).for_each(|_| history.step(&mut tally)));
        if let Err(panic) = catch_unwind(steps) {
            eprintln!("history of seed {seed}:\n  {}", history.trace.join("\n  "));
            eprintln!("reproduce with: QUORATE_SEED={seed} cargo test -p quorate-core --test it model::{test}");
            if only.is_some() || events == SHORT {
                resume_unwind(panic);
            }
            failed.push(seed);
        }
        if only.is_some() {
            return tally;
        }
        seed += 1;
    }
    assert!(failed.is_empty(), "the shard and the model differ for the seeds {failed:?}");
    println!("{test}: {tally:?}");
    let share = 100 * tally.denied / tally.asked;
    assert!(
        (5..=95).contains(&share),
        "{share} % of checks were denied: the histories are too one-sided to be a useful test"
    );
    assert!(tally.waits > 100 && tally.never > 10 && tally.refunds_that_changed > 100, "{tally:?}");
    tally
}

#[test]
fn fixed_window() {
    run("fixed_window", |_| vec![Kind::FixedWindow], false);
}

#[test]
fn sliding_log() {
    run("sliding_log", |_| vec![Kind::SlidingLog], false);
}

#[test]
fn sliding_counter() {
    run("sliding_counter", |_| vec![Kind::SlidingCounter], false);
}

#[test]
fn token_bucket() {
    let tally = run("token_bucket", |_| vec![Kind::TokenBucket], false);
    assert!(std::env::var_os("QUORATE_SEED").is_some() || tally.debts > 50, "{tally:?}");
}

#[test]
fn leaky_bucket() {
    run("leaky_bucket", |_| vec![Kind::LeakyBucket], false);
}

#[test]
fn several_limits_in_any_mode() {
    let kinds = |random: &mut Random| (0..1 + random.up_to(3)).map(|_| random.pick(&KINDS)).collect();
    run("several_limits_in_any_mode", kinds, true);
}

#[test]
fn forfeits_under_each_algorithm() {
    for kind in [Kind::FixedWindow, Kind::SlidingLog, Kind::SlidingCounter, Kind::TokenBucket] {
        let history = |seed| History::new(Random::new(seed), &[kind], false).with_escrow();
        let tally = run_histories("forfeits_under_each_algorithm", history);
        assert!(tally.forfeits * 20 > tally.events, "{kind:?}: {tally:?}");
        let is_one_seed = std::env::var_os("QUORATE_SEED").is_some();
        assert!(is_one_seed || (tally.spared > 50 && tally.forfeits_across_upgrade > 5), "{kind:?}: {tally:?}");
    }
}

#[test]
fn forfeits_of_several_limits_in_any_mode() {
    run_histories("forfeits_of_several_limits_in_any_mode", |seed| {
        let random = &mut Random::new(!seed);
        let kinds: Vec<Kind> = (0..2 + random.up_to(2)).map(|_| random.pick(&KINDS)).collect();
        History::new(Random::new(seed), &kinds, true).with_escrow()
    });
}

/// Returns a history with options and operations. Three in seven have the newest version, and the others version 3 or 4.
fn operations(seed: u64, kinds: &[Kind], modes: bool) -> History {
    let history = History::new(Random::new(seed), kinds, modes).with_operations();
    if matches!(seed % 7, 3..=5) { history.at_newest_version() } else { history }
}

/// Runs histories with options and operations under one algorithm. Returns `None` if only one seed was run.
fn run_operations(test: &str, kind: Kind) -> Option<Tally> {
    let tally = run_histories(test, |seed| {
        let history = operations(seed, &[kind], false);
        if seed % 4 == 0 { history.with_escrow() } else { history }
    });
    let tally = std::env::var_os("QUORATE_SEED").is_none().then_some(tally)?;
    assert!(tally.overrides > 500 && tally.overrides_ended > 50, "{tally:?}");
    Some(tally)
}

#[test]
fn operations_on_fixed_windows_and_calendars() {
    let Some(tally) = run_operations("operations_on_fixed_windows_and_calendars", Kind::FixedWindow) else { return };
    assert!(tally.calendar_resets > 100 && tally.callers_limits > 500 && tally.blocks > 100, "{tally:?}");
}

#[test]
fn operations_on_sliding_logs_and_permits() {
    let Some(tally) = run_operations("operations_on_sliding_logs_and_permits", Kind::SlidingLog) else { return };
    assert!(tally.renewals > 100 && tally.adjustments > 500 && tally.blocks > 50, "{tally:?}");
}

#[test]
fn operations_on_sliding_counters() {
    let Some(tally) = run_operations("operations_on_sliding_counters", Kind::SlidingCounter) else { return };
    assert!(tally.adjustments > 500 && tally.callers_limits > 500 && tally.blocks > 100, "{tally:?}");
}

#[test]
fn operations_on_token_buckets() {
    let Some(tally) = run_operations("operations_on_token_buckets", Kind::TokenBucket) else { return };
    assert!(tally.adjustments > 500 && tally.blocks > 100, "{tally:?}");
}

#[test]
fn operations_on_leaky_buckets() {
    run_operations("operations_on_leaky_buckets", Kind::LeakyBucket);
}

#[test]
fn operations_on_several_limits_in_any_mode() {
    run_histories("operations_on_several_limits_in_any_mode", |seed| {
        let random = &mut Random::new(!seed);
        let kinds: Vec<Kind> = (0..2 + random.up_to(1)).map(|_| random.pick(&KINDS)).collect();
        let history = operations(seed, &kinds, true);
        if seed % 3 == 0 { history.with_escrow() } else { history }
    });
}

#[test]
fn plans_under_each_algorithm() {
    for kind in KINDS {
        let tally = run_histories("plans_under_each_algorithm", |seed| {
            let history = History::new(Random::new(seed), &[kind], false).with_operations().with_plans();
            if seed % 3 == 0 { history.with_escrow() } else { history }
        });
        let is_one_seed = std::env::var_os("QUORATE_SEED").is_some();
        assert!(is_one_seed || (tally.assignments > 1_000 && tally.plan_edits > 500), "{kind:?}: {tally:?}");
    }
}

#[test]
fn fixed_windows_with_what_callers_supply() {
    let tally = run_histories("fixed_windows_with_what_callers_supply", |seed| {
        let history = History::new(Random::new(!seed), &[Kind::FixedWindow], false).with_operations().with_plans();
        if seed % 3 != 0 { history.with_escrow() } else { history }
    });
    let is_one_seed = std::env::var_os("QUORATE_SEED").is_some();
    assert!(is_one_seed || (tally.callers_windows > 100 && tally.forfeited_fractions > 100), "{tally:?}");
}

#[test]
fn plans_of_several_limits_in_any_mode() {
    run_histories("plans_of_several_limits_in_any_mode", |seed| {
        let random = &mut Random::new(!seed);
        let kinds: Vec<Kind> = (0..2 + random.up_to(1)).map(|_| random.pick(&KINDS)).collect();
        let history = History::new(Random::new(seed), &kinds, true).with_operations().with_plans();
        if seed % 3 == 0 { history.with_escrow() } else { history }
    });
}

#[test]
fn scheduled_changes_of_several_limits() {
    let tally = run_histories("scheduled_changes_of_several_limits", |seed| {
        let kinds = [Kind::FixedWindow, Random::new(!seed).pick(&KINDS)];
        let history = History::new(Random::new(seed), &kinds, true).with_operations().with_plans().with_subscriptions();
        if seed % 2 == 0 { history.with_escrow() } else { history }
    });
    let is_one_seed = std::env::var_os("QUORATE_SEED").is_some();
    assert!(is_one_seed || (tally.scheduled_changes > 300 && tally.periods_ended > 30), "{tally:?}");
}

#[test]
fn syncs_and_erasures_of_several_limits() {
    let tally = run_histories("syncs_and_erasures_of_several_limits", |seed| {
        let kinds = [Kind::FixedWindow, Random::new(!seed).pick(&KINDS)];
        let history = History::new(Random::new(seed), &kinds, true)
            .with_operations()
            .with_plans()
            .with_subscriptions()
            .with_syncs();
        if seed % 3 == 0 { history.with_escrow() } else { history }
    });
    let counts =
        [tally.syncs, tally.stale_syncs, tally.erasures, tally.periods_ended, tally.own_periods, tally.suspensions];
    assert!(std::env::var_os("QUORATE_SEED").is_some() || counts.iter().all(|count| *count > 30), "{tally:?}");
}

#[test]
fn floors_fixed_parts_and_blocks() {
    let tally = run_histories("floors_fixed_parts_and_blocks", |seed| {
        let random = &mut Random::new(!seed);
        let kinds = [random.pick(&[Kind::SlidingLog, Kind::TokenBucket, Kind::FixedWindow]), random.pick(&KINDS)];
        let history = History::new(Random::new(seed), &kinds, true).with_operations().with_plans().with_floors();
        if seed % 3 == 0 { history.with_escrow() } else { history }
    });
    let counts = [tally.floor_denials, tally.fixed_parts, tally.shorter_blocks, tally.callers_windows];
    assert!(std::env::var_os("QUORATE_SEED").is_some() || counts.iter().all(|count| *count > 50), "{tally:?}");
}

#[test]
fn consecutive_calendar_windows_match_the_time_zone_database() {
    const YEAR_US: i64 = 365 * 86_400_000_000;
    let periods = [Period::Day, Period::Week { starts_on: 7 }, Period::Month { starts_on: 30 }, Period::Year];
    for (zone, period) in ZONES.into_iter().flat_map(|zone| periods.map(|period| (zone, period))) {
        let (model, calendar) =
            (Calendar { period, zone, anchor: None }, quorate_core::Calendar::new(period, zone).unwrap());
        // The years 2011, 2027 and 2100.
        for start in [41, 57, 130].map(|years| years * YEAR_US) {
            let mut t = start;
            while t < start + YEAR_US * 11 / 10 {
                let end = i64::try_from(model.end_after(t.into())).unwrap();
                assert_eq!([t, end - 1].map(|t| calendar.next_reset(Stamp(t))), [Stamp(end); 2], "{model:?} at {t}");
                t = end;
            }
        }
    }
}

#[test]
fn recorded_choices_replay_the_same_history() {
    let run_history = |random| {
        let mut history = History::new(random, &[Kind::TokenBucket, Kind::SlidingLog], true);
        (0..100).for_each(|_| history.step(&mut Tally::default()));
        history
    };
    let History { random: Random::Seed { recorded, .. }, trace, .. } = run_history(Random::new(3)) else {
        panic!("the history was created from a seed")
    };
    assert_eq!(run_history(Random::Bytes { bytes: recorded, at: 0 }).trace, trace);
}
