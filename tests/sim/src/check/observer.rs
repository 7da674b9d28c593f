//! Observes the nodes from outside (applied log entries, replica states, leaders) and runs the online checkers.
//!
//! One watcher task polls each node, on that node's machine. The applied log is stored once per group, because an entry
//! that any replica has applied is the entry at that index forever.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{DefaultHasher, Hasher as _};
use std::io::Read as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use quorate_backup::Reader;
use quorate_core::{GroupId, NodeId, PolicyVersion, ShardEntry, ShardVersion};
use quorate_node::internals::control::ControlState;
use quorate_node::internals::log::dump::{Payload, decode_payload};
use quorate_node::internals::log::{Entry, EntryKind};
use quorate_node::internals::node::Node;
use quorate_node::internals::raft::Vote;
use quorate_node::internals::raft::messages::{Appended, Message as _};
use quorate_node::internals::services::Cluster;
use quorate_proto::v1::peer_request::Kind;

use super::bounded::{GrowthCheck, PurgeCheck};
use super::it_comes_back::PolicyLagCheck;
use super::observations::{AppliedEntry, Backup, DigestSample, Observations};
use super::{CheckResult, digests, durable, log_matching, members, one_cluster, one_leader, stays_up, versions};
use crate::common::coverage::{Coverage, Fault};
use crate::common::layout::MachineId;
use crate::common::trace::Trace;

/// The interval at which a watcher polls its node.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum number of bytes of entries to read per poll and group.
const READ_BYTES: usize = 4 << 20;

/// Displays the length and hash of a payload. The hash is computed only if the trace line is actually formatted.
struct PayloadSummary<'a>(&'a [u8]);

impl fmt::Display for PayloadSummary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut hasher = DefaultHasher::new();
        hasher.write(self.0);
        write!(f, "{} bytes, {:016x}", self.0.len(), hasher.finish())
    }
}

/// Records observations and runs the online checkers on them. Clones share the same observations.
#[derive(Clone)]
pub struct Observer {
    seen: Arc<Mutex<Observations>>,
    trace: Trace,
    coverage: Coverage,
}

impl Observer {
    /// Creates an observer with no observations.
    pub fn new(trace: Trace, coverage: Coverage) -> Observer {
        Observer { seen: Arc::default(), trace, coverage }
    }

    /// Locks and returns the observations.
    pub fn observations(&self) -> MutexGuard<'_, Observations> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that `machine` sent an append request, and checks that its term has only one leader.
    pub fn record_append(&self, machine: MachineId, group: GroupId, body: &Bytes) {
        let Some((term, node)) = append_sender(body) else { return };
        let found = one_leader::append(&mut self.observations(), group, term, node);
        match found {
            Ok(true) => {
                self.trace.line(format_args!("{node} leads {group} in term {term}"));
                self.observations().elected.push(machine);
            }
            Ok(false) => {}
            Err(problem) => self.trace.violation("one leader a term", problem),
        }
    }

    /// Returns the function that checks the response of `node` to a call that is being sent now.
    pub fn response_check(
        &self,
        machine: MachineId,
        node: NodeId,
        group: GroupId,
        kind: Kind,
    ) -> impl FnOnce(&Bytes) + use<> {
        let (observer, sent) = (self.clone(), self.trace.now());
        move |body| match kind {
            Kind::Append => {
                let Appended { response, patience } = Appended::decode(body.clone()).expect("a node has encoded it");
                if let Some(vote_timeout) = patience
                    && response.is_success()
                {
                    observer.observations().leader_leases.grant(machine, node, group, sent, vote_timeout);
                }
            }
            Kind::Vote | Kind::PreVote => {
                let found = observer.observations().leader_leases.vote(machine, node, group, observer.trace.now());
                if let Err(problem) = found {
                    observer.trace.defer_violation("receipts", problem);
                }
            }
            _ => {}
        }
    }

    /// Records that a fault could end a leadership without a hand-over right now, or fail a proposal.
    pub fn record_disturbance(&self) {
        self.observations().disturbed.insert(self.trace.now());
    }

    /// Records and validates a backup that was requested at time `requested_at`.
    pub fn record_backup(&self, requested_at: i64, bytes: &[u8]) {
        if let Err(problem) = self.read_backup(requested_at, bytes) {
            self.trace.violation("never forgotten", format!("a backup is invalid: {problem}"));
        }
    }

