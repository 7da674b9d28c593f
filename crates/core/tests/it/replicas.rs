//! Determinism: replicas produce the same answers, digests and snapshots whether they replay the log, restore a
//! snapshot halfway, skip collecting answers, decode the log from bytes, or apply commands one at a time.

use proptest::prelude::*;
use quorate_core::*;
use quorate_law::log_generator::{LogGenerator, install, snapshot};

fn run(seed: u64, batches: u64, keys: u64) {
    let mut generator = LogGenerator::new(seed, keys);
    let new = || Shard::new(ShardId(1), HashRange::WHOLE);
    let (mut leader, mut follower, mut restored) = (new(), new(), new());
    let half = generator.rng.below(batches);
    let mut captures = vec![];
    for at in 0..batches {
        if at == half {
            restored = Shard::restore(&mut snapshot(&leader).as_slice()).expect("the leader's snapshot restores");
            assert_eq!(snapshot(&restored), snapshot(&leader));
            assert_eq!(restored.usage(), leader.usage());
        }
        let (term, index, batch) = generator.next_entry();
        let mut bytes = vec![];
        batch.encode(&mut bytes);
        let decoded = ShardEntry::decode(&bytes).expect("an encoded batch decodes");
        assert_eq!(decoded, batch);

        let applied = leader.apply_log_entry(term, index, &batch, true).unwrap();
        assert_eq!(follower.apply_log_entry(term, index, &decoded, false), Ok(Applied::default()));
        if at >= half {
            assert_eq!(
                restored.apply_log_entry(term, index, &decoded, true).unwrap(),
                applied,
                "batch {at} of seed {seed}"
            );
        }
        assert_eq!(leader.digest(), follower.digest(), "batch {at} of seed {seed}");
        if at % 37 == 0 {
            // A captured state must not change when the shard applies later entries.
            captures.push((leader.capture(), snapshot(&leader)));
            if captures.len() > 2 {
                let (captured, bytes) = captures.remove(0);
                let mut later = vec![];
                captured.write(&mut later).unwrap();
                assert!(later == bytes, "a captured state changed before batch {at} of seed {seed}");
            }
        }
        generator.learn(&batch, &applied);
    }
    // Restoring recomputes the digest from scratch and fails unless it equals the incrementally maintained one.
    assert_eq!(Shard::restore(&mut snapshot(&follower).as_slice()).unwrap().digest(), leader.digest());
    assert!(snapshot(&restored) == snapshot(&leader), "snapshots differ at the end of seed {seed}");
}

/// The follower is replaced by its own snapshot every few entries. The shards are upgraded on the way.
fn run_with_escrow(seed: u64, keys: u64) {
    let mut generator = LogGenerator::new(seed, keys);
    let new = || Shard::new(ShardId(1), HashRange::WHOLE);
    let (mut leader, mut follower) = (new(), new());
    for at in 0..300 {
        let (term, index, entry) = generator.next_shares_entry(&leader);
        let mut bytes = vec![];
        entry.encode(&mut bytes);
        assert_eq!(ShardEntry::decode(&bytes).as_ref(), Ok(&entry));

        let applied = leader.apply_log_entry(term, index, &entry, true).unwrap();
        let want_answers = generator.rng.one_in(2);
        let expected = if want_answers { applied.clone() } else { Applied::default() };
        assert_eq!(
            follower.apply_log_entry(term, index, &entry, want_answers),
            Ok(expected),
            "entry {at} of seed {seed}"
        );
        if generator.rng.one_in(10) {
            let mut bytes = snapshot(&follower);
            if generator.rng.one_in(2) {
                label_snapshot_for_backup(&mut bytes);
            }
            follower = Shard::restore(&mut bytes.as_slice()).expect("the follower's snapshot restores");
        }
        let state = |shard: &Shard| (shard.digest(), shard.escrow(), shard.usage());
        assert_eq!(state(&follower), state(&leader), "entry {at} of seed {seed}");
        generator.learn(&entry, &applied);
    }
    assert_eq!(follower.policy_defs(), leader.policy_defs());
    assert!(snapshot(&follower) == snapshot(&leader), "snapshots differ at the end of seed {seed}");
}

fn commands(entry: &ShardEntry) -> impl Iterator<Item = (Stamp, &ShardCommand)> {
    entry.steps().iter().flat_map(|step| step.group.commands.iter().map(|(_, command)| (step.stamp, command)))
}

