//! Restores a backup into one node's data directory. Nodes restored with the same plan form a new cluster.

use std::collections::BTreeSet;
use std::hash::Hasher as _;
use std::io;

use prost::Message as _;
use quorate_core::{GroupId, NodeId, Shard, ShardId, Term};
use quorate_proto::convert::def_to_wire;
use siphasher::sip128::{Hasher128 as _, SipHasher13};

use super::contents::Contents;
use crate::control::{ControlState, NodeInfo};
use crate::disk::Disk;
use crate::identity::Identity;
use crate::log::{Ballot, Log, LogSettings};
use crate::node::MemberFile;
use crate::node::spec::{SpecError, validate_cluster};
use crate::raft::Membership;
use crate::raft::snapshots::SnapshotFiles;
use crate::raft::types::{SnapshotMeta, StoredMembership, log_id};
use crate::services::correction_id;
use crate::settings::is_zone;

/// The layout of the cluster that a backup is restored into. All fields except `me` must be the same on every node.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// `host:port` of every node, in node ID order.
    pub members: Vec<String>,
    /// The zone of each member, or one empty text for none. If empty, each member keeps the zone that its address has in
    /// the backup.
    pub zones: Vec<String>,
    /// This node's address. Must be one of `members`.
    pub me: String,
    /// The new cluster's name. Defaults to the old cluster's name.
    pub name: Option<String>,
    /// Replicas per shard; must not exceed the number of members. Defaults to the old cluster's target, which is
    /// reached once there are enough nodes.
    pub replicas: Option<usize>,
    /// Any text not used for an earlier restore. It is hashed into the cluster ID, so two clusters restored from the
    /// same backup reject each other's nodes.
    pub token: String,
}

/// The result of restoring one data directory.
#[derive(Clone, Debug)]
pub struct Restored {
    /// The node and cluster that the directory belongs to.
    pub identity: Identity,
    /// The shards that this node holds a replica of.
    pub shards: Vec<ShardId>,
}

/// An error in the [`RestoreOptions`].
#[derive(Debug, thiserror::Error)]
enum PlanError {
    #[error(transparent)]
    Cluster(#[from] SpecError),
    #[error("{zones} zones were given for {members} members; give one zone per member")]
    ZoneCount { zones: usize, members: usize },
    #[error(
        "the zone {0:?} is invalid; use up to 64 letters, digits, '-', '_' and '.', as in the node's `zone` setting"
    )]
    InvalidZone(String),
    #[error(
        "the old nodes had zones ({old}), but {member} was not one of those nodes, and a zone cannot be set later; give \
         each member's zone with --zones, or pass --zones '' for none"
    )]
    UnknownZone { member: String, old: String },
    #[error("this node's address {0:?} is not one of the members listed for the restored cluster")]
    NotAMember(String),
    #[error("the token is empty; give any text not used for an earlier restore, the same on all nodes")]
    MissingToken,
}

/// Restores `contents` into an empty data directory, as a node of a new cluster.
///
/// # Errors
/// Returns a message with a remedy if the plan is invalid, the directory is not empty, or the disk fails.
pub async fn restore(disk: Disk, contents: &Contents, plan: &RestoreOptions) -> Result<Restored, String> {
    let describe = |error: io::Error| error.to_string();
    let (me, state) = check(contents, plan).map_err(|error| error.to_string())?;
    if let Some(record) = MemberFile::load(&disk).await.map_err(describe)? {
        return Err(format!("the data directory already belongs to {}; give an empty one", record.identity));
    }
    let cluster = state.cluster();
    let identity = Identity { cluster, node: me };
    let shards: Vec<ShardId> = state.shards_of(me).map(|shard| shard.id).collect();
    let log = Log::open(disk.clone(), identity, LogSettings::default()).await.map_err(|error| error.to_string())?;
    for group in shards.iter().map(|shard| GroupId::from(*shard)).chain([GroupId::CONTROL]) {
        let (saved, copy) =
            contents.data(group).ok_or_else(|| format!("none of the files contains group {}", group.0))?;
        let voters: BTreeSet<NodeId> = match state.shards.iter().find(|shard| GroupId::from(shard.id) == group) {
            Some(shard) => shard.replicas.iter().copied().collect(),
            None => state.control_voters(),
        };
        let last = log_id(saved.term.0, saved.index.0);
        let membership = StoredMembership::new(Some(last), Membership::new_with_defaults(vec![voters], []));
        let meta = SnapshotMeta { last_log_id: Some(last), last_membership: membership };
        let files = SnapshotFiles::new(disk.clone(), cluster, group);
        let written = if group == GroupId::CONTROL {
            let bytes = state.encode();
            files.create(meta, move |to| to.write_all(&bytes)).await
        } else if contents.has_spent_handles(group) {
            let (old, new) = (contents.control().clone(), state.clone());
            files.create(meta, move |to| carry_spent_handles(copy, &old, &new, to)).await
        } else {
            files.create(meta, copy).await
        };
        written.map_err(describe)?;
        // Saving a vote in the last term makes the next leader's term higher than any in the backup.
        let ballot = Ballot { term: Term(saved.term.0), node: me, committed: false };
        log.group(group).save_vote(ballot).await.map_err(|error| error.to_string())?;
    }
    log.close().await;
    // The member file is written last: without it, a node does not start from a partly restored directory.
    let record = MemberFile {
        identity,
        cluster_name: state.name.clone(),
        members: plan.members.clone(),
        ids: Vec::new(),
        began: true,
    };
    record.save(&disk).await.map_err(describe)?;
    Ok(Restored { identity, shards })
}

