//! A fixed shard log with a boundary of void charges for one anchor, for a fixture and as a fuzz seed.

use quorate_core::*;

use crate::billing_log::replayed;
use crate::log_generator::replacement;
use crate::subject::{assign, fingerprint, key_text};

/// Returns the log, whose indexes start at 1, and the shard that has applied it.
///
/// Key 0 has the anchor of the first policy, and key 1 another. In entries 4 and 6, each takes a unit. Their plan then stops
/// naming that policy.
pub fn anchors_log() -> (Vec<ShardEntry>, Shard) {
    let version = ShardVersion::for_cluster(8);
    let anchors = ["1970-01-01T12:00:00", "1970-01-01T13:00:00"];
    let install = |number, named: &str| {
        let text = format!(
            "plan = [{{ name = 'pro', limits.{named} = {{}} }}]
            policy = [
                {{ name = 'p', algorithm = 'fixed_window', limit = 10, calendar = 'day', anchor = '{}' }},
                {{ name = 'q', algorithm = 'fixed_window', limit = 10, window = '1m' }},
            ]",
            anchors[0]
        );
        let defs = policy::file::parse_file(&text, "log").expect("the file is valid").defs;
        let defs = (1..).map(PolicyId).zip(defs).map(|(id, def)| def.with_id(id));
        ShardEntry::Policies { stamp: Stamp(0), change: replacement(&PolicyDefs::new(PolicyVersion(number), defs)) }
    };
    let mut log = vec![ShardEntry::Upgrade(version), install(1, "p")];
    for (key, anchor) in anchors.into_iter().enumerate() {
        let text = key_text(key);
        let assignment = Assignment::new(&*text, "pro").with_anchor(Some(anchor.parse().expect("the anchor is valid")));
        let limits = [Limit { policy: PolicyId(1), key: fingerprint(0, key), cost: Cost::ONE }].into();
        let check = ShardCommand::Check(Check { limits, ..Check::default() }).named(|_, _| Some(text.as_bytes()));
        let commands = [assign(key, Some(assignment), false), check];
        log.extend(commands.map(|command| ShardEntry::batch(version, Stamp(0), [CommandList::of([command])])));
    }
    log.push(install(2, "q"));
    let shard = replayed(&log);
    (log, shard)
}
