//! Formats counts and lists of nodes and groups for messages.

use crate::human::count;
use crate::views::cluster::ShardView;

/// Formats a number of replicas: `1 replica` or `12 replicas`.
pub(crate) fn replica_count(count: usize) -> String {
    if count == 1 { "1 replica".into() } else { format!("{count} replicas") }
}

/// Formats node IDs as a list, such as `n1, n2`.
pub(super) fn node_names<'a>(nodes: impl IntoIterator<Item = &'a u64>) -> String {
    nodes.into_iter().map(|node| format!("n{node}")).collect::<Vec<_>>().join(", ")
}

/// Formats `groups`, which must be sorted by ID, as a list such as `the control group and shards 1, 2, 5-9`.
pub(crate) fn group_names(groups: &[&ShardView]) -> String {
    let control = groups.iter().find(|group| group.id == 0).map(|group| group.title());
    let shards: Vec<u32> = groups.iter().map(|group| group.id).filter(|id| *id != 0).collect();
    control.into_iter().chain(shard_names(&shards)).collect::<Vec<_>>().join(" and ")
}

/// Formats sorted shard IDs as a list such as `shards 1, 2, 5-9`. Returns `None` if there are none.
pub(crate) fn shard_names(shards: &[u32]) -> Option<String> {
    let runs = shards.chunk_by(|a, b| a + 1 == *b).map(|run| match run {
        [first, _, .., last] => format!("{first}-{last}"),
        short => short.iter().map(u32::to_string).collect::<Vec<_>>().join(", "),
    });
    match shards {
        [] => None,
        [one] => Some(format!("shard {one}")),
        _ => Some(format!("shards {}", runs.collect::<Vec<_>>().join(", "))),
    }
}

/// Formats the number of keys that `shards` have evicted as a further clause, or returns nothing if it is 0.
pub(super) fn evictions<'a>(shards: impl IntoIterator<Item = &'a ShardView>) -> String {
    match shards.into_iter().map(|shard| shard.evicted).sum::<u64>() {
        0 => String::new(),
        keys => format!("; keys evicted so far, which may have had their usage reset: {}", count(keys)),
    }
}