    fn read_backup(&self, requested_at: i64, bytes: &[u8]) -> Result<(), String> {
        let mut reader = Reader::open(bytes).map_err(|error| error.to_string())?;
        let (mut last_indexes, mut next_hash) = (BTreeMap::new(), Some(0));
        let (mut agreed, mut in_force) = (PolicyVersion(0), PolicyVersion(0));
        let (mut allowed, mut newest) = (ShardVersion::FIRST, ShardVersion::FIRST);
        while let Some(group) = reader.next_group().map_err(|error| error.to_string())? {
            last_indexes.insert(group.id, group.index.0);
            if group.id == GroupId::CONTROL {
                let mut state = Vec::new();
                reader.group_data().read_to_end(&mut state).map_err(|error| error.to_string())?;
                let state = ControlState::decode(&state, u32::MAX)?;
                (agreed, allowed) = (state.policy_defs().version(), ShardVersion::for_cluster(state.cluster_version));
            } else {
                let shard = reader.shard().map_err(|error| error.to_string())?;
                (in_force, newest) = (in_force.max(shard.policy_defs().version()), newest.max(shard.version()));
                if next_hash != Some(shard.arc().start) {
                    return Err(format!("it has {:?} where the hash {next_hash:?} is due", shard.arc()));
                }
                next_hash = shard.arc().end_inclusive.checked_add(1);
                let sample = DigestSample { machine: None, digest: shard.digest().0 };
                self.observations().digests.entry((group.id, group.index.0)).or_default().push(sample);
            }
        }
        if let Some(hash) = next_hash {
            return Err(format!("it lacks the hashes from {hash} on"));
        }
        // A cluster restored from such a backup could never install its policies on that shard.
        if agreed < in_force {
            return Err(format!("the control group has policies {agreed}, but a shard has the newer {in_force}"));
        }
        // Only the control state stops an older release from restoring the backup.
        if allowed < newest {
            return Err(format!("the control group allows version {allowed}, but a shard has version {newest}"));
        }
        self.trace.line(format_args!("a backup was taken, up to the indexes {last_indexes:?}"));
        let mut seen = self.observations();
        seen.backups.push((requested_at, last_indexes.clone()));
        seen.latest_backup = Some(Backup { requested_at, last_indexes, bytes: bytes.to_vec() });
        Ok(())
    }

