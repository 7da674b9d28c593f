//! `quorate node`: lists, inspects, drains, removes and replaces nodes.

use clap::{Args, Subcommand};
use quorate_client::admin::{MembershipState, NodeRemoval};
use quorate_core::NodeId;

use super::removed_certificate::{CertificateOptions, NodeCertificate};
use crate::connect;
use crate::consent::Consent;
use crate::diagnose::{
    first_warning, group_names, groups_needing, removal_blocker, replica_count, warns_only_of_links,
};
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::names::NodeName;
use crate::output::{note, show};
use crate::progress::{DrainTracker, Progress, RemovalTracker, still_holds};
use crate::views::cluster::{NodeView, StatusView};
use crate::views::node::{NodeInfoView, NodeOutcome, NodeOutcomeView, NodesView};
use crate::wait::{WaitOptions, WaitOutcome};

/// The subcommands of `node`.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List all nodes
    Ls,
    /// Show a node and its replicas
    Info(InfoArgs),
    /// Stop a node gracefully, as SIGTERM does: transfer its leaderships and finish requests in flight
    Drain(DrainArgs),
    /// Permanently remove a node, running or not: its replicas move to other nodes, then it stops
    Remove(RemoveArgs),
    /// Permanently remove a node and move its replicas to another node
    Replace(ReplaceArgs),
}

/// Arguments of `node info`.
#[derive(Debug, Args)]
pub(crate) struct InfoArgs {
    /// Node to show, as n3, 3 or host:port
    #[arg(value_name = "NODE")]
    node: NodeName,
}

/// Arguments of `node drain`.
#[derive(Debug, Args)]
pub(crate) struct DrainArgs {
    /// Node to drain, as n3, 3 or host:port
    #[arg(value_name = "NODE")]
    node: NodeName,
    /// Drain even if shards would lose their quorum or depend on a sick node; asks for confirmation
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    wait_options: WaitOptions,
}

/// Arguments of `node remove`.
#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// Node to remove, as n3, 3 or host:port
    #[arg(value_name = "NODE")]
    node: NodeName,
    /// Cancel a removal that has not finished yet
    #[arg(long, conflicts_with_all = ["cert", "keep_cert"])]
    undo: bool,
    #[command(flatten)]
    options: RemovalOptions,
}

/// The options that `node remove` and `node replace` share.
#[derive(Debug, Args)]
struct RemovalOptions {
    #[command(flatten)]
    certificate: CertificateOptions,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    wait_options: WaitOptions,
}

/// Arguments of `node replace`.
#[derive(Debug, Args)]
pub(crate) struct ReplaceArgs {
    /// Node to remove, as n3, 3 or host:port
    #[arg(value_name = "OLD")]
    old: NodeName,
    /// Node that takes over the replicas, as n4, 4 or host:port
    #[arg(long, value_name = "NEW")]
    with: NodeName,
    /// Wait for NEW to join, so that the cluster does not take it for growth and split shards; start NEW afterward
    #[arg(long, conflicts_with = "no_wait")]
    await_join: bool,
    #[command(flatten)]
    options: RemovalOptions,
}

/// Runs a `node` subcommand.
///
/// # Errors
/// Fails if the node is unknown, the operator does not confirm, or the cluster is unreachable or rejects the request.
pub(crate) async fn run(global: &Global, command: NodeCommand) -> Outcome {
    match command {
        NodeCommand::Ls => {
            show(global.output, &NodesView { nodes: connect::cluster(global).await?.nodes })?;
            Ok(Code::Ok)
        }
        NodeCommand::Info(args) => {
            let status = connect::cluster(global).await?;
            show(global.output, &NodeInfoView::new(&status, args.node.find(&status)?))?;
            Ok(Code::Ok)
        }
        NodeCommand::Drain(args) => drain(global, args).await,
        NodeCommand::Remove(args) if args.undo => cancel_removal(global, &args.node).await,
        NodeCommand::Remove(args) => remove(global, &args.node, None, args.options).await,
        NodeCommand::Replace(args) if args.await_join => replace_on_join(global, args).await,
        NodeCommand::Replace(args) => remove(global, &args.old, Some(&args.with), args.options).await,
    }
}