/// Writes the shard that `copy` yields, with its spent handles also under the IDs that the cluster `new` derives for
/// them. Otherwise a repeated call would get a handle that works once more.
fn carry_spent_handles(
    copy: impl FnOnce(&mut dyn io::Write) -> io::Result<()>,
    old: &ControlState,
    new: &ControlState,
    to: &mut dyn io::Write,
) -> io::Result<()> {
    let mut bytes = Vec::new();
    copy(&mut bytes)?;
    let mut shard = Shard::restore(&mut bytes.as_slice()).map_err(io::Error::other)?;
    drop(bytes);
    shard.rename_corrections(|receipt| (correction_id(old, receipt), correction_id(new, receipt)));
    shard.capture().write(to)
}

/// Returns the identity that [`restore`] would give the data directory. The result depends only on the arguments.
///
/// # Errors
/// Returns a message if the plan is invalid.
pub(crate) fn planned(contents: &Contents, plan: &RestoreOptions) -> Result<Identity, String> {
    let (node, state) = check(contents, plan).map_err(|error| error.to_string())?;
    Ok(Identity { cluster: state.cluster(), node })
}

/// Validates the plan, and returns this node's ID and the new cluster's initial control state.
fn check(contents: &Contents, plan: &RestoreOptions) -> Result<(NodeId, ControlState), PlanError> {
    let members = &plan.members;
    let name = plan.name.clone().unwrap_or_else(|| contents.head().cluster_name.clone());
    validate_cluster(members, &name, plan.replicas)?;
    let zones = zones(contents.control(), plan)?;
    let me = (1..).map(NodeId).zip(members).find(|(_, member)| **member == plan.me).map(|(id, _)| id);
    let me = me.ok_or_else(|| PlanError::NotAMember(plan.me.clone()))?;
    if plan.token.is_empty() {
        return Err(PlanError::MissingToken);
    }
    let replicas = plan.replicas.map_or(contents.control().replicas.max(1), |replicas| replicas as u32);
    let nodes = (1..).map(NodeId).zip(members).zip(zones);
    let nodes = nodes.map(|((id, address), zone)| NodeInfo::new(id, address.clone(), zone));
    let mut state = contents.control().for_restore(name, nodes.collect(), replicas);
    state.begin_gap(contents.shard_time().0);
    state.cluster_id = cluster_id(contents, &state, &plan.token);
    Ok((me, state))
}

/// Returns the zone of each member of the cluster that replaces `old`.
fn zones(old: &ControlState, plan: &RestoreOptions) -> Result<Vec<String>, PlanError> {
    let members = &plan.members;
    if let Some(invalid) = plan.zones.iter().find(|zone| !is_zone(zone)) {
        return Err(PlanError::InvalidZone(invalid.clone()));
    }
    if plan.zones.len() == members.len() {
        return Ok(plan.zones.clone());
    }
    let has_zones = old.nodes.values().any(|node| !node.zone.is_empty());
    if plan.zones == [""] || (plan.zones.is_empty() && !has_zones) {
        return Ok(vec![String::new(); members.len()]);
    }
    if !plan.zones.is_empty() {
        return Err(PlanError::ZoneCount { zones: plan.zones.len(), members: members.len() });
    }
    // While a node replaces another at the same address, the later one counts.
    let kept = |member: &String| match old.nodes.values().rfind(|node| node.address == *member) {
        Some(node) => Ok(node.zone.clone()),
        None => {
            let nodes = Vec::from_iter(old.nodes.values().map(|node| format!("{} in {:?}", node.address, node.zone)));
            Err(PlanError::UnknownZone { member: member.clone(), old: nodes.join(", ") })
        }
    };
    members.iter().map(kept).collect()
}

