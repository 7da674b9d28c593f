//! Compares random operation histories against a simple reference model, with power failures at arbitrary points.
//!
//! A group's model is the list of its operations, one per record. After a crash, the group's state must equal the
//! result of some prefix of that list. The prefix must include every acknowledged operation or, if the log is synced at
//! intervals, every operation that was explicitly awaited as durable. In both modes, killing only the process loses
//! nothing that was acknowledged.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;

#[derive(Clone, Debug)]
enum Op {
    Entry(Entry),
    Vote(Ballot),
    Purge(EntryId),
    Truncate(Option<EntryId>),
}

/// The expected state of a group after a sequence of operations.
#[derive(Clone, Debug, Default, PartialEq)]
struct Model {
    vote: Option<Ballot>,
    purged: Option<EntryId>,
    entries: Vec<Entry>,
}

impl Model {
    fn last(&self) -> Option<EntryId> {
        self.entries.last().map(|entry| entry.id).or(self.purged)
    }

    fn apply(&mut self, op: &Op) {
        match op {
            Op::Entry(entry) => self.entries.push(entry.clone()),
            Op::Vote(ballot) => self.vote = Some(*ballot),
            Op::Purge(upto) => {
                self.entries.retain(|entry| entry.id.index > upto.index);
                self.purged = self.purged.max(Some(*upto));
            }
            Op::Truncate(after) => {
                self.entries.retain(|entry| after.is_some_and(|after| entry.id.index <= after.index));
            }
        }
    }

    fn of(ops: &[Op]) -> Model {
        let mut model = Model::default();
        ops.iter().for_each(|op| model.apply(op));
        model
    }
}

#[derive(Default)]
struct History {
    ops: Vec<Op>,
    acknowledged: Arc<AtomicUsize>,
    /// The number of operations that a completed vote or flush has made durable.
    durable: usize,
    committed: Vec<EntryId>,
    /// The minimum term of the next append. It ensures that a term and index are never reused for a different payload.
    term: u64,
    now: Model,
}

impl History {
    fn push(&mut self, op: Op) {
        self.now.apply(&op);
        self.ops.push(op);
    }

    /// Records that the first `upto` operations are durable.
    fn waited(&mut self, upto: usize) {
        self.acknowledged.fetch_max(upto, Ordering::SeqCst);
        self.durable = self.durable.max(upto);
    }

    /// Returns the length of the longest prefix of at least `least` operations that produces the given state, if any.
    fn matches(&self, marks: Marks, entries: &[Entry], least: usize) -> Option<usize> {
        let found = Model { vote: marks.vote, purged: marks.purged, entries: entries.to_vec() };
        (least..=self.ops.len()).rev().find(|len| Model::of(&self.ops[..*len]) == found)
    }
}

async fn step(random: &mut SmallRng, group: &GroupLog, history: &mut History) -> Result<(), LogError> {
    let last = history.now.last();
    match random.random_range(0..20) {
        0..=10 => {
            let term = last.map_or(1, |last| last.term.0).max(history.term) + u64::from(random.random_ratio(1, 10));
            history.term = term;
            let from = last.map_or(0, |last| last.index.0 + 1);
            let count = random.random_range(1..6);
            let big = random.random_ratio(1, 40);
            let len =
                |random: &mut SmallRng| if big { random.random_range(0..3000) } else { random.random_range(0..90) };
            let entries: Vec<Entry> = (from..from + count).map(|index| entry(term, index, len(random))).collect();
            entries.iter().for_each(|entry| history.push(Op::Entry(entry.clone())));
            let (acknowledged, upto) = (history.acknowledged.clone(), history.ops.len());
            let (sender, receiver) = tokio::sync::oneshot::channel();
            let done = move |result: Result<(), LogError>| {
                if result.is_ok() {
                    assert!(acknowledged.fetch_max(upto, Ordering::SeqCst) < upto, "callbacks come in order");
                }
                let _ = sender.send(());
            };
            group.append(entries, Box::new(done)).await?;
            if random.random_ratio(1, 3) {
                drop(receiver.await);
            }
        }
        11..=12 => {
            let vote = ballot(history.now.vote.map_or(1, |vote| vote.term.0 + 1), random.random_range(1..5));
            history.push(Op::Vote(vote));
            let upto = history.ops.len();
            group.save_vote(vote).await?;
            history.waited(upto);
        }
        13..=14 => {
            let (Some(first), Some(last)) = (history.now.entries.first(), last) else { return Ok(()) };
            let index = random.random_range(first.id.index.0..=last.index.0);
            let upto = history.now.entries.iter().find(|entry| entry.id.index.0 == index).map(|entry| entry.id);
            let beyond = EntryId::new(last.term.0 + 1, last.index.0 + 3);
            let upto = if random.random_ratio(1, 10) { beyond } else { upto.unwrap() };
            history.push(Op::Purge(upto));
            group.purge(upto)?;
        }
        15 => {
            let least = group.marks().committed.map_or(0, |committed| committed.index.0);
            let after =
                history.now.entries.iter().rev().find(|entry| entry.id.index.0 >= least && random.random_ratio(1, 3));
            let Some(after) = after.map(|entry| entry.id) else { return Ok(()) };
            history.push(Op::Truncate(Some(after)));
            history.term += 1;
            group.truncate_after(Some(after))?;
        }
        16..=17 => {
            let Some(last) = last else { return Ok(()) };
            history.committed.push(last);
            group.save_committed(last)?;
        }
        18 => {
            let upto = history.ops.len();
            group.flush().await?;
            history.waited(upto);
        }
        _ => tokio::time::sleep(Duration::from_millis(random.random_range(0..60))).await,
    }
    Ok(())
}

