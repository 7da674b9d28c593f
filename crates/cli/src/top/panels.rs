//! The contents of each panel.

use std::time::Duration;

use quorate_client::admin::{TopKey, TopKeys};
use quorate_core::Mode;
use quorate_core::text::escape;
use ratatui::style::Style;

use super::controls::Order;
use super::format::{age, latency, rate, wrap};
use super::rates::{Point, PolicyRates};
use super::state::{Feed, State};
use super::table::Kind::{Number, Sparkline, Text};
use super::table::{ACCENT, BAD, Cell, Column, DENIED, FAINT, GOOD, Kind, PLAIN, Panel, WARNING};
use crate::human::{bytes, count};
use crate::views::cluster::{NEARLY_FULL, NodeView, ShardView};
use crate::views::health::Problem;

/// The number of recent points by which policies are sorted, so that rows do not swap places at every poll.
const SORTED_POINTS: usize = 10;

const fn column(title: &'static str, kind: Kind, rank: u8) -> Column {
    Column { title, kind, rank }
}

const TEXT: Kind = Text(13);
const POLICIES: &[Column] = &[
    column("POLICY", TEXT, 0),
    column("GRANTED/s", Number(0), 1),
    column("", Sparkline, 4),
    column("DENIED/s", Number(0), 2),
    column("", Sparkline, 5),
    column("P50", Number(5), 7),
    column("P99", Number(5), 3),
    column("", Sparkline, 6),
];
const HOT_KEYS: &[Column] = &[
    column("KEY", TEXT, 0),
    column("POLICY", TEXT, 2),
    column("CHECKS/s", Number(0), 1),
    column("DENIED/s", Number(0), 3),
];
const DENIED_KEYS: &[Column] = &[
    column("KEY", TEXT, 0),
    column("POLICY", TEXT, 2),
    column("DENIED/s", Number(0), 1),
    column("CHECKS/s", Number(0), 3),
];
const NODES: &[Column] = &[
    column("NODE", TEXT, 0),
    column("ADDRESS", Text(24), 6),
    column("ZONE", TEXT, 9),
    column("STATE", TEXT, 1),
    column("LEADS", Number(0), 3),
    column("CHECKS/s", Number(0), 2),
    column("CPU", Number(4), 4),
    column("MEMORY", Number(9), 5),
    column("UP FOR", Number(0), 7),
    column("VERSION", TEXT, 8),
];
const SHARDS: &[Column] = &[
    column("SHARD", TEXT, 0),
    column("LEADER", TEXT, 1),
    column("TERM", Number(0), 5),
    column("KEYS", Number(6), 3),
    column("FULL", Number(0), 4),
    column("LOG", Number(9), 6),
    column("REPLICAS", TEXT, 2),
];
const LINES: &[Column] = &[column("", TEXT, 0)];

/// Returns a panel without rows, which says whether `feed` is stale or has no value. `empty` describes an empty value.
fn panel<T>(state: &State, feed: &Feed<T>, title: &str, columns: &'static [Column], empty: &str) -> Panel {
    let stale_for = feed.stale_for(state.now);
    let placeholder = match (&feed.value, &feed.error) {
        (Some(_), _) => empty.to_owned(),
        (None, Some(error)) => format!("not available: {error}"),
        (None, None) => "waiting for the cluster".to_owned(),
    };
    let caveat = stale_for.map(|stale_for| format!("stale: {} old", age(stale_for)));
    Panel { title: title.to_owned(), caveat, is_stale: stale_for.is_some(), columns, rows: Vec::new(), placeholder }
}

fn without(nodes: usize) -> Option<String> {
    (nodes > 0).then(|| format!("without {nodes} node{}", if nodes == 1 { "" } else { "s" }))
}

pub(super) fn policies(state: &State, order: Order) -> Panel {
    let empty = "no policies; add some with `quorate policy apply`";
    let mut panel = panel(state, &state.rates, &format!("Policies by {}", order.label()), POLICIES, empty);
    let Some(sample) = &state.rates.value else { return panel };
    panel.caveat = panel.caveat.or(without(sample.nodes.iter().filter(|node| !node.problem.is_empty()).count()));
    let weight = |point: Point| match order {
        Order::Checks => point.decisions_per_second(),
        Order::Denials => point.refused_per_second(),
        Order::Latency => point.p99_us.unwrap_or(0) as f64,
        Order::Name => 0.0,
    };
    let recent = |policy: &PolicyRates| state.history(policy.id).flatten().rev().take(SORTED_POINTS).map(weight);
    let mut sorted: Vec<(f64, _)> = sample.policies.iter().map(|it| (recent(it).fold(0.0, |a, b| a + b), it)).collect();
    sorted.sort_by(|a, b| b.0.total_cmp(&a.0).then_with(|| a.1.name.cmp(&b.1.name)));
    panel.rows = sorted.into_iter().map(|(_, policy)| policy_row(state, policy)).collect();
    panel
}

fn policy_row(state: &State, policy: &PolicyRates) -> Vec<Cell> {
    let history = |value: fn(Point) -> Option<f64>, style: Style| {
        Cell::sparkline(state.history(policy.id).map(|point| point.and_then(value)).collect(), style)
    };
    let (point, is_shadow) = (policy.point, policy.mode == Mode::Shadow);
    let denied = point.map(|point| rate(point.refused_per_second()));
    vec![
        Cell::plain(&policy.name),
        match policy.mode {
            Mode::Disabled => Cell::new("disabled", FAINT),
            _ => Cell::optional(point.map(|point| rate(point.granted_per_second))),
        },
        history(|point| Some(point.granted_per_second), GOOD),
        // Parentheses mark the denials that shadow mode does not enforce.
        Cell::optional(denied.map(|denied| if is_shadow { format!("({denied})") } else { denied })),
        history(|point| Some(point.refused_per_second()), if is_shadow { WARNING } else { DENIED }),
        Cell::optional(point.and_then(|point| point.p50_us).map(latency)),
        Cell::optional(point.and_then(|point| point.p99_us).map(latency)),
        history(|point| point.p99_us.map(|us| us as f64), ACCENT),
    ]
}