    /// Polls `node` until its machine stops.
    pub async fn watch(self, machine: MachineId, wipes: u64, node: Arc<Node>) {
        let mut cursors: BTreeMap<GroupId, u64> = BTreeMap::new();
        let mut covered: BTreeMap<GroupId, (u64, u64)> = BTreeMap::new();
        let mut bounds: BTreeMap<GroupId, (PurgeCheck, GrowthCheck)> = BTreeMap::new();
        let mut policy_lags: BTreeMap<GroupId, PolicyLagCheck> = BTreeMap::new();
        let mut known: Option<Arc<ControlState>> = None;
        let mut problems: Vec<String> = Vec::new();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let Some(log) = node.log() else { continue };
            let found = members::check_identity(&mut self.observations(), log.identity().node, machine, wipes);
            self.report("nodes come and go", found);
            // An unchanged control state has already been checked.
            if let Some(state) = Cluster::state(&*node)
                && known.as_ref().is_none_or(|known| !Arc::ptr_eq(known, &state))
            {
                known = Some(Arc::clone(&state));
                let found = one_cluster::founded(&mut self.observations(), machine, state.cluster());
                self.report("nodes come and go", found);
                let found = digests::agreed(&mut self.observations(), machine, state);
                self.report("digests", found);
            }
            let (me, allowed) = (log.identity().node, versions::allowed(&self.observations()));
            let status = Cluster::status(&*node);
            self.record_fitness(machine, &mut problems, &status);
            for replica in status.replicas {
                let group = GroupId(replica.shard);
                let applied = replica.applied_index;
                self.record_state(machine, group, &replica);
                if let Some(state) = known.as_ref().filter(|_| group != GroupId::CONTROL) {
                    let found = policy_lags.entry(group).or_default().poll(&replica, me, state.policy_defs().version());
                    self.report("it comes back", found);
                }
                let log = log.group(group);
                let marks = log.marks();
                let found = durable::check_vote(&mut self.observations(), group, (machine, wipes), marks.vote);
                if let Err(problem) = found {
                    self.trace.defer_violation("durable", problem);
                }
                let (snapshot, purged) = (replica.snapshot_index, marks.purged.map_or(0, |p| p.index.0));
                self.record_compaction(machine, &mut covered, group, (snapshot, purged));
                let (purges, growth) = bounds.entry(group).or_default();
                let is_hung = self.observations().hung_disk == Some(machine);
                let has_space = self.observations().full_disk != Some(machine);
                let grown = match (is_hung, has_space) {
                    (true, _) => growth.poll_hung(&replica),
                    (false, true) => growth.poll(&replica, marks.len()),
                    // No snapshot can be written, and the disk itself bounds the log. The deadline resumes afterward.
                    (false, false) => Ok(()),
                };
                let found = purges.poll(snapshot, purged, !replica.lagging.is_empty()).and(grown);
                let locate = |problem: String| format!("the log of {group} on machine {machine}: {problem}");
                self.report("bounded", found.map_err(locate));
                let from = cursors.get(&group).copied().unwrap_or(0);
                // Skip a log that ends before the applied index. A snapshot was installed over it, so it is about to be
                // discarded and may conflict with the snapshot.
                let is_superseded = log.marks().last.is_none_or(|last| last.index.0 < applied);
                if applied < from || is_superseded {
                    continue;
                }
                if let Ok(entries) = log.read(from..applied + 1, READ_BYTES).await {
                    for entry in entries {
                        cursors.insert(group, entry.id.index.0 + 1);
                        if (replica.leader, replica.term) == (me.0, entry.id.term.0) {
                            self.report("versions", versions::proposed(allowed, group, &entry));
                        }
                        self.record_entry(machine, group, entry);
                    }
                }
            }
        }
    }

    fn report(&self, checker: &str, found: CheckResult) {
        if let Err(problem) = found {
            self.trace.violation(checker, problem);
        }
    }

    /// Records the node's fitness, and traces the codes of its problems if they differ from `problems`.
    fn record_fitness(&self, machine: MachineId, problems: &mut Vec<String>, status: &quorate_proto::v1::NodeStatus) {
        let probation_us = status.fitness.as_ref().map_or(0, |fitness| fitness.probation_us as i64);
        self.observations().probation_us.insert(machine, probation_us);
        if status.fitness.as_ref().is_some_and(|fitness| fitness.unfit) {
            self.observations().first_unfit_at.entry(machine).or_insert(self.trace.now());
        }
        if !stays_up::problem_codes(status).eq(problems.iter().map(String::as_str)) {
            *problems = stays_up::problem_codes(status).map(str::to_owned).collect();
            self.trace.line(format_args!("machine {machine} reports {problems:?}: {:?}", status.fitness));
        }
    }

    fn record_compaction(
        &self,
        machine: MachineId,
        covered: &mut BTreeMap<GroupId, (u64, u64)>,
        group: GroupId,
        (snapshot, purged): (u64, u64),
    ) {
        let before = covered.insert(group, (snapshot, purged)).unwrap_or((snapshot, purged));
        if snapshot > before.0 {
            self.coverage.count(Fault::SnapshotTaken);
            self.trace.line(format_args!("{group}: machine {machine} has a snapshot up to {snapshot}"));
        }
        if purged > before.1 {
            self.coverage.count(Fault::LogPurged);
            self.trace.line(format_args!("{group}: machine {machine} has purged its log up to {purged}"));
        }
    }

    fn record_state(&self, machine: MachineId, group: GroupId, replica: &quorate_proto::v1::ReplicaStatus) {
        let mut seen = self.observations();
        seen.keys.insert((group, machine), replica.keys);
        seen.policies.insert((group, machine), replica.policy_version);
        seen.reported_leaders.insert((group, machine), (replica.term, replica.leader));
        let before = seen.applied.insert((group, machine), replica.applied_index);
        if group == GroupId::CONTROL || before == Some(replica.applied_index) || replica.applied_index == 0 {
            return;
        }
        let digest = replica.digest[..].try_into().map_or(0, u128::from_be_bytes);
        let index = replica.applied_index;
        self.trace.line(format_args!("{group}: machine {machine} has applied up to {index}: {digest:032x}"));
        seen.digests.entry((group, index)).or_default().push(DigestSample { machine: Some(machine), digest });
    }

    fn record_entry(&self, machine: MachineId, group: GroupId, entry: Entry) {
        let (index, term, payload) = (entry.id.index.0, entry.id.term.0, entry.payload.clone());
        let is_traced = entry.kind == EntryKind::Membership || (group == GroupId::CONTROL && !payload.is_empty());
        let is_split = group != GroupId::CONTROL && entry.kind == EntryKind::Proposal && ShardEntry::is_split(&payload);
        let traced = is_traced.then(|| entry.clone());
        let applied =
            AppliedEntry { term, kind: entry.kind as u8, payload: entry.payload, observed_at: self.trace.now() };
        let found = log_matching::applied(&mut self.observations(), machine, group, index, applied);
        match found {
            Ok(true) => {
                self.trace.line(format_args!(
                    "{group}: entry {index} of term {term} is applied: {}",
                    PayloadSummary(&payload)
                ));
                if is_split && let Ok(ShardEntry::Split { child, .. }) = ShardEntry::decode(&payload) {
                    self.trace.line(format_args!("{group}: splits off {child}"));
                    let mut seen = self.observations();
                    let voters = seen.voters.get(&group).cloned().unwrap_or_default();
                    seen.inherited_voters.entry(child).or_insert_with(|| voters.clone());
                    seen.voters.entry(child.into()).or_insert(voters);
                }
                match traced.map(|entry| decode_payload(group, entry)) {
                    Some(Ok(Payload::Membership(members))) => {
                        let voters = members.get_joint_config().clone();
                        self.trace.line(format_args!("{group}: the voters are now {voters:?}"));
                        self.observations().voters.insert(group, voters);
                    }
                    Some(Ok(agreed)) => self.trace.line(format_args!("{group}: control command: {agreed:.200?}")),
                    _ => {}
                }
            }
            Ok(false) => {}
            Err(problem) => self.trace.violation("log matching", problem),
        }
    }
}

