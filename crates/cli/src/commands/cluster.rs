//! `quorate cluster`: initializes a cluster, reports its status and health, transfers leadership, and raises the
//! cluster version, the shard count or the shards' time.

use std::time::SystemTime;

use clap::{Args, Subcommand};
use quorate_client::admin::NewCluster;
use quorate_core::text::number::{parse_whole, whole_in};
use quorate_core::{NodeId, ShardId, caps};

use super::members::{self, CheckMembersArgs};
use super::split::{ReshardArgs, reshard};
use crate::argument_error::ArgumentError;
use crate::consent::Consent;
use crate::endpoints::Nodes;
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::names::{NodeName, cluster, group};
use crate::output::{note, show};
use crate::views::capacity::{CapacityView, HealthWithCapacity, kept_totals};
use crate::views::cluster::{InitView, StatusView};
use crate::views::health::HealthView;
use crate::views::shard::{LeaderView, TimeAdvanceView};
use crate::views::upgrade::{UpgradeView, VersionedStatusView, retention_text};
use crate::{connect, human};

/// The subcommands of `cluster`.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Create a cluster from new nodes; safe to rerun if interrupted
    Init(InitArgs),
    /// Show all nodes and shards; exits 9 if the cluster is unhealthy
    Status,
    /// List problems and how to fix them, or print `healthy`; exits 9 if there are problems
    Health(HealthArgs),
    /// Transfer leadership of a shard, or of the control group, to another replica
    TransferLeader(TransferLeaderArgs),
    /// Raise the cluster version once every node supports it; enables new features and ends rollback
    Upgrade(UpgradeArgs),
    /// Split the widest shards until the cluster has a given number; safe to rerun if interrupted
    Reshard(ReshardArgs),
    /// Make the shards' time jump to clocks that were stepped forward, instead of catching up slowly
    AdvanceTime(AdvanceTimeArgs),
    /// Exit 7 if more than one running member is missing from a list; for an orchestrator, before it deletes nodes
    CheckMembers(CheckMembersArgs),
}

/// Arguments of `cluster init`.
#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// All nodes, as host:port,host:port, using the addresses at which they reach each other
    ///
    /// The request is sent to one of these nodes, unless --endpoints is given.
    #[arg(long, value_name = "NODES")]
    nodes: Nodes,
    /// Name of the cluster: letters, digits and hyphens
    #[arg(long, value_name = "NAME", default_value = "quorate", value_parser = cluster)]
    name: String,
    /// Number of shards to begin with [default: 1, or one per node if there are more nodes than replicas]
    #[arg(long, value_name = "COUNT", value_parser = whole_in(1..=caps::SHARDS))]
    shards: Option<u32>,
    /// Replicas per shard: 1, 3 or 5, tolerating 0, 1 or 2 failed nodes [default: 3, or one per node until enough nodes
    /// join]
    #[arg(long, value_name = "COUNT", value_parser = replicas)]
    replicas: Option<u32>,
}

fn replicas(text: &str) -> Result<u32, ArgumentError> {
    let count = parse_whole(text)
        .ok()
        .and_then(|count| u32::try_from(count).ok())
        .filter(|count: &u32| caps::REPLICA_COUNTS.contains(&(*count as usize)));
    count.ok_or_else(|| ArgumentError::Rule(format!("must be {}", caps::REPLICA_COUNTS_TEXT).into()))
}

/// Arguments of `cluster health`.
#[derive(Debug, Args)]
pub(crate) struct HealthArgs {
    /// Also send a zero-cost check to every shard and report its latency
    #[arg(long)]
    probe: bool,
    /// Also show the rates of calls and the numbers of keys that the memory sustains, and what it holds now
    #[arg(long)]
    capacity: bool,
    /// Also require replicas, zones, TLS, a recent backup and fast enough disks, and count advice as problems
    #[arg(long)]
    production: bool,
}

/// Arguments of `cluster transfer-leader`.
#[derive(Debug, Args)]
pub(crate) struct TransferLeaderArgs {
    /// Shard number, or `control` for the control group
    #[arg(long, value_name = "SHARD", value_parser = group)]
    shard: ShardId,
    /// New leader, as n3, 3 or host:port
    #[arg(long, value_name = "NODE")]
    to: NodeName,
}

/// Arguments of `cluster upgrade`.
#[derive(Debug, Args)]
pub(crate) struct UpgradeArgs {
    #[command(flatten)]
    consent: Consent,
}

/// Arguments of `cluster advance-time`.
#[derive(Debug, Args)]
pub(crate) struct AdvanceTimeArgs {
    #[command(flatten)]
    consent: Consent,
}

/// Runs a `cluster` subcommand.
///
/// # Errors
/// Fails if the arguments are invalid, or if the cluster is unreachable or rejects the request.
pub(crate) async fn run(global: &Global, command: ClusterCommand) -> Outcome {
    match command {
        ClusterCommand::Init(args) => init(global, args).await,
        ClusterCommand::Status => status(global).await,
        ClusterCommand::Health(args) => health(global, args).await,
        ClusterCommand::TransferLeader(args) => transfer_leader(global, args).await,
        ClusterCommand::Upgrade(args) => upgrade(global, args.consent).await,
        ClusterCommand::Reshard(args) => reshard(global, args).await,
        ClusterCommand::AdvanceTime(args) => advance_time(global, args.consent).await,
        ClusterCommand::CheckMembers(args) => members::check(global, args).await,
    }
}