pub(super) fn hot_keys(state: &State) -> Panel {
    keys(state, &state.hot_keys, "Hot keys", HOT_KEYS, |key| [key.checks, key.denials])
}

pub(super) fn denied_keys(state: &State) -> Panel {
    keys(state, &state.denied_keys, "Denied keys", DENIED_KEYS, |key| [key.denials, key.checks])
}

fn keys(
    state: &State,
    feed: &Feed<TopKeys>,
    title: &str,
    columns: &'static [Column],
    counts: fn(&TopKey) -> [u64; 2],
) -> Panel {
    let mut panel = panel(state, feed, title, columns, &format!("none in the last {}", age(state.timing.window)));
    let Some(top) = &feed.value else { return panel };
    panel.caveat = panel.caveat.or(without(top.unreachable.len()));
    let row = |key: &TopKey| {
        let [first, second] = counts(key).map(|count| Cell::plain(rate(per_second(count, top.window))));
        vec![Cell::plain(&key.key), Cell::new(&key.policy, FAINT), first, second]
    };
    panel.rows = top.keys.iter().map(row).collect();
    panel
}

pub(super) fn per_second(count: u64, window: Duration) -> f64 {
    count as f64 / window.as_secs_f64().max(1e-6)
}

pub(super) fn nodes(state: &State) -> Panel {
    let mut panel = panel(state, &state.status, "Nodes", NODES, "none");
    let nodes = state.status.value.iter().flat_map(|status| &status.nodes);
    panel.rows = nodes.map(|node| node_row(state, node, panel.is_stale)).collect();
    panel
}

fn node_row(state: &State, node: &NodeView, is_stale: bool) -> Vec<Cell> {
    let sample = state.rates.value.as_ref().filter(|_| state.rates.stale_for(state.now).is_none());
    let rates = sample.and_then(|sample| sample.nodes.iter().find(|rates| rates.id == node.id));
    let known = |text: String| Cell::optional(node.reachable.then_some(text));
    vec![
        Cell::optional((node.id != 0).then(|| format!("n{}", node.id))),
        Cell::plain(&node.address),
        Cell::optional((!node.zone.is_empty()).then(|| node.zone.clone())),
        match node.state() {
            _ if is_stale => Cell::plain("unknown"),
            text if text == "up" => Cell::new(text, GOOD),
            text => Cell::new(text, if node.reachable { WARNING } else { BAD }),
        },
        known(node.leads.to_string()),
        Cell::optional(rates.and_then(|rates| rates.decisions_per_second).map(rate)),
        Cell::optional(rates.and_then(|rates| rates.cpu_percent).map(|percent| format!("{percent:.0}%"))),
        Cell::optional(rates.and_then(|rates| rates.resident_bytes).map(bytes)),
        known(node.uptime_text()),
        known(node.version.clone()),
    ]
}

pub(super) fn shards(state: &State) -> Panel {
    let mut panel = panel(state, &state.status, "Shards", SHARDS, "none");
    let groups = state.status.value.iter().flat_map(|status| status.shards.iter().chain(&status.control));
    panel.rows = groups.map(shard_row).collect();
    panel
}

fn shard_row(shard: &ShardView) -> Vec<Cell> {
    let of_shard = |text: String| Cell::optional((shard.id != 0).then_some(text));
    let is_whole = shard.replicas.iter().all(|replica| replica.problem.is_empty());
    vec![
        Cell::plain(shard.label()),
        if shard.leader == 0 { Cell::new("none", BAD) } else { Cell::plain(format!("n{}", shard.leader)) },
        Cell::plain(shard.term.to_string()),
        of_shard(count(shard.keys)),
        match shard.percent_full() {
            percent if percent >= NEARLY_FULL => Cell::new(format!("{percent}%"), BAD),
            percent => of_shard(format!("{percent}%")),
        },
        Cell::plain(bytes(shard.log_bytes)),
        Cell::new(shard.placement(), if is_whole { PLAIN } else { WARNING }),
    ]
}

/// Returns the problems and the advice: with their remedies and wrapped if there is a `wrap_at`, else one per row.
pub(super) fn problems(state: &State, wrap_at: Option<usize>) -> Panel {
    let (health, mut rows) = (state.health(), Vec::new());
    let marked =
        health.problems.iter().map(|it| ("!", BAD, it)).chain(health.advice.iter().map(|it| ("*", WARNING, it)));
    for (mark, style, Problem { problem, what_to_do, .. }) in marked {
        let Some(cells) = wrap_at else {
            rows.push(vec![Cell::new(format!("{mark} {problem}"), style)]);
            continue;
        };
        for (mark, style, text) in [(mark, style, problem), ("→", PLAIN, what_to_do)] {
            for (nth, line) in wrap(&escape::line(text), cells.saturating_sub(2)).iter().enumerate() {
                rows.push(vec![Cell::new(format!("{} {line}", if nth == 0 { mark } else { " " }), style)]);
            }
        }
    }
    let caveat = (wrap_at.is_none() && !rows.is_empty()).then(|| "press 6 for details".to_owned());
    Panel { title: "Problems".into(), caveat, columns: LINES, rows, placeholder: "none".into(), ..Panel::default() }
}
