//! The API of earlier releases: it agrees with the current one, and refuses what its types cannot hold.

#![allow(deprecated, reason = "these tests are about the released API")]

use proptest::prelude::*;
use quorate_core::policy::file;
use quorate_core::*;
use quorate_law::log_generator::LogGenerator;

use crate::fixture::*;
use crate::{option_files, policy_files, versions};

fn new_shard() -> Shard {
    Shard::new(ShardId(1), HashRange::WHOLE)
}

fn written(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(&mut bytes);
    bytes
}

fn group(commands: impl IntoIterator<Item = Command>) -> CommandGroup {
    CommandGroup { frame: None, commands: (0..).zip(commands).collect() }
}

#[test]
fn batches_and_single_commands_act_like_entries() {
    for seed in 0..20 {
        let mut generator = LogGenerator::new(seed, 1 + seed);
        let [mut current, mut released, mut current_alone, mut released_alone] = [(); 4].map(|()| new_shard());
        for _ in 0..100 {
            let (term, index, entry) = generator.next_entry();
            let bytes = written(|out| entry.encode(out));
            let batch = Batch::decode(&bytes).unwrap();
            assert_eq!(written(|out| batch.encode(out)), bytes);
            let applied = current.apply_log_entry(term, index, &entry, true).unwrap();
            assert_eq!((&released.apply(term, index, &batch, true), released.digest()), (&applied, current.digest()));

            let commands = entry.steps().iter().flat_map(|step| &step.group.commands);
            assert_eq!(batch.commands(), commands.clone().count());
            for ((_, old), (_, new)) in batch.groups.iter().flat_map(|group| &group.commands).zip(commands) {
                let result = current_alone.apply_command(term, index, batch.stamp, new);
                assert_eq!(released_alone.apply_one(term, index, batch.stamp, old), result, "seed {seed}");
            }
            generator.learn(&entry, &applied);
        }
        assert_eq!(released_alone.digest(), current_alone.digest(), "seed {seed}");
    }
}

#[test]
fn log_entries_act_like_shard_entries() {
    for seed in 0..20 {
        let (mut generator, mut current, mut released) = (LogGenerator::new(seed, 1 + seed), new_shard(), new_shard());
        for _ in 0..150 {
            let (term, index, entry) = generator.next_shares_entry(&current);
            let bytes = written(|out| entry.encode(out));
            let old = LogEntry::decode(&bytes).unwrap();
            assert_eq!((written(|out| old.encode(out)), old.version()), (bytes, entry.version()));
            let (before, applied) = (released.catalog().clone(), current.apply_log_entry(term, index, &entry, true));
            assert_eq!(released.apply_entry(term, index, &old, true), applied, "seed {seed}");
            assert_eq!(released.digest(), current.digest(), "seed {seed}");
            let after = released.catalog();
            assert_eq!(PolicyChange::between(&before, after).apply_to(&before).as_ref(), Some(after));
            generator.learn(&entry, &applied.unwrap());
        }
        assert_eq!(&PolicyDefs::from(released.catalog().clone()), current.policy_defs());
        assert_eq!(released.policies(), released.catalog().set());
    }
}

#[test]
fn entries_keep_their_encodings_and_a_batch_refuses_later_ones() {
    for (entry, bytes) in versions::fixed_encodings() {
        let entry = LogEntry::from(entry);
        assert_eq!((&written(|out| entry.encode(out)), LogEntry::decode(&bytes).as_ref()), (&bytes, Ok(&entry)));
        if entry.version() == ShardVersion::ESCROW {
            assert_eq!(Batch::decode(&bytes), Err(DecodeError::Version(3)), "0.1.0 must refuse {entry:?}");
        }
    }
}

#[test]
fn amendment_acts_like_the_full_set() {
    let algorithm = Algorithm::FixedWindow { limit: 5, window: Micros(MINUTE) };
    let set = |version, ids: [u32; 3]| {
        let policies = ids.map(|id| Policy { id: PolicyId(id), ..Policy::new(format!("p{id}"), algorithm) });
        PolicySet { version: PolicyVersion(version), policies: policies.into() }
    };
    let (old, new) = (set(1, [1, 2, 3]), set(2, [1, 3, 4]));
    let amend = Command::Amend(Amendment::between(&old, &new).unwrap());
    let [amended, whole] = [amend, Command::Install(new.clone())].map(|change| {
        let batch = Batch { stamp: Stamp(1), groups: vec![group([Command::Install(old.clone()), change])] };
        assert_eq!(Batch::decode(&written(|out| batch.encode(out))).as_ref(), Ok(&batch));
        let mut shard = new_shard();
        shard.apply(Term(1), Index(1), &batch, false);
        shard
    });
    assert_eq!((&**amended.policies(), amended.digest()), (&new, whole.digest()));
}