fn outcome_view(node: &NodeView, state: NodeOutcome) -> NodeOutcomeView {
    NodeOutcomeView { node: node.id, address: node.address.clone(), state, waits_for: None }
}

async fn drain(global: &Global, args: DrainArgs) -> Outcome {
    if args.force {
        args.consent.ensure_possible()?;
    }
    let status = connect::cluster(global).await?;
    let node = args.node.find(&status)?;
    if !node.reachable {
        let message =
            format!("{} is unreachable and cannot be drained; run `quorate cluster health` for details", node.name());
        return Err(Failure::new(Code::Unreachable, message));
    }
    if args.force {
        args.consent.ask(&status.name, &drain_plan(&status, node))?;
    }
    let others = connect::prefer_other_nodes(global, &status, node);
    connect::admin(&others)?.node_drain(NodeId(node.id), args.force).await?;
    // Wait until the node has stopped, so that an immediate restart does not find it still running. Only another node
    // can observe that.
    let has_observer = status.nodes.iter().any(|other| other.id != node.id && other.reachable);
    let outcome = match has_observer {
        true => {
            let mut tracker = DrainTracker::new(node);
            args.wait_options.wait(&others, |status| tracker.progress(status)).await?
        }
        false => WaitOutcome::NotWaited,
    };
    let (code, state) =
        (outcome.code(), if outcome == WaitOutcome::Done { NodeOutcome::Stopped } else { NodeOutcome::Draining });
    show(global.output, &NodeOutcomeView { waits_for: outcome.waits_for(), ..outcome_view(node, state) })?;
    Ok(code)
}

/// Cancels a removal in progress.
async fn cancel_removal(global: &Global, node: &NodeName) -> Outcome {
    let status = connect::cluster(global).await?;
    let node = node.find(&status)?;
    let undo = NodeRemoval { node: NodeId(node.id), undo: true, ..NodeRemoval::default() };
    connect::admin(global)?.node_remove(undo).await?;
    show(global.output, &outcome_view(node, NodeOutcome::Member))?;
    Ok(Code::Ok)
}

async fn remove(global: &Global, node: &NodeName, replacement: Option<&NodeName>, options: RemovalOptions) -> Outcome {
    options.consent.ensure_possible()?;
    let status = connect::cluster(global).await?;
    let node = node.find(&status)?;
    let replacement = replacement.map(|replacement| replacement.find(&status)).transpose()?;
    if replacement.is_some_and(|replacement| replacement.id == node.id) {
        return Err(Failure::usage(format!("n{} cannot replace itself", node.id)));
    }
    let certificate = options.certificate.prepare(global, &status, node, options.wait_options.waits()).await?;
    let plan = removal_plan(&status, node, replacement);
    options.consent.ask(&status.name, &format!("{plan}{}", certificate.plan()))?;
    carry_out_removal(global, &status, node, replacement, certificate, options.wait_options).await
}

