//! Draws the conclusion from one round of the contacts' answers, and names every reason for which a node can wait.

use std::time::Duration;

use quorate_core::NodeId;
use quorate_proto::v1;
use tonic::Status;

use crate::caps;
use crate::identity::ClusterId;
use crate::node::candidate::Candidate;
use crate::node::failure::Failure;
use crate::node::member_file::same_nodes;
use crate::settings::FormingSettings;
use crate::transport::JoinError;

/// The result of a survey that lets the node proceed.
pub(super) enum Finding {
    /// One cluster exists, and these of its members are running.
    Cluster { id: ClusterId, members: Vec<Candidate> },
    /// Every contact answered, none holds a cluster, and the initial members have the same settings.
    Empty(Vec<Candidate>),
}

/// The reason why a node is not a member yet.
#[derive(Debug, thiserror::Error)]
pub(super) enum Wait {
    #[error("waiting for {} to answer; no cluster is founded until all of them do ({})", count(.0), .0.join("; "))]
    Unanswered(Vec<String>),
    #[error("waiting for the initial members to form the cluster; this node is not one of them, and will join it")]
    NotListed,
    #[error(
        "all initial members answer; listening for {:?} for members of an earlier cluster",
        caps::FORM_QUIET_PERIOD
    )]
    Quiet,
    #[error("waiting for {0} to agree to found the cluster; if this lasts, its log has the reason")]
    Agreement(String),
    #[error("waiting for {0} to found the cluster; if this lasts, its log has the reason")]
    Coordinator(String),
    #[error("the cluster is being founded; waiting for its first members to activate this node")]
    Activation,
    #[error("cannot found the cluster yet: {0}")]
    Bootstrap(String),
    #[error("cannot join the cluster yet: {0}")]
    Join(JoinError),
    #[error("{address} is joining cluster {cluster}, but no member of that cluster answers; start them")]
    OnlyJoining { address: String, cluster: ClusterId },
    #[error(
        "refusing to form a cluster: {setting} is {theirs} on {address}, but {ours} on this node; give all initial \
         members the same value, and restart those that you change"
    )]
    Differs { setting: &'static str, address: String, theirs: String, ours: String },
    #[error(
        "refusing to join: {0} and {1} are members of different clusters; correct initial_members and join, or stop \
         the node that does not belong here"
    )]
    TwoClusters(String, String),
    #[error(
        "refusing to found a cluster: a member of cluster {0} has called this node as one of its own. To join that \
         cluster, name a running member in `join`; if it is gone for good, restart this node"
    )]
    Called(ClusterId),
    #[error(
        "this data directory is reserved for cluster {0}, but the other nodes belong to another; check \
         initial_members, or start this node with a new data directory"
    )]
    ReservedElsewhere(ClusterId),
    #[error(
        "the cluster knows this address as {0}, but the data directory is empty, and an ID is never reused. Mount \
         the original directory if it still exists, but never an older copy. Otherwise run \
         `quorate node remove {0} --no-wait`, or restart this node with `rejoin`; it then joins under a new ID"
    )]
    DataLost(NodeId),
    /// Waiting would not help, so the node must exit.
    #[error(transparent)]
    Fatal(Failure),
}

fn count(problems: &[String]) -> String {
    if problems.len() == 1 { "1 node".to_owned() } else { format!("{} nodes", problems.len()) }
}

impl Wait {
    /// Returns whether the wait is unlikely to end unless an operator acts.
    pub(super) fn needs_operator(&self) -> bool {
        use Wait::{Activation, Agreement, Coordinator, NotListed, Quiet, Unanswered};
        !matches!(self, Unanswered(_) | NotListed | Quiet | Agreement(_) | Coordinator(_) | Activation)
    }

    /// Returns the delay before the next survey.
    pub(super) fn retry_delay(&self) -> Duration {
        match self {
            Wait::Join(JoinError::Refused(_)) => caps::JOIN_REFUSED_RETRY_DELAY,
            _ if self.needs_operator() => caps::JOIN_RETRY_DELAY,
            _ => caps::FORM_SURVEY_INTERVAL,
        }
    }
}

/// Returns the answers if there is one from every node.
pub(super) fn all_answered(answers: Vec<Result<Candidate, Status>>) -> Result<Vec<Candidate>, Wait> {
    let problems: Vec<String> = answers.iter().filter_map(|one| Some(one.as_ref().err()?.message().into())).collect();
    if quorate_core::planted!(MajorityBootstrapsCluster) && problems.len() * 2 < answers.len() {
        return Ok(answers.into_iter().flatten().collect());
    }
    if problems.is_empty() { Ok(answers.into_iter().flatten().collect()) } else { Err(Wait::Unanswered(problems)) }
}

/// Concludes from the `answers` of all contacts of the node that advertises `own`.
pub(super) fn conclude(
    own: &String,
    settings: &FormingSettings,
    answers: Vec<Result<Candidate, Status>>,
) -> Result<Finding, Wait> {
    let answered = || answers.iter().flatten();
    let members: Vec<Candidate> = answered().filter(|one| one.began).cloned().collect();
    if let Some((first, id)) = members.first().and_then(|first| Some((first, first.cluster?))) {
        return match members.iter().find(|other| other.cluster != first.cluster) {
            Some(other) => Err(Wait::TwoClusters(first.address.clone(), other.address.clone())),
            None => Ok(Finding::Cluster { id, members }),
        };
    }
    if let Some((joining, cluster)) = answered().find_map(|one| Some((one, one.held_cluster()?))) {
        return Err(Wait::OnlyJoining { address: joining.address.clone(), cluster });
    }
    let mut listed = answered().filter(|one| settings.initial_members.contains(&one.address));
    listed.try_for_each(|one| ensure_same_settings(settings, one))?;
    let all = all_answered(answers)?;
    if settings.initial_members.contains(own) { Ok(Finding::Empty(all)) } else { Err(Wait::NotListed) }
}

fn ensure_same_settings(ours: &FormingSettings, other: &Candidate) -> Result<(), Wait> {
    let v1::Forming { members, shards, replicas, .. } = other.forming.clone().unwrap_or_default();
    let list = |members: &[String]| (!members.is_empty()).then(|| members[..members.len().min(caps::NODES)].join(","));
    let number = |number: u32| (number > 0).then(|| number.to_string());
    let (setting, theirs, ours) = if !same_nodes(&members, &ours.initial_members) {
        ("initial_members", list(&members), list(&ours.initial_members))
    } else if shards != ours.initial_shards {
        ("initial_shards", number(shards), number(ours.initial_shards))
    } else if replicas != ours.initial_replicas {
        ("initial_replicas", number(replicas), number(ours.initial_replicas))
    } else {
        return Ok(());
    };
    let [theirs, ours] = [theirs, ours].map(|value| value.unwrap_or_else(|| "not set".to_owned()));
    Err(Wait::Differs { setting, address: other.address.clone(), theirs, ours })
}
