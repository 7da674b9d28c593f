//! Runs the `sim` binary on a few seeds with a short fault phase. `just sim` is the long form.

use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};

use clap::ValueEnum as _;
use quorate_sim::schedule::theme::Theme;
use rustix::process::{Pid, Signal, kill_process};

/// Runs `seed` in its own process, as a batch does. Returns the summary line and the whole output.
fn seed(seed: u64, theme: &str) -> (String, String) {
    let mut sim = Command::new(env!("CARGO_BIN_EXE_sim"));
    let output = sim.arg(seed.to_string()).args(["--theme", theme, "--lasts", "5000"]).output().unwrap();
    let trace = String::from_utf8(output.stdout).unwrap();
    assert!(
        output.status.success(),
        "seed {seed} failed; for its trace, run: just sim {seed} --theme {theme} --lasts 5000\n{}",
        last(&trace)
    );
    let decisions = last(&trace).split_whitespace().nth(2).and_then(|number| number.parse::<u64>().ok()).unwrap();
    assert!(decisions > 50, "seed {seed} made too few decisions: {}", last(&trace));
    (last(&trace).to_owned(), trace)
}

/// Runs a small cluster under `theme`, without the cost of a trace. An even seed starts at the newest cluster version.
/// Returns the report.
fn run_briefly(theme: &str, seed: &str) -> String {
    let mut sim = Command::new(env!("CARGO_BIN_EXE_sim"));
    sim.args(["--theme", theme, "--from", seed, "--seeds=1", "--shrink=0", "--nodes=3", "--clients=1", "--lasts=3000"]);
    let output = sim.output().unwrap();
    let report = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success() && report.contains("; 0 failed\n"), "{theme}: {report}");
    report
}

fn last(trace: &str) -> &str {
    trace.lines().last().unwrap_or_default()
}

#[test]
fn same_seed_produces_same_trace() {
    let (first, second) = (seed(1, "any"), seed(1, "any"));
    assert!(first.1.lines().count() > 1_000);
    assert_eq!(first, second);
}

#[test]
fn node_logs_appear_in_trace_without_changing_its_hash() {
    let trace = |more: &[&str]| {
        let mut sim = Command::new(env!("CARGO_BIN_EXE_sim"));
        sim.args(["1", "--theme", "any", "--nodes", "2", "--strikes", "0", "--lasts", "1000"]).args(more);
        String::from_utf8(sim.output().unwrap().stdout).unwrap()
    };
    let (plain, logged) = (trace(&[]), trace(&["--log", "info"]));
    assert!(logged.contains(" machine 0 logged: INFO ") && logged.contains(" machine 1 logged: INFO "));
    assert_eq!(last(&logged), last(&plain));
}

#[test]
fn different_seeds_produce_different_traces() {
    assert_ne!(seed(3, "late-frames").0, seed(4, "late-frames").0);
}

#[test]
fn restored_cluster_passes_the_checkers() {
    let (_, trace) = seed(4, "restores");
    let (_, restored) = trace.split_once("the cluster is lost, and restored").expect("the run takes a backup");
    assert!(restored.contains(" returns (Corrected("), "no handle was spent in the restored cluster");
}

#[test]
fn races_with_splits_pass_the_checkers() {
    let (_, trace) = seed(1, "split-races");
    assert!(trace.contains("splits off s6"), "three of the races must split a shard");
}

#[test]
fn split_of_a_full_shard_passes_the_checkers() {
    let (_, trace) = seed(1, "full-splits");
    let (before, _) = trace.split_once("splits off s4").expect("the run splits a shard");
    assert!(before.contains("TableFull"), "no shard was full before the split");
}

#[test]
fn credits_add_up_on_full_shards() {
    let report = run_briefly("credits", "6");
    for event in ["credits added", "credits on full shard", "credits sum exact"] {
        let times = report.lines().find_map(|line| line.strip_suffix(&format!(" × {event}")));
        assert_ne!(times.unwrap().trim(), "0", "{event}: {report}");
    }
}

#[test]
fn service_bills_what_it_serves() {
    let report = run_briefly("service", "14");
    for event in ["order served", "order repeated", "order on several shards", "attempt canceled", "handler refunded"] {
        let times = report.lines().find_map(|line| line.strip_suffix(&format!(" × {event}")));
        assert_ne!(times.unwrap().trim(), "0", "{event}: {report}");
    }
}

