//! A fixed shard log with every entry and snapshot section of credits, syncs and erasures, for a fixture and as a fuzz seed.

use quorate_core::*;

use crate::billing_log::replayed;
use crate::log_generator::replacement;
use crate::subject;

const DAY_US: i64 = 86_400_000_000;

/// Returns the log, whose indexes start at 1, and the shard that has applied it.
///
/// Key 0 has lots and kept totals, key 1 a debt, and key 2 a synced cancellation. Key 4 is erased. The last entry reads the
/// revision of key 3.
pub fn credits_log() -> (Vec<ShardEntry>, Shard) {
    let (version, policy) = (ShardVersion::V6, PolicyId(1));
    let install = |number: u64, day: i64, kept_days: i64| {
        let mut def = PolicyDef::new("w", AlgorithmDef::FixedWindow { limit: 10, window: Micros(DAY_US) });
        (def.record_usage, def.credits, def.keep_usage) = (true, true, Some(Micros(kept_days * DAY_US)));
        def.set_plan(PlanLimit::new("pro", Override::default()));
        let change = replacement(&PolicyDefs::new(PolicyVersion(number), [def.with_id(policy)]));
        ShardEntry::Policies { stamp: Stamp(day * DAY_US), change }
    };
    let batch =
        |day: i64, command: ShardCommand| ShardEntry::batch(version, Stamp(day * DAY_US), [CommandList::of([command])]);
    let [buyer, debtor] = [0, 1].map(|key| subject::fingerprint(0, key));
    let credit = |change| ShardCommand::credit(policy, buyer, change);
    let add = |id: &str, units| CreditChange::add(subject::key_text(0), id, units);
    let once = |number: u8, command: ShardCommand| {
        let record = IdempotencyKey::new([number; 16], [0; 16], Retention::key_for(Micros(DAY_US)));
        command.once(record).expect("a change can have a record").with_record_options(RecordOptions::new("(changes)"))
    };
    let limits = [Limit { policy, key: buyer, cost: Cost::new(15).expect("the cost is valid") }].into();
    let check = ShardCommand::Check(Check { limits, ..Check::default() });
    let mut log = vec![
        ShardEntry::Upgrade(version),
        install(1, 0, 90),
        batch(0, credit(add("gift", 8).expires(Expiry::PeriodEnd))),
        batch(0, credit(add("order", 100).expires(Stamp(30 * DAY_US)))),
        batch(0, credit(add("disputed", 50))),
    ];
    log.extend((0..6).map(|day| batch(day, check.clone())));
    log.extend([
        batch(5, once(1, credit(CreditChange::void(subject::key_text(0), "disputed")))),
        batch(5, ShardCommand::credit(policy, debtor, CreditChange::void(subject::key_text(1), "unknown"))),
        batch(5, ShardCommand::Adjust { policy, key: debtor, units: 17, window: None }),
        batch(5, ShardCommand::clear(policy, debtor)),
        batch(5, ShardCommand::block(policy, debtor, Micros(DAY_US))),
        batch(5, once(2, ShardCommand::unblock(policy, debtor))),
        install(2, 5, 400),
    ]);

    let patterns = ["w*".to_owned()];
    let read = ShardCommand::from(subject::revision_command(2).with_patterns(&patterns));
    let revision =
        replayed(&log).apply_command(Term(1), Index(log.len() as u64 + 1), Stamp(5 * DAY_US), &read).answer.revision();
    let canceled = PlanSync::new(Some("pro"))
        .with_anchor(Anchor::new(7_200, true))
        .with_next(NextPlan::new(None, Stamp(9 * DAY_US)));
    let commands: [ShardCommand; 6] = [
        read,
        once(3, subject::sync_command(2, canceled.clone().with_revision(revision)).with_patterns(&patterns).into()),
        subject::sync_command(4, canceled).into(),
        ShardCommand::credit(policy, subject::fingerprint(0, 4), CreditChange::add(subject::key_text(4), "erased", 9)),
        once(4, subject::erase_command(4).with_force(true).with_patterns(&patterns).into()),
        subject::revision_command(3).into(),
    ];
    log.extend(commands.map(|command| batch(5, command)));
    let shard = replayed(&log);
    (log, shard)
}

/// Returns [`credits_log`] continued at version 7, and the shard that has applied it.
///
/// Key 0 gets a new lot, a partial void that still lacks units, and one of a lot that has not arrived. The wallet of key 1
/// stays as version 6 has left it.
pub fn lots_log() -> (Vec<ShardEntry>, Shard) {
    let (version, policy, key) = (ShardVersion::V7, PolicyId(1), subject::fingerprint(0, 0));
    let adjust = |units| ShardCommand::Adjust { policy, key, units, window: None };
    let credit = |change| ShardCommand::credit(policy, key, change);
    let commands = [
        credit(CreditChange::add(subject::key_text(0), "pack", 40)),
        credit(CreditChange::partial_void(subject::key_text(0), "order", 90)),
        credit(CreditChange::partial_void(subject::key_text(0), "awaited", 3)),
        adjust(6),
        adjust(-2),
    ];
    let mut log = credits_log().0;
    log.push(ShardEntry::Upgrade(version));
    log.extend(commands.map(|command| ShardEntry::batch(version, Stamp(5 * DAY_US + 1), [CommandList::of([command])])));
    let shard = replayed(&log);
    (log, shard)
}
