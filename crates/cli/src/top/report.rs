//! One interval of `quorate top` as plain text or JSON, for pipes and scripts.

use quorate_client::admin::TopKeys;
use serde::{Serialize, Serializer};

use super::controls::Order;
use super::panels::{self, per_second};
use super::rates::{NodeRates, PolicyRates};
use super::state::{Feed, State};
use super::table::{Kind, Panel};
use crate::output::{View, table};
use crate::views::cluster::{NodeView, ShardView};
use crate::views::health::HealthView;

/// The output of `top --once`.
pub(crate) struct Report(pub(crate) State);

#[derive(Serialize)]
struct Document<'a> {
    #[serde(flatten)]
    health: HealthView,
    #[serde(skip_serializing_if = "Option::is_none")]
    policies: Option<&'a [PolicyRates]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    node_rates: Option<&'a [NodeRates]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    hot_keys: Option<Vec<KeyRates<'a>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    denied_keys: Option<Vec<KeyRates<'a>>>,
    nodes: &'a [NodeView],
    shards: &'a [ShardView],
    /// The reasons why fields are absent.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    errors: Vec<&'a String>,
}

#[derive(Serialize)]
struct KeyRates<'a> {
    policy: &'a str,
    key: &'a str,
    checks_per_second: f64,
    denied_per_second: f64,
}

fn key_rates(feed: &Feed<TopKeys>) -> Option<Vec<KeyRates<'_>>> {
    let top = feed.value.as_ref()?;
    let rates = top.keys.iter().map(|key| KeyRates {
        policy: &key.policy,
        key: &key.key,
        checks_per_second: per_second(key.checks, top.window),
        denied_per_second: per_second(key.denials, top.window),
    });
    Some(rates.collect())
}

impl Serialize for Report {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let State { status, rates, hot_keys, denied_keys, .. } = &self.0;
        let mut errors: Vec<&String> =
            [&rates.error, &hot_keys.error, &denied_keys.error].into_iter().flatten().collect();
        errors.dedup();
        let document = Document {
            health: self.0.health(),
            policies: rates.value.as_ref().map(|sample| &sample.policies[..]),
            node_rates: rates.value.as_ref().map(|sample| &sample.nodes[..]),
            hot_keys: key_rates(hot_keys),
            denied_keys: key_rates(denied_keys),
            nodes: status.value.as_ref().map_or(&[], |status| &status.nodes),
            shards: status.value.as_ref().map_or(&[], |status| &status.shards),
            errors,
        };
        document.serialize(to)
    }
}

impl View for Report {
    fn table(&self) -> String {
        let state = &self.0;
        let others = [panels::hot_keys, panels::denied_keys, panels::nodes, panels::shards].map(|panel| panel(state));
        let tables: String = [panels::policies(state, Order::Checks)].iter().chain(&others).map(plain).collect();
        tables + &state.health().table()
    }
}

/// Renders a panel in full, without its sparklines.
fn plain(panel: &Panel) -> String {
    let caveat = panel.caveat.as_ref().map(|caveat| format!(" ({caveat})")).unwrap_or_default();
    if panel.rows.is_empty() {
        return format!("{}{caveat}: {}\n\n", panel.title, panel.placeholder);
    }
    let columns = || panel.columns.iter().enumerate().filter(|(_, column)| column.kind != Kind::Sparkline);
    let header: Vec<&str> = columns().map(|(_, column)| column.title).collect();
    let right: Vec<&str> =
        columns().filter(|(_, it)| matches!(it.kind, Kind::Number(_))).map(|(_, it)| it.title).collect();
    let rows = panel.rows.iter().map(|row| columns().map(|(at, _)| row[at].text()));
    format!("{}{caveat}\n{}\n", panel.title, table(&header, &right, rows))
}
