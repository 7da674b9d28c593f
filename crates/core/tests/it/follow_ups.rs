//! Idempotency records with an owner, and the records that grants reserve for their corrections.

use quorate_core::*;

use crate::fixture::*;

/// The size of a handle's record.
const RECORD: u64 = 72;

fn id(number: u64) -> [u8; 16] {
    (u128::from(key(number).table) << 64 | u128::from(key(number).ring)).to_le_bytes()
}

fn with_budget(session_bytes: u64) -> Fixture {
    let mut fixture = Fixture::new("algorithm = 'fixed_window', limit = 1000, window = '1d'");
    fixture.run(ShardCommand::Bounds(Bounds { session_bytes, ..Bounds::default() }));
    fixture
}

/// Returns a check without an idempotency key that can be refunded for a minute.
fn refundable(owner: &str, cost: u64) -> ShardCommand {
    let mut options = RecordOptions::new(owner);
    (options.transient, options.reserve) = (true, Some(Micros(MINUTE)));
    let key = IdempotencyKey::new([0; 16], [0; 16], Retention::Key);
    ShardCommand::Check(check(1, cost)).once(key).unwrap().with_record_options(options)
}

/// Returns the refund of the grant `of`, under the ID `number`.
fn refund(of: Receipt, cost: u64, number: u64, content: u8) -> ShardCommand {
    let refund = ShardCommand::Refund { receipt: of.position(), at: of.stamp, charges: [charge(1, cost)].into() };
    let mut options = RecordOptions::new("a");
    options.follow(&of);
    let key = IdempotencyKey::new(id(number), [content; 16], Retention::Handle(Stamp(of.stamp.0 + MINUTE)));
    refund.once(key).unwrap().with_record_options(options)
}

#[test]
fn grant_is_refused_uncharged_unless_its_refund_has_space() {
    let mut fixture = with_budget(18 * RECORD);
    let receipts: Vec<Receipt> = (0..16).map(|_| fixture.run(refundable("a", 2)).receipt).collect();
    assert_eq!(fixture.run(refundable("a", 2)).answer, invalid(reasons::HANDLES_FULL));
    assert_eq!(fixture.numbers(1), (1_000, 968));
    assert!(decision(fixture.run(refundable("b", 1)).answer).allowed, "another principal has its own share");

    fixture.run(ShardCommand::Bounds(Bounds { session_bytes: 0, ..Bounds::default() }));
    for (number, receipt) in (1..).zip(receipts) {
        assert_eq!(fixture.run(refund(receipt, 2, number, 0)).answer, Answer::Undone(1));
    }
    let usage = fixture.shard.inspect().idempotency_usage();
    assert_eq!((fixture.numbers(1), usage.keys, usage.handle_bytes), ((1_000, 999), 0, 17 * RECORD));
    let held = |share: MemoryShare| (share.budget == Budget::Handles).then_some((share.owner, share.held));
    let held: Vec<_> = fixture.shard.inspect().memory_shares().into_iter().filter_map(held).collect();
    assert_eq!(held, [(Owner::Principal("a".into()), 16 * RECORD), (Owner::Principal("b".into()), RECORD)]);

    fixture.now = MINUTE;
    fixture.run(ShardCommand::Tick);
    assert_eq!(fixture.shard.inspect().idempotency_usage(), IdempotencyUsage::default());
}

#[test]
fn denial_reserves_nothing() {
    let mut fixture = with_budget(1 << 20);
    assert!(!decision(fixture.run(refundable("a", 1_001)).answer).allowed);
    assert_eq!(fixture.shard.inspect().idempotency_usage(), IdempotencyUsage::default());
}

#[test]
fn grant_is_corrected_once_whatever_id_the_correction_has() {
    let mut fixture = with_budget(1 << 20);
    let [grant, _] = [5, 7].map(|cost| fixture.run(refundable("a", cost)).receipt);
    let first = fixture.run(refund(grant, 5, 1, 0));
    assert_eq!(fixture.run(refund(grant, 5, 2, 0)), first);
    assert_eq!(fixture.run(refund(grant, 5, 3, 1)).answer, invalid(reasons::HANDLE_SPENT));
    assert_eq!(fixture.numbers(1), (1_000, 993));
}

#[test]
fn grant_from_before_the_upgrade_is_corrected_once_and_may_use_all_free_space() {
    let mut fixture = with_budget(1);
    let [grant, other] = [5, 7].map(|cost| fixture.take(1, cost));
    let first = fixture.run(refund(grant, 5, 1, 0));
    assert_eq!((fixture.run(refund(grant, 5, 1, 0)), fixture.numbers(1)), (first, (1_000, 993)));
    assert_eq!(fixture.run(refund(other, 7, 2, 0)).answer, invalid(reasons::HANDLES_FULL));
}

#[test]
fn principal_stops_at_its_share_of_idempotency_keys() {
    for (version, claim_bytes) in [(ShardVersion::V4, 164), (ShardVersion::V5, 60)] {
        let mut fixture = Fixture::at(version, &[WINDOW]);
        fixture.run(ShardCommand::Bounds(Bounds { session_bytes: 7_200, ..Bounds::default() }));
        let mut claim = |owner, number| {
            let claim = ShardCommand::claim(IdempotencyKey::new(id(number), [0; 16], Retention::Key));
            fixture.run(claim.with_record_options(RecordOptions::new(owner))).answer
        };
        let claimed = (1..200).take_while(|number| claim("a", *number) == Answer::Done).count();
        assert_eq!(
            [claim("a", 200), claim("a", 1), claim("b", 201)],
            [invalid(reasons::KEYS_FULL), Answer::Done, Answer::Done]
        );
        // The share is 6,400 bytes, and the last claim needs space for its estimate.
        assert_eq!(fixture.shard.inspect().idempotency_usage().key_bytes, (claimed as u64 + 1) * claim_bytes);
        assert_eq!(claimed, if version == ShardVersion::V4 { 38 } else { 106 });
    }
}

#[test]
fn long_name_is_cut_at_a_character() {
    assert_eq!(RecordOptions::new(&format!("a{}", "é".repeat(200))).owner().len(), 255);
}
