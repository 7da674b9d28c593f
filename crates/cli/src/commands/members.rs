//! `quorate cluster check-members`: keeps an orchestrator from deleting a majority's nodes, as in the chart's rollback hook.

use clap::Args;

use crate::connect;
use crate::endpoints::{Nodes, is_listed};
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::output::note;
use crate::views::cluster::{NodeView, StatusView};

/// Arguments of `cluster check-members`.
#[derive(Debug, Args)]
pub(crate) struct CheckMembersArgs {
    /// Nodes that will go on running, as host:port,host:port
    #[arg(long, value_name = "NODES")]
    keep: Nodes,
}

/// Fails if more than one running member is not kept. A cluster that is down passes, so that it can be repaired.
pub(super) async fn check(global: &Global, args: CheckMembersArgs) -> Outcome {
    match connect::cluster(global).await {
        Ok(status) if status.groups().any(|group| group.leader != 0) => ensure_kept(&status, &args.keep.0)?,
        Ok(_) => note("quorate: warning: the members were not checked, because the cluster has no quorum"),
        Err(failure) => note(&format!("quorate: warning: the members were not checked: {}", failure.message)),
    }
    Ok(Code::Ok)
}

fn ensure_kept(status: &StatusView, keep: &[String]) -> Result<(), Failure> {
    let is_deleted = |node: &&NodeView| node.reachable && !is_listed(keep, &node.address);
    let deleted = Vec::from_iter(status.nodes.iter().filter(is_deleted).map(NodeView::name));
    if deleted.len() <= 1 {
        return Ok(());
    }
    let message = format!(
        "{} running members would be deleted at once, so shards could lose their quorum: {}; first remove each with \
         `quorate node remove`",
        deleted.len(),
        deleted.join(", ")
    );
    Err(Failure::new(Code::Conflict, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::views::fixtures::{kill, status, view};

    #[test]
    fn at_most_one_running_member_may_be_deleted() {
        let keep = [7600, 7601, 7602].map(|port| format!("127.0.0.1:{port}"));
        let mut five = status(5, &[&[1, 2, 3]]);
        let refusal = ensure_kept(&view(five.clone()), &keep).unwrap_err();
        assert_eq!(refusal.code, Code::Conflict);
        assert!(refusal.message.contains("n4 (127.0.0.1:7603), n5 (127.0.0.1:7604)"), "{}", refusal.message);
        kill(&mut five, 5);
        assert!(ensure_kept(&view(five), &keep).is_ok());
    }
}
