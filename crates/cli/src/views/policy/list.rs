//! The output of `quorate policy ls`: the active policies, and the memory that each holds.

use quorate_client::admin::MemoryUse;
use quorate_core::PolicyId;
use serde::Serialize;

use super::{COLUMNS, PolicySetView, PolicyView};
use crate::human::{bytes, count};
use crate::output::{View, table};
use crate::views::or_dash;

/// A [`PolicySetView`] with each policy's memory.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ListView {
    version: u64,
    policies: Vec<ListedView>,
    /// The shards that `keys` and `bytes` leave out.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) uncounted_shards: Vec<u32>,
}

/// One policy. `keys` and `bytes` are absent if no shard was counted.
#[derive(Clone, Debug, Serialize)]
struct ListedView {
    #[serde(flatten)]
    policy: PolicyView,
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<u64>,
}

impl ListView {
    pub(crate) fn new(set: PolicySetView, memory: &MemoryUse) -> ListView {
        let listed = |policy: PolicyView| {
            let held = memory.policies.get(&PolicyId(policy.id)).copied().unwrap_or_default();
            let held = (!memory.shards.is_empty()).then_some(held);
            ListedView { policy, keys: held.map(|held| held.keys), bytes: held.map(|held| held.bytes) }
        };
        ListView {
            version: set.version,
            policies: set.policies.into_iter().map(listed).collect(),
            uncounted_shards: memory.uncounted_shards.iter().map(|shard| shard.0).collect(),
        }
    }
}

impl View for ListView {
    fn table(&self) -> String {
        let rows = self.policies.iter().map(|listed| {
            with_memory(listed.policy.row(), [listed.keys.map(count), listed.bytes.map(bytes)].map(or_dash))
        });
        table(&with_memory(COLUMNS, ["KEYS", "BYTES"]), &["MAX COST", "KEYS", "BYTES"], rows)
    }
}

/// Inserts the cells about memory before the description.
fn with_memory<T>(row: [T; 8], memory: [T; 2]) -> Vec<T> {
    let [settings @ .., description] = row;
    settings.into_iter().chain(memory).chain([description]).collect()
}

#[cfg(test)]
mod tests {
    use quorate_core::{AlgorithmDef, Micros, PolicyDef, ShardId};
    use serde_json::{json, to_value};

    use super::*;

    fn set() -> PolicySetView {
        let window = AlgorithmDef::FixedWindow { limit: 5, window: Micros(1_000_000) };
        let policy = |id, name| PolicyDef::new(name, window.clone()).with_id(PolicyId(id));
        PolicySetView::of(3, &[policy(1, "busy"), policy(2, "idle")])
    }

    fn last_cells(view: &ListView) -> Vec<String> {
        let table = view.table();
        let start = table.find("IF FULL").unwrap() + "IF FULL".len();
        table.lines().map(|line| line[start..].to_owned()).collect()
    }

    #[test]
    fn each_policy_has_its_keys_and_bytes() {
        let mut memory = MemoryUse::default();
        (memory.shards, memory.uncounted_shards) = (vec![ShardId(1)], vec![ShardId(2)]);
        let busy = memory.policies.entry(PolicyId(1)).or_default();
        (busy.keys, busy.bytes) = (1_200, 3 << 20);
        let view = ListView::new(set(), &memory);
        assert_eq!(last_cells(&view), ["   KEYS  BYTES  DESCRIPTION", "  1,200  3 MiB", "      0    0 B"]);
        let json = to_value(view).unwrap();
        let numbers = [&json["policies"][0]["bytes"], &json["policies"][1]["keys"], &json["uncounted_shards"]];
        assert_eq!(numbers, [&json!(3 << 20), &json!(0), &json!([2])]);
    }

    #[test]
    fn unavailable_numbers_are_left_out() {
        let view = ListView::new(set(), &MemoryUse::default());
        assert_eq!(last_cells(&view)[1], "     -      -");
        assert_eq!(to_value(view).unwrap(), to_value(set()).unwrap());
    }
}
