//! Collects the files of a bundle. A call that fails is recorded, and the others go on.

use std::collections::BTreeSet;
use std::env::consts::{ARCH, OS};

use jiff::Timestamp;
use quorate_client::admin::{Admin, NodeDiagnostics, NodeReport, NodeSetting};
use quorate_client::{Error, address};
use quorate_core::policy::file as policy_file;
use quorate_core::text::escape;
use serde::Serialize;
use tokio::task::{JoinSet, LocalSet};

use super::{Bundle, Missing};
use crate::connect;
use crate::exit::Failure;
use crate::global::Global;
use crate::views::cluster::StatusView;
use crate::views::health::HealthView;
use crate::views::upgrade::VersionedStatusView;

type Report = NodeReport<NodeDiagnostics>;

/// The contents of `manifest.json`.
#[derive(Serialize)]
struct Manifest {
    created_at: String,
    tool_version: &'static str,
    tool_platform: String,
    endpoints: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_version: Option<u32>,
    nodes: Vec<NodeVersion>,
    missing: Vec<Missing>,
}

#[derive(Serialize)]
struct NodeVersion {
    id: u64,
    address: String,
    reachable: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    version: String,
}

/// Asks the cluster, and each endpoint that the cluster's answer does not cover. Fails only if the options are invalid.
pub(crate) async fn collect(global: &Global, time: Timestamp) -> Result<Bundle, Failure> {
    let (admin, mut bundle) = (connect::admin(global)?, Bundle::default());
    let mut manifest = Manifest {
        created_at: time.strftime("%FT%TZ").to_string(),
        tool_version: env!("CARGO_PKG_VERSION"),
        tool_platform: format!("{ARCH}-{OS}"),
        endpoints: global.nodes(),
        cluster_version: None,
        nodes: Vec::new(),
        missing: Vec::new(),
    };
    let (mut reports, mut failure, mut others) = (Vec::new(), None, global.nodes());
    match admin.status().await {
        Ok(status) => {
            let (cluster_version, status) = (status.cluster_version, StatusView::from(status));
            bundle.add_view("status", &VersionedStatusView::new(&status, cluster_version));
            bundle.add_view("health", &HealthView::from(&status));
            others = connect::with_all_nodes(global, &status).nodes();
            manifest.cluster_version = status.in_cluster.then_some(cluster_version);
            manifest.nodes.extend(status.nodes.into_iter().map(|node| NodeVersion {
                id: node.id,
                address: node.address,
                reachable: node.reachable,
                version: node.version,
            }));
            reports = Box::pin(add_policies_and_ask_nodes(&admin, &mut bundle)).await;
        }
        Err(error) => {
            bundle.miss("status", error.to_string());
            failure = Some(error.into());
        }
    }
    // A node that is cut off, or in no cluster, may still answer this tool.
    others.retain(|other| !reports.iter().any(|it| it.report.is_some() && address::is_same(&it.address, other)));
    for (endpoint, answer) in ask_each(global, others).await? {
        match answer {
            Ok(report) => reports.extend(report),
            Err(_) if reports.iter().any(|report| address::is_same(&report.address, &endpoint)) => {}
            Err(error) => bundle.miss(format!("the settings and metrics of {endpoint}"), error.to_string()),
        }
    }
    add_nodes(&mut bundle, reports);
    bundle.failure = failure.filter(|_| bundle.files.is_empty());
    manifest.missing.clone_from(&bundle.missing);
    bundle.add_json("manifest.json", &manifest);
    Ok(bundle)
}

async fn add_policies_and_ask_nodes(admin: &Admin, bundle: &mut Bundle) -> Vec<Report> {
    let (policies, reports) = tokio::join!(admin.policies().list(), admin.diagnostics());
    match policies {
        Ok(policies) => {
            let text = policy_file::write(policies.as_slice());
            bundle.add(
                "policies.toml",
                format!("# Policy set {}, without its overrides.\n\n{text}", policies.version().0),
            );
        }
        Err(error) => bundle.miss("the policies", error.to_string()),
    }
    // After a failure, each node is asked directly, and its own error is recorded.
    reports.unwrap_or_default()
}

/// Asks each of the `endpoints` for its own report, all at once.
async fn ask_each(
    global: &Global,
    endpoints: Vec<String>,
) -> Result<Vec<(String, Result<Option<Report>, Error>)>, Failure> {
    let (local, mut calls) = (LocalSet::new(), JoinSet::new());
    for endpoint in endpoints {
        let admin = connect::admin_at(global, vec![endpoint.clone()])?;
        calls.spawn_local_on(async move { (endpoint, admin.local_diagnostics().await) }, &local);
    }
    let mut answers = local.run_until(calls.join_all()).await;
    answers.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(answers)
}

/// Adds a directory for each node that has a report, and records the others as missing.
fn add_nodes(bundle: &mut Bundle, mut reports: Vec<Report>) {
    reports.sort_by_key(|node| node.report.is_none());
    let mut seen = BTreeSet::new();
    for node in reports.into_iter().filter(|node| seen.insert((node.id, node.address.clone()))) {
        let Some(report) = node.report else {
            bundle.miss(format!("the settings and metrics of n{} ({})", node.id.0, node.address), node.problem);
            continue;
        };
        let directory = directory(node.id.0, &node.address);
        bundle.add(format!("{directory}/settings.toml"), report.settings.iter().map(setting_line).collect());
        bundle.add(format!("{directory}/metrics.txt"), escape::lines(&report.metrics).into_owned());
        let build = [format!("build: {}", report.build), format!("platform: {}", report.platform)];
        bundle.add(format!("{directory}/build.txt"), escaped_lines(&build));
        bundle.add(format!("{directory}/warnings.txt"), escaped_lines(&report.warnings));
    }
}

fn escaped_lines(lines: &[String]) -> String {
    lines.iter().map(|line| escape::line(line) + "\n").collect()
}

/// Returns a node's directory. The address comes from the node, so it must not be able to name another path.
fn directory(id: u64, address: &str) -> String {
    let address = address.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.' && c != '-', "_");
    if id == 0 { format!("nodes/unassigned-{address}") } else { format!("nodes/n{id}-{address}") }
}

fn setting_line(NodeSetting { name, value, source, .. }: &NodeSetting) -> String {
    let line = match (value.as_str(), source.as_str()) {
        ("", _) => format!("# {name} is not set"),
        (_, "") => format!("{name} = {value}  # default"),
        _ => format!("{name} = {value}  # {source}"),
    };
    format!("{}\n", escape::line(&line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_cannot_leave_the_directory_of_the_nodes() {
        assert_eq!(directory(3, "[::1]:7600"), "nodes/n3-___1__7600");
        assert_eq!(directory(0, "../../x\n"), "nodes/unassigned-.._.._x_");
    }
}