#[test]
fn operations_act_like_shard_commands() {
    let (policy, key, ttl, receipt) = (POLICY, key(1), Micros(MINUTE), Position::default());
    let token = |number| IdempotencyKey::new([number; 16], [0; 16], Retention::Key);
    let mut value = Override::new("k1");
    value.limit = Some(50);
    let value = std::sync::Arc::new(value);
    let (plain, adjust) = (Command::Check(check(1, 1)), Operation::Adjust { policy, key, units: -1 });
    let pairs = [
        (
            Operation::Check { check: check(1, 2), limits: vec![Some(5)], ttl: None },
            ShardCommand::CheckWithLimits { check: check(1, 2), limits: vec![Some(5)], ttl: None, windows: Vec::new() },
        ),
        (Operation::Lease { check: check(1, 2), ttl }, ShardCommand::Lease { check: check(1, 2), ttl }),
        (adjust.clone(), ShardCommand::Adjust { policy, key, units: -1, window: None }),
        (
            Operation::Renew { receipt, charges: vec![charge(1, 1)] },
            ShardCommand::Renew { receipt, charges: vec![charge(1, 1)] },
        ),
        (
            Operation::SetOverride { policy, key, value: value.clone(), top_up: true },
            ShardCommand::SetOverride { policy, key, value, top_up: true },
        ),
        (Operation::RemoveOverride { policy, key }, ShardCommand::RemoveOverride { policy, key }),
        (Operation::Reset { policy, key }, ShardCommand::ResetAndCount { policy, key }),
        (token(1).claim(), ShardCommand::claim(token(1))),
        (token(2).wrap(Item::Command(&plain)).unwrap(), ShardCommand::Check(check(1, 1)).once(token(2)).unwrap()),
        (
            token(3).wrap(Item::Operation(&adjust)).unwrap(),
            ShardCommand::Adjust { policy, key, units: -1, window: None }.once(token(3)).unwrap(),
        ),
    ];
    let [mut current, mut released] = [(); 2].map(|()| Fixture::new(&format!("{WINDOW}, caller_limit = true")));
    for (old, new) in pairs {
        assert!(old.keys().eq(new.keys()), "{new:?}");
        assert_eq!(old.may_restore_allowance(), new.may_restore_allowance(), "{new:?}");
        assert_eq!(old.max_encoded_bytes(), new.max_encoded_bytes(), "{new:?}");
        assert_eq!(&ShardCommand::from(Item::Operation(&old).unwrapped()), new.unwrapped());

        let commands = vec![(0, plain.clone()), (2, Command::Tick)];
        let step = Step::new(Stamp(0), CommandGroup { frame: None, commands }, false);
        let steps = LogEntry::Steps { steps: vec![step.with_operations(vec![(1, old.clone())])] };
        let entry = current.batch(CommandList::of([plain.clone().into(), new.clone(), ShardCommand::Tick]));
        assert_eq!((&ShardEntry::from(&steps), &LogEntry::from(entry.clone())), (&entry, &steps));

        let result = current.run(new);
        assert_eq!(released.shard.apply_operation(Term(1), Index(current.index), Stamp(0), &old), result);
        assert_eq!(released.shard.digest(), current.shard.digest());
    }
}

/// `ShardEntry::batch` never gives such commands this form, but a log can have it.
#[test]
fn steps_of_plain_commands_need_version_3_and_a_closed_escrow() {
    let entry = LogEntry::Steps { steps: vec![Step::new(Stamp(0), group([Command::Check(check(1, 1))]), false)] };
    assert!(new_shard().apply_entry(Term(1), Index(1), &entry, true).is_err());
    let mut fixture = Fixture::new(WINDOW);
    fixture.apply(ShardEntry::OpenEscrow { stamp: Stamp(0) });
    assert_eq!((fixture.apply((&entry).into()), fixture.shard.keys()), (vec![], 0));
    fixture.apply(ShardEntry::CloseEscrow { sequence: 1 });
    assert!(decision(fixture.apply((&entry).into()).remove(0).answer).allowed);
}