/// Replaces a node by one that has yet to join. It asks first, so that the removal starts right after the join.
async fn replace_on_join(global: &Global, ReplaceArgs { old, with, options, .. }: ReplaceArgs) -> Outcome {
    options.consent.ensure_possible()?;
    let status = connect::cluster(global).await?;
    if with.find(&status).is_ok() {
        return remove(global, &old, Some(&with), options).await;
    }
    let node = old.find(&status)?;
    let certificate = options.certificate.prepare(global, &status, node, true).await?;
    let plan = format!("{} will be removed permanently as soon as its replacement has joined", node.name());
    options.consent.ask(&status.name, &format!("{plan}{}", certificate.plan()))?;
    let joined = options.wait_options.poll(global, |status| match with.find(status) {
        Ok(new) if new.standing == MembershipState::Member => Progress::Done,
        _ => Progress::Pending("waiting for the new node to join; start it now".to_owned()),
    });
    if joined.await? != WaitOutcome::Done {
        return Err(Failure::new(
            Code::NotFound,
            "the new node has not joined within --wait; nothing was changed: check its log and its address",
        ));
    }
    let status = connect::cluster(global).await?;
    let (node, replacement) = (old.find(&status)?, with.find(&status)?);
    let certificate = certificate.unless_shared(&status, node);
    carry_out_removal(global, &status, node, Some(replacement), certificate, options.wait_options).await
}

async fn carry_out_removal(
    global: &Global,
    status: &StatusView,
    node: &NodeView,
    replacement: Option<&NodeView>,
    certificate: NodeCertificate,
    wait_options: WaitOptions,
) -> Outcome {
    // Prefer the other nodes as endpoints, because this one stops when the removal completes.
    let global = connect::prefer_other_nodes(global, status, node);
    let replacement = replacement.map(|replacement| NodeId(replacement.id));
    let removal = NodeRemoval { node: NodeId(node.id), heir: replacement, undo: false };
    if let Some(heir) = connect::admin(&global)?.start_node_removal(removal).await?.short_of_memory {
        note(&format!(
            "quorate: warning: {heir} has too little memory for the state that it takes over, so new keys may be refused; \
             restart it with a larger `memory.state_bytes`, or add a node"
        ));
    }
    let mut tracker = RemovalTracker::new(node.id);
    let outcome = wait_options.wait(&global, |status| tracker.progress(status)).await?;
    let (code, is_gone) = (outcome.code(), outcome == WaitOutcome::Done);
    show(global.output, &removal_outcome(status, node, outcome))?;
    certificate.finish(&global, is_gone).await?;
    Ok(code)
}

/// Builds the output of a removal. `status` is the cluster's status from before the removal started.
fn removal_outcome(status: &StatusView, node: &NodeView, outcome: WaitOutcome) -> NodeOutcomeView {
    match outcome {
        WaitOutcome::Done => outcome_view(node, NodeOutcome::Gone),
        WaitOutcome::TimedOut(what) => {
            NodeOutcomeView { waits_for: Some(what), ..outcome_view(node, NodeOutcome::Leaving) }
        }
        WaitOutcome::NotWaited => {
            let waits_for = removal_blocker(status, node.id).map(|why| format!("{}: {why}", still_holds(node)));
            NodeOutcomeView { waits_for, ..outcome_view(node, NodeOutcome::Leaving) }
        }
    }
}

/// Describes the consequences of a forced drain, for the confirmation prompt.
fn drain_plan(status: &StatusView, node: &NodeView) -> String {
    let needed = groups_needing(status, node.id);
    let mut others = status.nodes.iter().filter(|other| other.id != node.id);
    let consequence = if !needed.is_empty() {
        format!("{} will be unavailable until quorum is restored", group_names(&needed))
    } else if let Some((other, warning)) = others.find_map(|other| Some((other.id, first_warning(other)?))) {
        format!("enough replicas are left, but checks may fail because n{other} has a warning ({warning})")
    } else {
        "all of its shards keep their quorum".into()
    };
    format!("{} will stop; {consequence}", node.name())
}

