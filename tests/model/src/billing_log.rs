//! A fixed shard log with every entry and snapshot section of subscriptions, for a fixture and as a fuzz seed.

use quorate_core::*;

use crate::log_generator::replacement;
use crate::subject::{fingerprint, key_text, plan_command};

const POLICY: PolicyId = PolicyId(1);

fn hour(hour: i64) -> Stamp {
    Stamp(hour * 3_600_000_000)
}

fn install(version: u64, at: i64, final_after: &str) -> ShardEntry {
    let text = format!(
        "plan = [{{ name = 'free', limits.p = {{}} }}, {{ name = 'pro', limits.p.limit = 1000 }}]
        [[policy]]
        name = 'p'
        algorithm = 'fixed_window'
        limit = 100
        calendar = 'day'
        record_usage = true
        final_after = '{final_after}'"
    );
    let def = policy::file::parse_file(&text, "log").expect("the file is valid").defs.remove(0).with_id(POLICY);
    ShardEntry::Policies { stamp: hour(at), change: replacement(&PolicyDefs::new(PolicyVersion(version), [def])) }
}

/// Returns the log, whose indexes start at 1, and the shard that has applied it.
///
/// Key 0 converts and has a cancellation scheduled. Key 1 has its total set aside, key 2 is reset before a rollback, key 3
/// remembers a removal, and key 4 waits for its first plan.
pub fn billing_log() -> (Vec<ShardEntry>, Shard) {
    let version = ShardVersion::V5;
    let batch = |at, commands: Vec<ShardCommand>| ShardEntry::batch(version, hour(at), [CommandList::of(commands)]);
    let cost = Cost::new(7).expect("the cost is valid");
    let check = |key| {
        let (text, limits) = (key_text(key), [Limit { policy: POLICY, key: fingerprint(0, key), cost }].into());
        ShardCommand::Check(Check { limits, ..Check::default() }).named(|_, _| Some(text.as_bytes()))
    };
    let once = |number, command: ShardCommand| {
        let key = IdempotencyKey::new([number; 16], [number; 16], Retention::key_for(Micros(hour(1).0)));
        let mut options = RecordOptions::new("token:shop");
        options.is_rollback = matches!(command, ShardCommand::Refund { .. });
        command.once(key).expect("the command can be wrapped").with_record_options(options)
    };
    let change = |change| ShardCommand::from(plan_command(change));
    let pro = |key| PlanChange::assign(Assignment::new(key_text(key), "pro").with_anchor(Anchor::new(7_200, true)));
    let mut value = Override::new(key_text(1));
    (value.window, value.until) = (Some(Micros(1_000_000)), Some(hour(9)));
    let throttle =
        ShardCommand::SetOverride { policy: POLICY, key: fingerprint(0, 1), value: value.into(), top_up: false };
    let charges = [Charge { policy: POLICY, key: fingerprint(0, 2), cost, mark: None }].into();
    let rollback = ShardCommand::Refund { receipt: Position { index: Index(3), place: 2 }, at: hour(1), charges };
    let changes = vec![
        once(1, change(pro(0).with_end_period(true).with_as_of(hour(1)))),
        change(PlanChange::unassign(key_text(0)).with_at(ChangeTime::PeriodEnd).with_as_of(hour(2))),
        once(2, throttle),
        ShardCommand::clear(POLICY, fingerprint(0, 2)),
        once(3, rollback),
        change(PlanChange::unschedule(key_text(3))),
        change(PlanChange::unassign(key_text(3)).with_as_of(hour(2))),
        change(pro(4).with_at(hour(30)).with_end_period(true)),
    ];
    let log = vec![
        ShardEntry::Upgrade(version),
        install(1, 0, "1h"),
        batch(1, vec![check(0), check(1), check(2)]),
        batch(2, changes),
        batch(2, vec![check(0), check(1)]),
        install(2, 2, "2h"),
    ];
    let shard = replayed(&log);
    (log, shard)
}

pub(crate) fn replayed(log: &[ShardEntry]) -> Shard {
    let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
    for (index, entry) in (1..).map(Index).zip(log) {
        shard.apply_log_entry(Term(1), index, entry, false).expect("the entry is valid");
    }
    shard
}