#[test]
fn lookahead_takes_groups_and_steps() {
    let mut fixture = Fixture::new(&format!("{WINDOW}, escrow = 5"));
    let checks = |costs: &[u64]| group(costs.iter().map(|cost| Command::Check(check(1, *cost))));
    assert_eq!([1, 6].map(|cost| Lookahead::wants_escrow(&fixture.shard, &checks(&[cost]))), [true, false]);
    fixture.apply(ShardEntry::OpenEscrow { stamp: Stamp(0) });
    let (shard, mut lookahead, mut left) = (&fixture.shard, Lookahead::default(), checks(&[1, 11]));
    assert!(matches!(lookahead.step(shard, 1, Stamp(1), &mut left, true), Foresight::Early { .. }));
    assert_eq!(left, checks(&[1]), "a denial is not logged");

    let reset = vec![(0, Operation::Reset { policy: POLICY, key: key(1) })];
    let step = Step::new(Stamp(1), group([]), false).with_operations(reset);
    assert_eq!(lookahead.step_with_operations(shard, 1, &step), WaitReason::NoEscrow);
    assert_eq!(lookahead.step(shard, 1, Stamp(1), &mut left, true), Foresight::Wait(WaitReason::UnknownKey));
}

#[test]
fn override_applies_to_a_released_algorithm() {
    let (window, mut value) = (Micros(MINUTE), Override::new("k"));
    value.limit = Some(50);
    let algorithm = Algorithm::SlidingLog { limit: 5, window };
    assert_eq!(value.apply_to(&algorithm), Algorithm::SlidingLog { limit: 50, window });
    assert_eq!(value.validate(&Policy::new("p", algorithm), PolicyOptions::NONE), Ok(()));
}

#[test]
fn specs_hold_the_options_that_plain_policies_refuse() {
    for fields in option_files::with_options() {
        let text = option_files::policy(&fields);
        let (specs, defs) = (file::parse_specs(&text, "p").unwrap(), file::parse_file(&text, "p").unwrap().defs);
        assert_eq!((&specs[..], file::specs_to_toml(&specs)), (&[(&defs[0]).into()][..], file::write(&defs)));
        assert!(specs[0].validate().is_ok() && specs[0].options.is_valid_for(&specs[0].algorithm));
        assert_eq!(specs[0].next_reset(Stamp(0)), defs[0].algorithm.next_reset(Stamp(0)));
        assert_eq!(specs[0].options.lease_units(&specs[0].algorithm), defs[0].lease_units());
        let refused = file::parse(&file::write(&defs), "p.toml").unwrap_err();
        assert!(refused.iter().all(|problem| problem.message.contains("would be lost")), "{refused:?}");
    }
}

#[test]
fn parser_of_plain_policies_refuses_options() {
    let refused = "p.toml:6: policy \"p\": escrow would be lost, because a `Policy` cannot hold it; call \
                   `policy::file::parse_specs` instead";
    let problems = file::parse(&policy_files::with_option("fixed_window", "escrow = 2"), "p.toml").unwrap_err();
    assert_eq!(problems.iter().map(ToString::to_string).collect::<Vec<_>>(), [refused]);
}

#[test]
fn parsers_that_cannot_return_overrides_refuse_them() {
    let text = option_files::with_override("limit = 5");
    for problems in [file::parse(&text, "p.toml").unwrap_err(), file::parse_specs(&text, "p.toml").unwrap_err()] {
        assert!(problems[0].message.starts_with("overrides would be lost"), "{problems:?}");
    }
}

proptest! {
    #[test]
    fn arbitrary_bytes_as_a_batch_never_panic(bytes: Vec<u8>) {
        if let Ok(batch) = Batch::decode(&bytes) {
            new_shard().apply(Term(1), Index(1), &batch, true);
        }
    }

    #[test]
    fn plain_policies_round_trip_through_toml(def in policy_files::policies()) {
        let policies = vec![PolicySpec::from(&def).policy];
        prop_assert_eq!(policies[0].validate(), def.validate());
        if def.validate().is_ok() {
            prop_assert_eq!(file::to_toml(&policies), file::write(&[def]));
            prop_assert_eq!(file::parse(&file::to_toml(&policies), "p.toml"), Ok(policies));
        }
    }
}
