//! A few seeds, in which faults strike for some seconds only, and one of them twice. The long form is `just sim`.

#![allow(clippy::unwrap_used, reason = "a test")]

use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

/// A process of its own for each, as [`quorate_sim::many`] does it.
fn seed(seed: u64) -> (String, String) {
    let mut sim = Command::new(env!("CARGO_BIN_EXE_sim"));
    let told = sim.arg(seed.to_string()).args(["--lasts", "5000"]).output().unwrap();
    let story = String::from_utf8(told.stdout).unwrap();
    assert!(told.status.success(), "seed {seed}; its story: just sim {seed} --lasts 5000\n{}", last(&story));
    let decisions = last(&story).split_whitespace().nth(2).and_then(|number| number.parse::<u64>().ok()).unwrap();
    assert!(decisions > 50, "seed {seed} says little: {}", last(&story));
    (last(&story).to_owned(), story)
}

fn last(story: &str) -> &str {
    story.lines().last().unwrap_or_default()
}

#[test]
fn the_same_seed_is_the_same_story() {
    let (first, second) = (seed(1), seed(1));
    assert!(first.1.lines().count() > 1_000);
    assert_eq!(first, second);
}

#[test]
fn what_is_logged_stands_in_the_story_and_changes_nothing_of_it() {
    let story = |more: &[&str]| {
        let mut sim = Command::new(env!("CARGO_BIN_EXE_sim"));
        sim.args(["1", "--theme", "any", "--nodes", "2", "--strikes", "0", "--lasts", "1000"]).args(more);
        String::from_utf8(sim.output().unwrap().stdout).unwrap()
    };
    let (plain, logged) = (story(&[]), story(&["--log", "info"]));
    assert!(logged.contains(" machine 0 logged: INFO ") && logged.contains(" machine 1 logged: INFO "));
    assert_eq!(last(&logged), last(&plain));
}

#[test]
fn other_seeds_are_other_stories() {
    assert_ne!(seed(3).0, seed(4).0);
}

#[test]
fn many_seeds_that_are_interrupted_are_summed_up_all_the_same() {
    let mut sim = Command::new(env!("CARGO_BIN_EXE_sim"));
    sim.args(["--theme", "any", "--nodes", "1", "--strikes", "0", "--lasts", "1000"]);
    let mut sim = sim.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // Its first line says that it can be interrupted.
    let mut progress = BufReader::new(sim.stderr.take().unwrap());
    progress.read_line(&mut String::new()).unwrap();
    kill_process(Pid::from_child(&sim), Signal::INT).unwrap();
    let ended = sim.wait_with_output().unwrap();
    let summary = String::from_utf8(ended.stdout).unwrap();
    assert_eq!(ended.status.code(), Some(130), "{summary}");
    assert!(summary.contains(" simulated hours; 0 failed\n"), "{summary}");
    let speed = summary.lines().find_map(|line| line.strip_suffix(" simulated seconds a second of CPU"));
    assert!(speed.unwrap().parse::<f64>().unwrap().is_finite(), "{summary}");
}

#[test]
fn a_second_interrupt_ends_what_is_under_way() {
    let mut sim = Command::new(env!("CARGO_BIN_EXE_sim"));
    // No such world comes to its end by itself.
    sim.args(["--theme", "any", "--nodes", "1", "--strikes", "0", "--lasts", "1000000000"]);
    let mut sim = sim.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut progress = BufReader::new(sim.stderr.take().unwrap());
    for _ in 0..2 {
        progress.read_line(&mut String::new()).unwrap();
        kill_process(Pid::from_child(&sim), Signal::INT).unwrap();
    }
    assert_eq!(sim.wait().unwrap().code(), Some(130));
    // The worlds would say there that nobody hears what they came to. It is closed once all have ended.
    let mut rest = String::new();
    progress.read_to_string(&mut rest).unwrap();
    assert_eq!(rest, "");
}

#[test]
fn it_ends_well_though_nobody_reads_what_it_says() {
    for seeds in [&["1"][..], &["--seeds", "1"]] {
        let (_, closed) = std::io::pipe().unwrap();
        let mut sim = Command::new(env!("CARGO_BIN_EXE_sim"));
        sim.args(seeds).args(["--theme", "any", "--nodes", "1", "--strikes", "0", "--lasts", "1000"]);
        let ended = sim.stdout(closed.try_clone().unwrap()).stderr(closed).status().unwrap();
        assert_eq!(ended.code(), Some(0), "{seeds:?}");
    }
}

#[test]
fn what_would_run_nothing_or_something_else_is_refused() {
    let last = u64::MAX.to_string();
    let counts = [&["--threads", "0"][..], &["--from", &last], &["1", "--seeds", "2"], &["1", "--clients", "0"]];
    for wrong in counts.into_iter().chain([&["1", "--log", "inof"][..], &["1", "--log", "openraft=inof"]]) {
        let ended = Command::new(env!("CARGO_BIN_EXE_sim")).args(wrong).output().unwrap();
        assert_eq!(ended.status.code(), Some(2), "{wrong:?}");
    }
}
