//! Expiry on an idle shard: `expires_at` tells the leader when to start proposing ticks, and fully recovered keys are
//! then dropped within a minute of logical time.

use quorate_core::*;
use quorate_law::log_generator::install;

const KEYS: u64 = 200_000;

fn apply(shard: &mut Shard, index: &mut u64, stamp: i64, commands: Vec<ShardCommand>) {
    apply_frame(shard, index, stamp, None, commands);
}

fn apply_frame(shard: &mut Shard, index: &mut u64, stamp: i64, frame: Option<FrameId>, commands: Vec<ShardCommand>) {
    *index += 1;
    let commands = (0..).zip(commands).collect();
    let batch = ShardEntry::batch(ShardVersion::FIRST, Stamp(stamp), [CommandList::new(frame, commands)]);
    shard.apply_log_entry(Term(1), Index(*index), &batch, false).unwrap();
}

#[test]
fn burst_of_keys_is_swept_within_a_minute_of_ticks() {
    let mut policy = PolicyDef::new("p", AlgorithmDef::FixedWindow { limit: 5, window: Micros(1_000_000) });
    policy.id = PolicyId(1);
    let (mut shard, mut index) = (Shard::new(ShardId(1), HashRange::WHOLE), 0);
    let set = PolicyDefs::new(PolicyVersion(1), [policy]);
    apply(&mut shard, &mut index, 5, vec![install(&set)]);
    assert!(shard.expires_at().is_none());
    for from in (0..KEYS).step_by(1000) {
        let check = |key: u64| {
            let key = Fingerprint { table: key.wrapping_mul(0x9e37_79b9_7f4a_7c15), ring: key };
            let limits = [Limit { policy: PolicyId(1), key, cost: Cost::ONE }].into_iter().collect();
            ShardCommand::Check(Check { limits, ..Check::default() })
        };
        apply(&mut shard, &mut index, 10, (from..from + 1000).map(check).collect());
    }
    assert_eq!((shard.keys(), shard.expires_at()), (KEYS, Some(Stamp(1_000_000))));
    let mut stamp = 1_000_000;
    while shard.expires_at().is_some() {
        apply(&mut shard, &mut index, stamp, vec![ShardCommand::Tick]);
        stamp += 100_000;
        assert!(stamp < 61_000_000, "{} keys are left after a minute", shard.keys());
    }
    assert_eq!(shard.keys(), 0);
}

#[test]
fn no_session_expires_before_expires_at() {
    const SECOND: i64 = 1_000_000;
    let (mut shard, mut index) = (Shard::new(ShardId(1), HashRange::WHOLE), 0);
    apply(&mut shard, &mut index, SECOND, vec![ShardCommand::OpenSession]);
    apply(&mut shard, &mut index, 2 * SECOND, vec![ShardCommand::OpenSession]);
    // Use the older session again, so that the newer one expires first.
    let used = 3_000 * SECOND;
    let frame = FrameId { session: SessionId(1), sequence: Sequence(1), lowest_unanswered: Sequence(1) };
    apply_frame(&mut shard, &mut index, used, Some(frame), vec![ShardCommand::Tick]);
    let first = Stamp(2 * SECOND).saturating_add(caps::SESSION_IDLE);
    assert!(shard.expires_at().is_some_and(|expires_at| expires_at <= first), "{:?}", shard.expires_at());
    apply(&mut shard, &mut index, first.0, vec![ShardCommand::Tick]);
    assert_eq!(shard.usage().sessions, 1);
    assert_eq!(shard.expires_at(), Some(Stamp(used).saturating_add(caps::SESSION_IDLE)));
}