/// Decodes the sender's term and node ID from the body of an append request.
fn append_sender(append: &Bytes) -> Option<(u64, NodeId)> {
    // The vote follows the one-byte version.
    let mut body = append.slice(1..);
    let vote = Vote::read(&mut body).ok()?;
    Some((vote.leader_id.term, vote.leader_id.voted_for))
}

#[cfg(test)]
mod tests {
    use quorate_backup::{Group, Head, Writer};
    use quorate_core::{Index, PolicyDefs, Shard, ShardId, Stamp, Term};
    use quorate_node::internals::log::EntryId;
    use quorate_proto::v1::ReplicaStatus;

    use super::*;

    /// Returns the violations for a backup whose only shard has policy version `in_force` and whose control group has
    /// version `agreed`.
    fn backup_violations(in_force: u64, agreed: u64) -> Vec<String> {
        let set = |version| PolicyDefs::new(PolicyVersion(version), []);
        let mut shard = Shard::new(ShardId(1), quorate_core::HashRange::WHOLE);
        let _installed =
            shard.apply_command(Term(1), Index(1), Stamp(1), &quorate_law::log_generator::install(&set(in_force)));
        let mut state = ControlState::default();
        state.replace_policies(set(agreed));

        let group = |id| Group { id, term: Term(1), index: Index(1) };
        let mut writer = Writer::begin(Vec::new(), &Head::default()).unwrap();
        writer.group(&group(GroupId(1))).unwrap();
        shard.capture().write(&mut writer.group_data()).unwrap();
        writer.group(&group(GroupId::CONTROL)).unwrap();
        writer.data(&state.encode()).unwrap();
        let observer = Observer::new(Trace::default(), Coverage::default());
        observer.record_backup(0, &writer.end().unwrap());
        observer.trace.violations()
    }

    /// Returns the hash of a trace in which a shard applies one entry and reaches the state `digest`.
    fn trace_hash(payload: &'static str, digest: u8) -> Option<u64> {
        let observer = Observer::new(Trace::new(false, true), Coverage::default());
        let id = EntryId { term: Term(1), index: Index(1) };
        observer.record_entry(0, GroupId(1), Entry { id, kind: EntryKind::Proposal, payload: payload.into() });
        let digest = vec![digest; 16].into();
        observer.record_state(0, GroupId(1), &ReplicaStatus { applied_index: 1, digest, ..ReplicaStatus::default() });
        observer.trace.hash()
    }

    #[test]
    fn trace_hash_depends_on_entries_and_digests() {
        assert!(trace_hash("one", 1).is_some());
        assert_eq!(trace_hash("one", 1), trace_hash("one", 1));
        assert_ne!(trace_hash("one", 1), trace_hash("two", 1));
        assert_ne!(trace_hash("one", 1), trace_hash("one", 2));
    }

    #[test]
    fn backup_with_policies_older_than_a_shards_is_a_violation() {
        assert_eq!(backup_violations(2, 2), [""; 0]);
        assert!(backup_violations(2, 1)[0].contains("the control group has policies v1, but a shard has the newer v2"));
    }
}