async fn init(global: &Global, args: InitArgs) -> Outcome {
    let nodes = args.nodes.0;
    if args.replicas.is_some_and(|replicas| replicas as usize > nodes.len()) {
        return Err(Failure::usage(format!(
            "--replicas cannot exceed the number of nodes ({}): a node holds at most one replica of a shard",
            nodes.len()
        )));
    }
    let new = NewCluster { nodes, name: Some(args.name), shards: args.shards, replicas: args.replicas };
    let created = connect::cluster_init(global, new).await?;
    show(global.output, &InitView::from(created))?;
    Ok(Code::Ok)
}

async fn status(global: &Global) -> Outcome {
    let status = connect::admin(global)?.status().await?;
    let (cluster_version, view) = (status.cluster_version, StatusView::from(status));
    show(global.output, &VersionedStatusView::new(&view, cluster_version))?;
    for problem in &view.problems {
        note(&format!("quorate: {problem}"));
    }
    if view.in_cluster && !view.healthy {
        note("quorate: run `quorate cluster health` for suggested fixes");
    }
    Ok(if view.healthy { Code::Ok } else { Code::Unhealthy })
}

async fn health(global: &Global, args: HealthArgs) -> Outcome {
    let admin = connect::admin(global)?;
    let cluster = admin.status().await?;
    let mut capacity = None;
    if args.capacity {
        // Health must answer even if the policies cannot be read.
        let policies = admin.policies().list().await;
        capacity = Some(CapacityView::new(&cluster, policies.map_or(0, |policies| kept_totals(policies.iter()))));
    }
    let status = StatusView::from(cluster.clone());
    let (mut view, mut probe_failure) = (HealthView::from(&status), None);
    if args.probe && status.in_cluster {
        match connect::probe(global, &status).await {
            Ok(probes) => view = view.with_probes(&status, probes),
            Err(failure) => probe_failure = Some(failure),
        }
    }
    let is_impaired = !view.healthy;
    view.advice.extend(VersionedStatusView::new(&status, cluster.cluster_version).advice());
    if args.production {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        view = view.for_production(&cluster, &status, now.as_micros() as i64);
    }
    let healthy = view.healthy;
    if status.in_cluster && !is_impaired {
        view.advice.extend(Box::pin(connect::plain_secret_advice(&admin)).await);
    }
    if let Some(failure) = &probe_failure {
        view = view.with_probe_failure(&failure.message);
    }
    match capacity {
        Some(capacity) => show(global.output, &HealthWithCapacity { health: view, capacity })?,
        None => show(global.output, &view)?,
    }
    health_outcome(healthy, probe_failure)
}

/// Returns the outcome of `cluster health`. If the cluster is unhealthy, that exit code takes precedence over the code
/// of a failure to probe.
fn health_outcome(healthy: bool, probe_failure: Option<Failure>) -> Outcome {
    let code = if healthy { Code::Ok } else { Code::Unhealthy };
    let Some(failure) = probe_failure else { return Ok(code) };
    let code = if healthy { failure.code } else { code };
    Err(Failure::new(code, format!("cannot probe the shards: {}", failure.message)))
}

async fn transfer_leader(global: &Global, args: TransferLeaderArgs) -> Outcome {
    let status = connect::cluster(global).await?;
    let to = args.to.find(&status)?.id;
    connect::admin(global)?.transfer_leader(args.shard, NodeId(to)).await?;
    show(global.output, &LeaderView { shard: args.shard.0, leader: to })?;
    Ok(Code::Ok)
}

async fn upgrade(global: &Global, consent: Consent) -> Outcome {
    let (status, admin) = (connect::cluster(global).await?, connect::admin(global)?);
    let plan = admin.cluster_upgrade_plan().await?;
    let (from, to) = (plan.previous_version, plan.version);
    if to > from {
        consent.ensure_possible()?;
        if !plan.completed_policies.is_empty() {
            note(&format!("quorate: these policies will get {}", retention_text(&plan.completed_policies)));
        }
        let action = format!(
            "the cluster version will rise from {from} to {to}. This cannot be undone: no node can be rolled back to a \
             release that lacks version {to}, and such a release cannot restore later backups"
        );
        consent.ask(&status.name, &action)?;
    }
    // Name the version, so that the cluster cannot go beyond what the operator has confirmed.
    show(global.output, &UpgradeView::from(admin.cluster_upgrade(Some(to)).await?))?;
    Ok(Code::Ok)
}

async fn advance_time(global: &Global, consent: Consent) -> Outcome {
    let (status, admin) = (connect::cluster(global).await?, connect::admin(global)?);
    let mut advance = admin.advance_time_plan().await?;
    if advance.shards > 0 {
        consent.ensure_possible()?;
        let action = format!(
            "the shards' time will jump forward by up to {}. This cannot be undone. Windows, blocks, overrides, \
             request IDs and reservations that would end in that time end at once, so a retry may be charged again, \
             and an open reservation stays charged at its estimate",
            human::duration(human::micros(advance.longest))
        );
        consent.ask(&status.name, &action)?;
        advance = admin.advance_time().await?;
    }
    show(global.output, &TimeAdvanceView { shards: advance.shards, longest_us: human::micros(advance.longest) })?;
    Ok(Code::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_failure_does_not_hide_the_unhealthy_exit_code() {
        let ends = |healthy, probe_failure: Option<Code>| {
            health_outcome(healthy, probe_failure.map(|code| Failure::new(code, "why")))
                .map_err(|failure| (failure.code, failure.message))
        };
        let why = "cannot probe the shards: why".to_owned();
        assert_eq!(ends(true, None), Ok(Code::Ok));
        assert_eq!(ends(false, None), Ok(Code::Unhealthy));
        assert_eq!(ends(true, Some(Code::Unreachable)), Err((Code::Unreachable, why.clone())));
        assert_eq!(ends(false, Some(Code::Unreachable)), Err((Code::Unhealthy, why)));
    }
}