async fn run(seed: u64, sync_every: Option<Duration>) {
    let mut random = SmallRng::seed_from_u64(seed);
    let memory = MemoryDisk::new(seed);
    let open = async || Log::open(memory.mount().unwrap(), identity(), LogSettings { sync_every, ..small() }).await;
    let mut killed = false;
    let mut histories: BTreeMap<GroupId, History> = (1..=3).map(|id| (GroupId(id), History::default())).collect();
    for _ in 0..random.random_range(2..6) {
        let log = open().await.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        check(seed, &log, &mut histories, killed || sync_every.is_none()).await;
        // Opening the log a second time must not change its contents.
        drop(log);
        memory.kill();
        let log = open().await.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        check(seed, &log, &mut histories, true).await;
        let latency =
            random.random_bool(0.5).then(|| (Duration::ZERO, Duration::from_millis(random.random_range(1..20))));
        let power_after = random.random_bool(0.8).then(|| random.random_range(0..60));
        memory.set_faults(Faults { latency, power_after, ..Faults::default() });
        for _ in 0..random.random_range(10..200) {
            let id = GroupId(random.random_range(1..=3));
            let group = log.group(id);
            let history = histories.get_mut(&id).unwrap();
            if step(&mut random, &group, history).await.is_err() {
                break;
            }
        }
        killed = !memory.is_dead() && random.random_ratio(1, 3);
        if killed {
            memory.kill();
        } else {
            memory.crash();
        }
    }
}

/// Asserts that each group matches a prefix of its history, then truncates the history to that prefix. If
/// `keeps_acknowledged` is set, the prefix must include every acknowledged operation.
async fn check(seed: u64, log: &Log, histories: &mut BTreeMap<GroupId, History>, keeps_acknowledged: bool) {
    for (id, history) in histories {
        let group = log.group(*id);
        let (marks, entries) = (group.marks(), all(&group).await);
        let acknowledged = history.acknowledged.load(Ordering::SeqCst);
        let least = if keeps_acknowledged { acknowledged } else { history.durable };
        let Some(len) = history.matches(marks, &entries, least) else {
            panic!(
                "seed {seed}, {id}: {marks:?} with {} entries matches no prefix of\n{:?}\n(at least {least} operations must survive)",
                entries.len(),
                history.ops
            );
        };
        if let Some(committed) = marks.committed {
            assert!(history.committed.contains(&committed), "seed {seed}");
            assert!(marks.last >= Some(committed), "seed {seed}");
        }
        history.ops.truncate(len);
        history.acknowledged.store(len, Ordering::SeqCst);
        history.durable = len;
        history.now = Model::of(&history.ops);
        history.term += 1;
    }
}

#[test]
fn crash_keeps_acknowledged_operations_and_loses_only_a_suffix() {
    let from: u64 = std::env::var("SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(0);
    let count: u64 = std::env::var("SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(300);
    for seed in from..from + count {
        // Every third seed uses a sync interval, so that appends are acknowledged before they are durable.
        let sync_every = (seed % 3 == 2).then(|| Duration::from_millis(1 << (seed % 6)));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        runtime.block_on(run(seed, sync_every));
    }
}

/// Runs a fixed history that creates and unlinks segments on a disk of the given capacity, with a power failure after
/// `power_after` disk operations. Returns whether the history finished first, and how often the log waited for space.
async fn until_power_fails(power_after: u64, capacity: Option<u64>) -> (bool, u32) {
    let memory = MemoryDisk::new(power_after);
    memory.set_faults(Faults { power_after: Some(power_after), capacity, ..Faults::default() });
    let (mut upto, mut waited) = (0, 0);
    if let Ok(log) = open(&memory).await {
        let group = log.group(GROUP);
        while upto < 200 {
            let entries = (upto..upto + 5).map(|index| entry(1, index, 40)).collect();
            let mut next = Box::pin(append(&group, entries));
            let done = match tokio::time::timeout(2 * caps::DISK_CHECK_INTERVAL, &mut next).await {
                Ok(done) => done,
                Err(_) => {
                    waited += 1;
                    group.purge(EntryId::new(1, upto - 12)).and(next.await)
                }
            };
            if done.is_err() {
                break;
            }
            upto += 5;
            // With limited capacity, the timeout above triggers the purges. Without a limit, purge periodically.
            if capacity.is_none() && upto % 20 == 0 && group.purge(EntryId::new(1, upto - 12)).is_err() {
                break;
            }
        }
        log.close().await;
    }
    let survived = !memory.is_dead();
    memory.crash();
    let log =
        open(&memory).await.unwrap_or_else(|error| panic!("power failure after {power_after} operations: {error}"));
    let next = log.group(GROUP).marks().next().map_or(0, |next| next.0);
    assert!(
        (upto..=upto + 5).contains(&next),
        "power failure after {power_after} operations: {upto} acknowledged, {next} recovered"
    );
    let entries = all(&log.group(GROUP)).await;
    assert!(entries.iter().all(|found| *found == entry(1, found.id.index.0, 40)));
    (survived, waited)
}

/// Repeats the history with the power failure one operation later each time, until the history finishes first. Returns
/// how often the log waited for space in that last run.
fn power_fails_after_each_change(capacity: Option<u64>) -> u32 {
    for power_after in 0..1000 {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        let (ended, waited) = runtime.block_on(until_power_fails(power_after, capacity));
        if ended {
            assert!(power_after > 100, "{power_after}");
            return waited;
        }
    }
    panic!("the history never ended");
}

#[test]
fn log_survives_power_failure_while_reclaiming_space() {
    // The disk fits three segments, so the log waits for a fourth until entries are purged.
    assert!(power_fails_after_each_change(Some(3 * 2048 + 100)) > 1);
}

#[test]
fn log_survives_power_failure_between_any_two_operations() {
    assert_eq!(power_fails_after_each_change(None), 0);
}
