//! A fixed shard log with every entry and snapshot section of version 9, for a fixture and as a fuzz seed.

use quorate_core::*;

use crate::billing_log::replayed;
use crate::log_generator::replacement;
use crate::subject::{assign, fingerprint, key_text};

const POLICIES: &str = "policy = [
        { name = 'billed', algorithm = 'fixed_window', limit = 10, calendar = 'day', record_usage = true },
        { name = 'quota', algorithm = 'fixed_window', limit = 10, calendar = 'day' },
        { name = 'burst', algorithm = 'fixed_window', limit = 10, window = '1d', escrow = 2 },
    ]
    plan = [{ name = 'pro', limits.billed.limit = 100, limits.burst.window = '7d' }]";

/// Returns the log, whose indexes start at 1, and the shard that has applied it. All of it happens at noon of the second day.
///
/// Key 0 has used 50 units of `pro` under `billed`, with an anchor and a raised limit, and has lost that plan. Key 1 has `pro`,
/// was reset by force, has 7 units of `quota` set aside, and was spared by a forfeit of `burst`. Another escrow is open.
pub fn periods_log() -> (Vec<ShardEntry>, Shard) {
    let (version, stamp) = (ShardVersion::V9, Stamp(36 * 3_600_000_000));
    let defs = policy::file::parse_file(POLICIES, "log").and_then(|file| file.with_retention("log"));
    let defs = (1..).map(PolicyId).zip(defs.expect("the file is valid").defs).map(|(id, def)| def.with_id(id));
    let join =
        |key| assign(key, Some(Assignment::new(key_text(key), "pro").with_anchor(Anchor::new(3_600, true))), false);
    let charge = |policy: usize, key, units| {
        let text = key_text(key);
        let adjust = ShardCommand::Adjust {
            policy: PolicyId(policy as u32 + 1),
            key: fingerprint(policy, key),
            units,
            window: None,
        };
        adjust.named(|_, _| (policy == 0).then_some(text.as_bytes()))
    };
    let (mut raised, mut short) = (Override::new(key_text(0)), Override::new(key_text(1)));
    (raised.limit, raised.plan) = (Some(500), Some("pro".into()));
    (short.window, short.until) = (Some(Micros(1_000_000)), Some(Stamp(stamp.0 + 60_000_000)));
    let commands = [
        join(0),
        ShardCommand::SetOverride { policy: PolicyId(1), key: fingerprint(0, 0), value: raised.into(), top_up: false },
        charge(0, 0, 50),
        assign(0, None, false),
        join(1),
        charge(0, 1, 3),
        ShardCommand::forced_clear(PolicyId(1), fingerprint(0, 1), version),
        charge(1, 1, 7),
        ShardCommand::SetOverride { policy: PolicyId(2), key: fingerprint(1, 1), value: short.into(), top_up: false },
        charge(2, 1, 1),
    ];
    let change = replacement(&PolicyDefs::new(PolicyVersion(1), defs));
    let mut log = vec![ShardEntry::Upgrade(version), ShardEntry::Policies { stamp, change }];
    log.extend(commands.map(|command| ShardEntry::batch(version, stamp, [CommandList::of([command])])));
    let open = ShardEntry::OpenEscrowFor { stamp, policies: vec![PolicyId(3)] };
    log.extend([open.clone(), ShardEntry::Forfeit { stamp }, open]);
    let shard = replayed(&log);
    (log, shard)
}