/// Defines a test for each theme, so that the themes use all cores.
macro_rules! theme_tests {
    ($($name:ident: $theme:ident,)*) => {
        const BRIEFLY_TESTED: &[Theme] = &[$(Theme::$theme),*];

        mod theme_passes_the_checkers {
            use super::*;
            $(#[test]
            fn $name() {
                run_briefly(Theme::$theme.to_possible_value().unwrap().get_name(), "2");
            })*
        }
    };
}

theme_tests! {
    absence: Absence,
    billing: Billing,
    clocks: Clocks,
    commands: Commands,
    crash_loop: CrashLoop,
    crowds: Crowds,
    distant: Distant,
    escrow: Escrow,
    firewalls: Firewalls,
    floods: Floods,
    forming: Forming,
    hand_overs: HandOvers,
    leases: Leases,
    nodes: Nodes,
    operations: Operations,
    pairs: Pairs,
    peace: Peace,
    policies: Policies,
    rot: Rot,
    sick: Sick,
    slow: Slow,
    splits: Splits,
    usurpers: Usurpers,
}

#[test]
fn every_theme_has_a_test() {
    let with_own_test = [
        Theme::Any,
        Theme::LateFrames,
        Theme::Restores,
        Theme::SplitRaces,
        Theme::FullSplits,
        Theme::Credits,
        Theme::Service,
    ];
    for theme in Theme::value_variants() {
        assert!(with_own_test.contains(theme) || BRIEFLY_TESTED.contains(theme), "{theme:?} has no test");
    }
}

#[test]
fn interrupted_batch_still_prints_summary() {
    let mut sim = Command::new(env!("CARGO_BIN_EXE_sim"));
    sim.args(["--theme", "any", "--nodes", "1", "--strikes", "0", "--lasts", "1000"]);
    let mut sim = sim.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // The first line is printed after the signal handler is installed.
    let mut progress = BufReader::new(sim.stderr.take().unwrap());
    progress.read_line(&mut String::new()).unwrap();
    kill_process(Pid::from_child(&sim), Signal::INT).unwrap();
    let ended = sim.wait_with_output().unwrap();
    let summary = String::from_utf8(ended.stdout).unwrap();
    assert_eq!(ended.status.code(), Some(130), "{summary}");
    assert!(summary.contains(" simulated hours; 0 failed\n"), "{summary}");
    let speed = summary.lines().find_map(|line| line.strip_suffix(" simulated seconds per CPU second"));
    assert!(speed.unwrap().parse::<f64>().unwrap().is_finite(), "{summary}");
}

#[test]
fn second_interrupt_ends_running_seeds() {
    let mut sim = Command::new(env!("CARGO_BIN_EXE_sim"));
    // This run is too long to finish during the test.
    sim.args(["--theme", "any", "--nodes", "1", "--strikes", "0", "--lasts", "1000000000"]);
    let mut sim = sim.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut progress = BufReader::new(sim.stderr.take().unwrap());
    for _ in 0..2 {
        progress.read_line(&mut String::new()).unwrap();
        kill_process(Pid::from_child(&sim), Signal::INT).unwrap();
    }
    assert_eq!(sim.wait().unwrap().code(), Some(130));
    // A child process that kept running would report its broken stdout pipe on stderr. Stderr closes once all children
    // have exited.
    let mut rest = String::new();
    progress.read_to_string(&mut rest).unwrap();
    assert_eq!(rest, "");
}

#[test]
fn exits_successfully_if_output_is_closed() {
    for seeds in [&["1"][..], &["--seeds", "1"]] {
        let (_, closed) = std::io::pipe().unwrap();
        let mut sim = Command::new(env!("CARGO_BIN_EXE_sim"));
        sim.args(seeds).args(["--theme", "any", "--nodes", "1", "--strikes", "0", "--lasts", "1000"]);
        let ended = sim.stdout(closed.try_clone().unwrap()).stderr(closed).status().unwrap();
        assert_eq!(ended.code(), Some(0), "{seeds:?}");
    }
}

#[test]
fn invalid_arguments_are_rejected() {
    let last = u64::MAX.to_string();
    let counts = [&["--threads", "0"][..], &["--from", &last], &["1", "--seeds", "2"], &["1", "--clients", "0"]];
    for invalid in counts.into_iter().chain([&["1", "--log", "inof"][..], &["1", "--log", "openraft=inof"]]) {
        let ended = Command::new(env!("CARGO_BIN_EXE_sim")).args(invalid).output().unwrap();
        assert_eq!(ended.status.code(), Some(2), "{invalid:?}");
    }
}