/// Derives the new cluster's ID from the backup, the initial control state and the token.
///
/// Nodes restored from the same inputs get the same ID. Any difference gives a different ID, so nodes that disagree on
/// replica placement, voters or policies reject each other.
fn cluster_id(contents: &Contents, initial: &ControlState, token: &str) -> [u8; 16] {
    let mut hasher = SipHasher13::new();
    let mut put = |bytes: &[u8]| {
        hasher.write(&(bytes.len() as u64).to_le_bytes());
        hasher.write(bytes);
    };
    put(&contents.head().cluster_id);
    put(&contents.head().saved_at_us.to_le_bytes());
    for group in contents.groups() {
        put(&group.id.0.to_le_bytes());
        put(&group.term.0.to_le_bytes());
        put(&group.index.0.to_le_bytes());
    }
    put(initial.name.as_bytes());
    put(&initial.replicas.to_le_bytes());
    put(&initial.policy_defs().version().0.to_le_bytes());
    initial.policy_defs().iter().for_each(|policy| put(&def_to_wire(policy).encode_to_vec()));
    put(&initial.last_policy.0.to_le_bytes());
    initial.nodes.values().for_each(|node| put(&node.to_wire().encode_to_vec()));
    initial.shards.iter().for_each(|shard| put(&shard.to_wire().encode_to_vec()));
    put(token.as_bytes());
    // Not every build restores such a shard to the same state. Nodes that do must still agree on the ID.
    if contents.groups().any(|group| contents.has_spent_handles(group.id)) {
        put(b"spent handles");
    }
    hasher.finish128().as_bytes()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use quorate_backup::{Group, Head, Writer};
    use quorate_core::{
        AlgorithmDef, Index, Micros, PolicyChange, PolicyDef, PolicyDefs, PolicyId, PolicyVersion, Portion,
        ShardCommand, ShardEntry, ShardVersion, Stamp,
    };

    use super::*;
    use crate::control::ControlCommand;
    use crate::control::state::tests::{put_of, sample_state};

    /// Returns a backup of three nodes and two shards, with `policies` installed in the first shard.
    fn contents(policies: PolicyDefs) -> Contents {
        read(&sample_state(), policies, (2, 40)).unwrap()
    }

    /// Writes and reads a backup with the two sample shards and the given control state. All groups end at the given
    /// term and index.
    fn read(state: &ControlState, policies: PolicyDefs, end: (u64, u64)) -> Result<Contents, String> {
        read_with_entries(state, policies, end, &[])
    }

    /// Like [`read`], with `entries` applied to the second shard.
    fn read_with_entries(
        state: &ControlState,
        policies: PolicyDefs,
        (term, index): (u64, u64),
        entries: &[ShardEntry],
    ) -> Result<Contents, String> {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let head = Head { cluster_id: state.cluster_id, cluster_name: state.name.clone(), ..Head::default() };
        let group = |id| Group { id, term: Term(term), index: Index(index) };
        let mut writer = Writer::begin(Vec::new(), &head).unwrap();
        let shards = [(policies, &[][..]), (PolicyDefs::default(), entries)];
        for (info, (set, entries)) in sample_state().shards.iter().zip(shards) {
            let mut shard = Shard::new(info.id, info.arc);
            shard.apply_command(Term(2), Index(1), Stamp(1), &ShardCommand::ChangePolicies(replacement(&set)));
            for (index, entry) in (2..).map(Index).zip(entries) {
                shard.apply_log_entry(Term(2), index, entry, false).unwrap();
            }
            writer.group(&group(info.id.into())).unwrap();
            shard.capture().write(&mut writer.group_data()).unwrap();
        }
        writer.group(&group(GroupId::CONTROL)).unwrap();
        writer.data(&state.encode()).unwrap();
        file.write_all(&writer.end().unwrap()).unwrap();
        Contents::read(&[file.path().to_owned()])
    }

    fn replacement(policies: &PolicyDefs) -> PolicyChange {
        PolicyChange::new(&PolicyDefs::default(), policies)
    }

    fn plan() -> RestoreOptions {
        let members = ["a:1", "b:1", "c:1"].map(str::to_owned).to_vec();
        RestoreOptions {
            members,
            zones: vec![String::new()],
            me: "a:1".into(),
            token: "one".into(),
            ..RestoreOptions::default()
        }
    }

    #[test]
    fn zones_are_kept_by_address_or_must_be_given() {
        let mut old = sample_state();
        for (node, (address, zone)) in old.nodes.values_mut().zip([("c:1", "z"), ("a:1", "x"), ("b:1", "")]) {
            (node.address, node.zone) = (address.to_owned(), zone.to_owned());
        }
        let contents = read(&old, PolicyDefs::default(), (2, 40)).unwrap();
        let restored = |members: &[&str], zones: &[&str]| {
            let [members, zones] = [members, zones].map(|list| Vec::from_iter(list.iter().map(|&it| it.to_owned())));
            let (_, state) =
                check(&contents, &RestoreOptions { members, zones, ..plan() }).map_err(|it| it.to_string())?;
            Ok::<_, String>(Vec::from_iter(state.nodes.values().map(|node| node.zone.clone())))
        };
        assert_eq!(restored(&["a:1", "b:1", "c:1"], &[]).unwrap(), ["x", "", "z"]);
        let moved = ["a:1", "b:1", "d:1"];
        assert_eq!(restored(&moved, &["p", "q", "r"]).unwrap(), ["p", "q", "r"]);
        assert_eq!(restored(&moved, &[""]).unwrap(), ["", "", ""]);
        for (zones, why) in
            [(&[][..], "d:1 was not one"), (&["p"], "one zone per member"), (&["p", "q", "r s"], "invalid")]
        {
            let problem = restored(&moved, zones).unwrap_err();
            assert!(problem.contains(why), "{problem}");
        }
    }

    #[test]
    fn restore_adopts_newer_policies_from_a_shard() {
        let policy = |name: &str, id| {
            let window = AlgorithmDef::FixedWindow { limit: 5, window: Micros(1_000_000) };
            PolicyDef::new(name, window).with_id(PolicyId(id))
        };
        let known = sample_state().policy_defs().version();
        let newer = PolicyDefs::new(PolicyVersion(known.0 + 2), [policy("newer", 9)]);
        let (with, without) = (contents(newer.clone()), contents(PolicyDefs::default()));
        let (_, mut state) = check(&with, &plan()).unwrap();
        assert_eq!(*state.policy_defs(), newer);
        let put = put_of(&[policy("next", 0)]);
        state.apply(ControlCommand::PutPolicies(put));
        assert!(state.policy_defs().version() > newer.version(), "the shard must accept the next version");
        assert_eq!(state.policy_defs().as_slice(), [policy("newer", 9), policy("next", 10)]);
        let cluster = |contents| planned(contents, &plan()).unwrap().cluster;
        assert_ne!(cluster(&with), cluster(&without), "different policies must give different cluster IDs");
    }

    #[test]
    fn committed_policies_replace_an_uncommitted_change_of_the_same_version() {
        let sample = sample_state().policy_defs().clone();
        let agreed = contents(sample.clone());
        assert_eq!(*agreed.control(), sample_state());

        let mut policies = sample.as_slice().to_vec();
        policies[2].algorithm = AlgorithmDef::FixedWindow { limit: 9, window: Micros(1_000_000) };
        let committed = PolicyDefs::new(sample.version(), policies);
        let forked = contents(committed.clone());
        assert_eq!(*forked.control().policy_defs(), committed);
        let history: Vec<_> = forked.control().history.iter().map(|record| record.version.0).collect();
        assert_eq!(history, [1, 2]);
        assert_ne!(
            planned(&forked, &plan()),
            planned(&agreed, &plan()),
            "different policies must give different cluster IDs"
        );
    }

    #[test]
    fn restored_cluster_has_the_newest_version_in_the_backup() {
        for (control, shard, restored) in [(1, 2, 1), (2, 2, 2), (3, 2, 3), (2, 3, 3), (3, 3, 3)] {
            let mut state = sample_state();
            state.cluster_version = control;
            let upgrade = ShardEntry::Upgrade(ShardVersion::for_cluster(shard));
            let contents = read_with_entries(&state, PolicyDefs::default(), (2, 40), &[upgrade]);
            let (_, state) = check(&contents.unwrap(), &plan()).unwrap();
            assert_eq!(state.cluster_version, restored, "control group at {control}, a shard at {shard}");
        }
    }

    #[test]
    fn restore_keeps_the_options_and_the_open_escrow_of_a_shard() {
        let with_escrow = |units| {
            let sample = sample_state().policy_defs().clone();
            let mut policies = sample.as_slice().to_vec();
            policies[0].escrow = Some(Portion::Units(units));
            let policies = PolicyDefs::new(sample.version(), policies);
            let entries = [
                ShardEntry::Upgrade(ShardVersion::V3),
                ShardEntry::Policies { stamp: Stamp(1), change: replacement(&policies) },
                ShardEntry::OpenEscrow { stamp: Stamp(2) },
            ];
            (read_with_entries(&sample_state(), PolicyDefs::default(), (2, 40), &entries).unwrap(), policies)
        };
        let (contents, policies) = with_escrow(1);
        let (_, state) = check(&contents, &plan()).unwrap();
        assert_eq!((state.policy_defs(), state.cluster_version), (&policies, crate::control::COMMANDS_VERSION));
        assert_ne!(planned(&contents, &plan()), planned(&with_escrow(2).0, &plan()), "the options differ");

        let ((_, copy), mut bytes) = (contents.data(GroupId(2)).unwrap(), Vec::new());
        copy(&mut bytes).unwrap();
        assert!(Shard::restore(&mut bytes.as_slice()).unwrap().escrow().is_some(), "the first leader must forfeit");
    }

    #[test]
    fn inconsistent_backup_is_rejected() {
        let refused = |change: fn(&mut ControlState), version, end, why: &str| {
            let mut state = sample_state();
            change(&mut state);
            let problem = read(&state, PolicyDefs::new(PolicyVersion(version), []), end).unwrap_err();
            assert!(problem.contains(why), "{why}: {problem}");
        };
        refused(|_| {}, 0, (u64::MAX, 40), "too high");
        refused(|_| {}, 0, (2, u64::MAX - 4), "too high");
        refused(|_| {}, u64::MAX / 2, (2, 40), "too high");
        let state = |change, why| refused(change, 0, (2, 40), why);
        state(|state| state.epoch.0 = u64::MAX / 2, "too high");
        state(|state| state.shards[0].arc.end_inclusive -= 9, "do not form a ring");
        state(|state| state.shards.clear(), "do not form a ring");
        state(|state| state.shards[0].id = ShardId(0), "numbered from 1");
        state(|state| (state.shards[0].id, state.shards[1].id) = (ShardId(2), ShardId(1)), "hash range differs");
        let repeat_a_name = |state: &mut ControlState| {
            let mut policies = state.policy_defs().as_slice().to_vec();
            policies[1].name = "p0".into();
            state.replace_policies(PolicyDefs::new(state.policy_defs().version(), policies));
        };
        state(repeat_a_name, "twice");
    }

    #[test]
    fn different_plans_give_different_cluster_ids() {
        let (contents, plan) = (contents(PolicyDefs::default()), plan());
        let cluster = |plan: RestoreOptions| planned(&contents, &plan).unwrap().cluster;
        let first = cluster(plan.clone());
        assert_eq!(cluster(RestoreOptions { me: "b:1".into(), ..plan.clone() }), first);
        assert_eq!(
            cluster(RestoreOptions { replicas: Some(3), ..plan.clone() }),
            first,
            "3 replicas is the backup's own target"
        );
        let others = [
            RestoreOptions { replicas: Some(1), ..plan.clone() },
            RestoreOptions { zones: ["x", "x", "y"].map(str::to_owned).to_vec(), ..plan.clone() },
            RestoreOptions { name: Some("other".into()), ..plan.clone() },
            RestoreOptions { members: ["a:1", "c:1", "b:1"].map(str::to_owned).to_vec(), ..plan.clone() },
            RestoreOptions { token: "two".into(), ..plan.clone() },
        ];
        for other in others {
            assert_ne!(cluster(other.clone()), first, "{other:?}");
        }
    }
}
