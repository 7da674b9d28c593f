//! The report of `bench-cluster scale`: each figure at each size, with its ratio to the first size.

use comfy_table::{CellAlignment, Table, presets};
use serde::Serialize;
use serde_json::{Value, json};

use super::capacity::Capacity;
use super::load::Round;
use crate::report::median;

/// The measurements at one cluster size. Lists of nodes are in start order.
#[derive(Debug, Serialize)]
pub(super) struct Size {
    pub(super) nodes: usize,
    pub(super) shards: usize,
    /// The quota of each node, in cores.
    pub(super) quota_cores: f64,
    /// The time from the start of the new nodes to the cluster's last change.
    pub(super) settle_seconds: f64,
    pub(super) idle_cores: Vec<f64>,
    pub(super) rounds: Vec<Round>,
    /// The number of checks that each node decided in all rounds, including their warm-ups.
    pub(super) decisions: Vec<u64>,
    /// The number of shards that had an election, a transfer or a move during the rounds.
    pub(super) changed_shards: usize,
    pub(super) capacity: Capacity,
}

impl Size {
    fn median_of(&self, figure: impl Fn(&Round) -> f64) -> f64 {
        median(self.rounds.iter().map(figure).collect())
    }

    /// Returns each node's percentage of the decisions.
    fn decision_percents(&self) -> Vec<f64> {
        let all: u64 = self.decisions.iter().sum();
        self.decisions.iter().map(|decisions| 100.0 * *decisions as f64 / all as f64).collect()
    }

    /// Returns each node's CPU use under load, as a percentage of its quota.
    fn quota_percents(&self) -> Vec<f64> {
        (0..self.nodes).map(|at| 100.0 * self.median_of(|round| round.node_cores[at]) / self.quota_cores).collect()
    }

    /// Returns each node's CPU use without load, as a percentage of its quota.
    fn idle_percents(&self) -> Vec<f64> {
        self.idle_cores.iter().map(|cores| 100.0 * cores / self.quota_cores).collect()
    }
}

/// A row of the table.
struct Figure {
    /// The name in the JSON.
    key: &'static str,
    label: &'static str,
    decimals: usize,
    of: fn(&Size) -> f64,
}

const fn figure(key: &'static str, label: &'static str, decimals: usize, of: fn(&Size) -> f64) -> Figure {
    Figure { key, label, decimals, of }
}

const FIGURES: &[Figure] = &[
    figure("nodes", "nodes", 0, |size| size.nodes as f64),
    figure("shards", "shards", 0, |size| size.shards as f64),
    figure("checks_per_second", "peak checks/s", 0, |size| size.median_of(|round| round.decided_per_second)),
    figure("keys", "keys that fit", 0, |size| size.capacity.keys as f64),
    figure("keys_at_first_refusal", "keys at the first refusal", 0, |size| size.capacity.keys_at_first_refusal as f64),
    figure("busiest_to_even", "busiest node's decisions / even share", 2, |size| {
        most(&size.decision_percents()) * size.nodes as f64 / 100.0
    }),
    figure("most_quota_percent", "CPU of the busiest node, % of quota", 0, |size| most(&size.quota_percents())),
    figure("mean_quota_percent", "CPU of the mean node, % of quota", 0, |size| mean(&size.quota_percents())),
    figure("cpu_us_per_check", "CPU of all nodes per check, µs", 1, |size| {
        size.median_of(|round| 1e6 * round.node_cores.iter().sum::<f64>() / round.decided_per_second)
    }),
    figure("idle_core_percent", "idle CPU per node, % of a core", 2, |size| 100.0 * mean(&size.idle_cores)),
    figure("generator_core_percent", "load generator, % of its one core", 0, |size| {
        100.0 * size.median_of(|round| round.generator_cores)
    }),
];

fn most(figures: &[f64]) -> f64 {
    figures.iter().copied().fold(0.0, f64::max)
}

fn mean(figures: &[f64]) -> f64 {
    figures.iter().sum::<f64>() / figures.len() as f64
}

/// Prints the table, and below it the figures of each node.
pub(super) fn print(sizes: &[Size]) {
    let Some(first) = sizes.first() else { return };
    let mut table = Table::new();
    table.load_preset(presets::ASCII_MARKDOWN);
    let mut header = vec![format!("figure (ratio to {} nodes)", first.nodes)];
    header.extend(sizes.iter().map(|size| format!("{} nodes", size.nodes)));
    table.set_header(header);
    for Figure { label, decimals, of, .. } in FIGURES {
        let mut row = vec![(*label).to_owned()];
        row.extend(sizes.iter().map(|size| format!("{:.*} ({:.2})", *decimals, of(size), of(size) / of(first))));
        table.add_row(row);
    }
    table.column_iter_mut().skip(1).for_each(|column| column.set_cell_alignment(CellAlignment::Right));
    println!("{table}");
    let list = |figures: Vec<f64>| figures.iter().map(|figure| format!("{figure:>5.1}")).collect::<Vec<_>>().join(" ");
    for size in sizes {
        let failed: u64 = size.rounds.iter().map(|round| round.failed).sum();
        println!(
            "\n{} nodes: settled in {:.1} s; under load, {failed} checks failed and {} shards changed leader or nodes",
            size.nodes, size.settle_seconds, size.changed_shards
        );
        println!("  decisions, %         {}", list(size.decision_percents()));
        println!("  CPU, % of quota      {}", list(size.quota_percents()));
        println!("  idle CPU, % of quota {}", list(size.idle_percents()));
    }
}

/// Returns the figures, the ratios and the measurements of each size.
pub(super) fn json(sizes: &[Size]) -> Vec<Value> {
    let Some(first) = sizes.first() else { return Vec::new() };
    let describe = |size: &Size| {
        let (mut figures, mut ratios) = (serde_json::Map::new(), serde_json::Map::new());
        for Figure { key, of, .. } in FIGURES {
            figures.insert((*key).to_owned(), Value::from(of(size)));
            ratios.insert((*key).to_owned(), Value::from(of(size) / of(first)));
        }
        json!({ "figures": figures, "ratios": ratios, "measured": size })
    };
    sizes.iter().map(describe).collect()
}