fn alone_at(stamp: Stamp, command: ShardCommand) -> ShardEntry {
    ShardEntry::batch(ShardVersion::FIRST, stamp, [CommandList::of([command])])
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn replicas_agree(seed: u64, keys in 1_u64..40) {
        run(seed, 150, keys);
    }

    #[test]
    fn replicas_agree_with_escrow(seed: u64, keys in prop_oneof![1_u64..40, Just(1_000)]) {
        run_with_escrow(seed, keys);
    }

    #[test]
    fn apply_command_matches_a_batch_of_one_command(seed: u64, keys in 1_u64..40) {
        let mut generator = LogGenerator::new(seed, keys);
        let (mut batched, mut alone) = (Shard::new(ShardId(1), HashRange::WHOLE), Shard::new(ShardId(1), HashRange::WHOLE));
        let mut index = Index(0);
        for _ in 0..50 {
            let (term, _, batch) = generator.next_entry();
            for (stamp, command) in commands(&batch) {
                index.0 += 1;
                let batch = alone_at(stamp, command.clone());
                let applied = batched.apply_log_entry(term, index, &batch, true).unwrap();
                let answer = alone.apply_command(term, index, stamp, command);
                assert_eq!(Applied { groups: vec![vec![answer]] }, applied);
                assert_eq!(alone.digest(), batched.digest(), "{command:?}");
                generator.learn(&batch, &applied);
            }
        }
    }

    #[test]
    fn replicas_agree_with_many_keys(seed: u64) {
        run(seed, 400, 3000);
    }
}

/// One replica receives each policy set in full, and the other receives amendments.
#[test]
fn amendments_and_full_policy_sets_give_the_same_state() {
    let (mut sets, mut amendments) = (0, 0);
    for seed in 0..40 {
        let mut generator = LogGenerator::new(seed, 1 + seed);
        let (mut whole, mut amended) =
            (Shard::new(ShardId(1), HashRange::WHOLE), Shard::new(ShardId(1), HashRange::WHOLE));
        let mut index = Index(0);
        for _ in 0..150 {
            let (term, _, batch) = generator.next_entry();
            for (stamp, command) in commands(&batch) {
                index.0 += 1;
                let (mut command, mut other) = (command.clone(), command.clone());
                if let ShardCommand::ChangePolicies(change) = &command {
                    let in_force = whole.policy_defs();
                    let drawn = change.result(in_force).expect("the generator installs full sets");
                    // Keep most policies unchanged, so that an amendment is worthwhile.
                    let policies = drawn
                        .iter()
                        .map(|new| in_force.get(new.id).filter(|_| !generator.rng.one_in(4)).unwrap_or(new).clone());
                    let set = PolicyDefs::new(drawn.version(), policies);
                    let change = PolicyChange::new(in_force, &set);
                    *(if change.is_amendment() { &mut amendments } else { &mut sets }) += 1;
                    (command, other) = (install(&set), ShardCommand::ChangePolicies(change));
                }
                let (batch, mut bytes) = (alone_at(stamp, command), vec![]);
                alone_at(stamp, other).encode(&mut bytes);
                let other = ShardEntry::decode(&bytes).expect("an encoded batch decodes");

                let applied = whole.apply_log_entry(term, index, &batch, true).unwrap();
                assert_eq!(amended.apply_log_entry(term, index, &other, true).unwrap(), applied);
                assert_eq!(amended.digest(), whole.digest(), "{other:?} of seed {seed}");
                generator.learn(&batch, &applied);
            }
        }
        assert!(snapshot(&amended) == snapshot(&whole), "snapshots differ at the end of seed {seed}");
    }
    assert!(sets >= 40 && amendments > 400, "too few cases covered: {sets} full sets and {amendments} amendments");
}

/// Fixed seeds whose logs reach rare cases in which replicas could diverge.
#[test]
fn replicas_agree_on_regression_seeds() {
    // A sliding log or held bucket shrinks to fit its slot. It must be put back whether or not a capture shares it.
    run(1_035_782_034_606_353_087, 150, 14);
    // A policy ID is reused in the middle of a sweep round. Keys before the cursor must be migrated too.
    for seed in [12_966_521_274_084_743_852, 9_156_397_075_255_932_934, 7_226_422_760_497_805_166] {
        run(seed, 400, 3000);
    }
}