/// Describes the consequences of a removal, for the confirmation prompt.
fn removal_plan(status: &StatusView, node: &NodeView, replacement: Option<&NodeView>) -> String {
    let to = replacement.map_or("other nodes".to_owned(), NodeView::name);
    let blocker = match removal_blocker(status, node.id) {
        Some(problem) => format!(". The removal cannot start yet: {problem}"),
        None => match replacement.map(|replacement| (replacement, first_warning(replacement))) {
            Some((replacement, _)) if !replacement.reachable => {
                format!(". While n{} is unreachable, replicas go to other nodes instead", replacement.id)
            }
            Some((replacement, _)) if !node.is_connected() && warns_only_of_links(replacement) => String::new(),
            Some((replacement, Some(warning))) => {
                format!(". While n{} has a warning ({warning}), replicas go to other nodes instead", replacement.id)
            }
            _ => String::new(),
        },
    };
    let stops = if node.reachable { ", then it will stop" } else { "" };
    let (name, count) = (node.name(), replica_count(node.replicas));
    if blocker.is_empty()
        && node.replicas > 0
        && status.shards_on(node.id).all(|shard| shard.replicas.len() == status.nodes.len())
    {
        return format!("{name} will be removed permanently: its {count} will be dropped, not replaced{stops}");
    }
    format!("{name} will be removed permanently: its {count} will move to {to}{stops}{blocker}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::views::fixtures::{kill, status, view, warn};

    #[test]
    fn confirmation_prompt_describes_the_consequences() {
        let mut three = status(3, &[&[1, 2, 3], &[2, 1, 3]]);
        let plan = |status: &StatusView| removal_plan(status, &status.nodes[2], None);
        assert_eq!(
            plan(&view(three.clone())),
            "n3 (127.0.0.1:7602) will be removed permanently: its 2 replicas will move to other nodes, then it will \
             stop. The removal cannot start yet: every other node already has a replica of these shards; start another \
             node with --join"
        );
        let five = view(status(5, &[&[1, 2, 3]]));
        assert_eq!(
            removal_plan(&five, &five.nodes[2], Some(&five.nodes[4])),
            "n3 (127.0.0.1:7602) will be removed permanently: its 1 replica will move to n5 (127.0.0.1:7604), then it \
             will stop"
        );
        let mut dead = status(5, &[&[1, 2, 3]]);
        kill(&mut dead, 5);
        let dead = view(dead);
        let plan = removal_plan(&dead, &dead.nodes[2], Some(&dead.nodes[4]));
        assert!(
            plan.ends_with("then it will stop. While n5 is unreachable, replicas go to other nodes instead"),
            "{plan}"
        );
        let mut with_warning = status(5, &[&[1, 2, 3]]);
        warn(&mut with_warning.nodes[0], "its disk is slow", "replace it");
        let with_warning = view(with_warning);
        let plan = removal_plan(&with_warning, &with_warning.nodes[2], Some(&with_warning.nodes[4]));
        let expected =
            "then it will stop. While n5 has a warning (its disk is slow), replicas go to other nodes instead";
        assert!(plan.ends_with(expected), "{plan}");
        assert_eq!(
            drain_plan(&five, &five.nodes[2]),
            "n3 (127.0.0.1:7602) will stop; all of its shards keep their quorum"
        );
        assert_eq!(
            drain_plan(&with_warning, &with_warning.nodes[2]),
            "n3 (127.0.0.1:7602) will stop; enough replicas are left, but checks may fail because n5 has a warning \
             (its disk is slow)"
        );
        kill(&mut three, 1);
        let two = view(three);
        assert_eq!(
            drain_plan(&two, &two.nodes[1]),
            "n2 (127.0.0.1:7601) will stop; the control group and shards 1, 2 will be unavailable until quorum is \
             restored"
        );
    }

    #[test]
    fn removal_without_waiting_still_reports_a_blocker() {
        let waits_for =
            |status: &StatusView| removal_outcome(status, &status.nodes[2], WaitOutcome::NotWaited).waits_for;
        assert_eq!(waits_for(&view(status(5, &[&[1, 2, 3]]))), None);
        assert_eq!(
            waits_for(&view(status(3, &[&[1, 2, 3], &[2, 1, 3]]))).unwrap(),
            "n3 still holds 2 replicas: every other node already has a replica of these shards; start another node \
             with --join"
        );
    }
}
