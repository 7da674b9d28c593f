//! Reads backup files and validates them completely before any of their data is used.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_backup::{BackupError, Group, Head, ReadPosition, Reader};
use quorate_core::{GroupId, PolicyDefs, PolicyVersion, Shard, ShardEntry, ShardId, ShardVersion, Stamp, TimeLag};

use crate::clock::lag;
use crate::control::state::{LayoutError, check_ring};
use crate::control::{COMMANDS_VERSION, ControlRefusal, ControlState, PutPolicies, Split};
use crate::identity::ClusterId;

/// Upper bound for the terms, indexes and versions in a backup. No real cluster reaches it, and a cluster that starts
/// below it cannot overflow a counter.
const MAX_COUNTER: u64 = u64::MAX / 4;

/// The Raft groups of one cluster, merged from one or more backup files. Each group comes from the file with its
/// highest term and index.
#[derive(Debug)]
pub struct Contents {
    head: Head,
    control: ControlState,
    groups: BTreeMap<GroupId, GroupLocation>,
}

/// The location of a group's data in a backup file.
#[derive(Clone, Debug)]
struct GroupLocation {
    /// Kept open because the process may switch to a user who cannot open the file.
    file: Arc<File>,
    position: ReadPosition,
    group: Group,
    /// The shard's hash range, or `None` for the control group.
    arc: Option<quorate_core::HashRange>,
    /// The shard's version, or `None` for the control group.
    version: Option<ShardVersion>,
    has_spent_handles: bool,
    lag: TimeLag,
    /// The shard that this one was split from.
    parent: Option<ShardId>,
    /// The splits that came after the data, each with whether this group is on its child's side.
    later_splits: Vec<(Split, bool)>,
}

/// The reason why no cluster can start from a backup whose checksums are valid.
#[derive(Debug, thiserror::Error)]
enum Inconsistency {
    #[error("a term, an index, the epoch or the policy version is too high")]
    CounterTooHigh,
    #[error(transparent)]
    Layout(#[from] LayoutError),
    #[error("{0}'s hash range differs from the one in the control state")]
    RangeMismatch(ShardId),
    #[error(transparent)]
    Policies(#[from] ControlRefusal),
}

/// Opens a backup. Standard input is copied to a temporary file, because a backup is read twice.
fn open(path: &Path) -> io::Result<File> {
    if path != Path::new("-") {
        return File::open(path);
    }
    let copy = || {
        let mut file = tempfile::tempfile()?;
        io::copy(&mut io::stdin().lock(), &mut file)?;
        file.rewind().map(|()| file)
    };
    copy().map_err(|error: io::Error| {
        let directory = std::env::temp_dir();
        io::Error::new(error.kind(), format!("cannot copy standard input to {} (TMPDIR): {error}", directory.display()))
    })
}

impl Contents {
    /// Returns the time of the shard that was furthest behind the cluster clock when the backup was saved.
    pub(super) fn shard_time(&self) -> Stamp {
        let saved_at = Stamp(self.head.saved_at_us);
        let behind = self.groups.values().map(|group| lag::remaining(group.lag, saved_at).0).max();
        Stamp(saved_at.0.saturating_sub(behind.unwrap_or(0)))
    }

    /// Reads and validates the files completely. The path `-` means standard input. Blocks the thread.
    ///
    /// # Errors
    /// Returns a message if a file is unreadable or corrupt, the files belong to different clusters, a group is missing
    /// from all files, or the contents are inconsistent.
    pub fn read(paths: &[PathBuf]) -> Result<Contents, String> {
        let mut head: Option<Head> = None;
        let mut control: Option<(Group, ControlState)> = None;
        let mut groups: BTreeMap<GroupId, GroupLocation> = BTreeMap::new();
        let mut installed: BTreeMap<PolicyVersion, PolicyDefs> = BTreeMap::new();
        for path in paths {
            let describe = |problem: &dyn fmt::Display| format!("{}: {problem}", path.display());
            let file = Arc::new(open(path).map_err(|error| describe(&error))?);
            let mut reader = Reader::open(BufReader::new(&*file)).map_err(|error| describe(&error))?;
            if let Some(head) = head.as_ref().filter(|head| head.cluster_id != reader.head().cluster_id) {
                return Err(describe(&format!(
                    "belongs to a different cluster ({}) than the first file ({})",
                    cluster(reader.head()),
                    cluster(head)
                )));
            }
            if head.as_ref().is_none_or(|head| head.saved_at_us < reader.head().saved_at_us) {
                head = Some(reader.head().clone());
            }
            while let Some(group) = reader.next_group().map_err(|error| describe(&error))? {
                let (position, mut arc, mut version) = (reader.position(), None, None);
                let (mut has_spent_handles, mut parent) = (false, None);
                let mut lag = TimeLag::default();
                if group.id == GroupId::CONTROL {
                    let mut bytes = Vec::new();
                    reader.group_data().read_to_end(&mut bytes).map_err(|error| describe(&BackupError::from(error)))?;
                    let state = ControlState::decode(&bytes, COMMANDS_VERSION).map_err(|error| describe(&error))?;
                    if control.as_ref().is_none_or(|(known, _)| is_more_recent(&group, known)) {
                        control = Some((group, state));
                    }
                } else {
                    let shard = reader.shard().map_err(|error| describe(&error))?;
                    if GroupId::from(shard.id()) != group.id {
                        return Err(describe(&format!(
                            "the data of group {} contains shard {}",
                            group.id.0,
                            shard.id()
                        )));
                    }
                    (arc, version, parent) = (Some(shard.arc()), Some(shard.version()), shard.inspect().parent());
                    has_spent_handles = shard.inspect().idempotency_usage().handles > 0;
                    lag = shard.time_lag();
                    installed.entry(shard.policy_defs().version()).or_insert_with(|| shard.policy_defs().clone());
                }
                if groups.get(&group.id).is_none_or(|known| is_more_recent(&group, &known.group)) {
                    let (file, later_splits) = (Arc::clone(&file), Vec::new());
                    let found = GroupLocation {
                        file,
                        position,
                        group,
                        arc,
                        version,
                        has_spent_handles,
                        lag,
                        parent,
                        later_splits,
                    };
                    groups.insert(group.id, found);
                }
            }
        }
        let head = head.ok_or("no backup file was given")?;
        let (_, mut control) = control.ok_or("none of the files contains the control group")?;
        if !control.is_initialized() {
            return Err("the backup was taken before the cluster was initialized".to_owned());
        }
        installed.values().for_each(|policies| adopt_policies(&mut control, policies));
        groups.values().filter_map(|found| found.version).for_each(|version| adopt_version(&mut control, version));
        reconcile_splits(&mut control, &mut groups);
        check_consistency(&control, &groups)
            .map_err(|problem| format!("the backup is inconsistent: {problem}; use another backup"))?;
        let missing = control.shards.iter().filter(|shard| !groups.contains_key(&shard.id.into()));
        let missing: Vec<String> = missing.map(|shard| shard.id.to_string()).collect();
        if !missing.is_empty() {
            return Err(format!(
                "none of the files contains shards {}; add a backup from a node that held them",
                missing.join(", ")
            ));
        }
        Ok(Contents { head, control, groups })
    }

    /// Returns the header of the newest file, which identifies the cluster.
    pub fn head(&self) -> &Head {
        &self.head
    }

    /// Returns the newest control state, updated with any newer policies or version found in the shards.
    pub fn control(&self) -> &ControlState {
        &self.control
    }

    /// Returns each group's ID and the term and index of its last entry.
    pub fn groups(&self) -> impl Iterator<Item = Group> {
        self.groups.values().map(|found| found.group)
    }

    /// Returns whether the group is a shard that may have records of spent handles.
    pub(super) fn has_spent_handles(&self, group: GroupId) -> bool {
        self.groups.get(&group).is_some_and(|found| found.has_spent_handles)
    }

    /// Returns a group's position and a function that copies its data from the file. Groups in the same file share a
    /// file offset, so only one of them may be copied at a time.
    pub(super) fn data(
        &self,
        group: GroupId,
    ) -> Option<(Group, impl FnOnce(&mut dyn io::Write) -> io::Result<()> + Send + use<>)> {
        let (found, head) = (self.groups.get(&group)?.clone(), self.head.clone());
        Some((found.group, move |to: &mut dyn io::Write| copy(&found, head, to)))
    }
}

/// Updates the control state to match the policies installed in a shard.
///
/// A shard's policies are always committed. A salvaged control group may end before them, or with an uncommitted change
/// that has the same version. The shard's set must win, because a shard ignores a set whose version it already has.
fn adopt_policies(control: &mut ControlState, policies: &PolicyDefs) {
    let ids = policies.iter().map(|policy| policy.id);
    control.last_policy = ids.fold(control.last_policy, Ord::max);
    if policies.version() >= control.policy_defs().version() && policies != control.policy_defs() {
        control.history.retain(|record| record.version < policies.version());
        control.replace_policies(policies.clone());
    }
}

/// Raises the cluster version to a shard's version.
///
/// A salvaged control group may end before the raise that a shard has already followed. With the lower version, the
/// restored cluster would admit nodes that cannot read that shard.
fn adopt_version(control: &mut ControlState, version: ShardVersion) {
    if version > ShardVersion::for_cluster(control.cluster_version) {
        control.cluster_version = version.get();
    }
}

/// Makes the control state and the shards agree on the splits, since they were saved at different times. Every split that
/// either shows counts as finished, and is repeated on the data that precedes it.
fn reconcile_splits(control: &mut ControlState, groups: &mut BTreeMap<GroupId, GroupLocation>) {
    control.finish_split();
    for found in groups.values() {
        if let (Some(parent), Some(child), Some(range)) = (found.parent, found.group.id.shard(), found.arc) {
            control.adopt_split(Split { parent, child, at: range.start });
        }
    }
    for &split in &control.splits.finished {
        let parent = groups.get_mut(&split.parent.into());
        let Some((Some(range), parent)) = parent.map(|parent| (parent.arc, parent)) else { continue };
        if range.start >= split.at || !range.contains(split.at) {
            continue;
        }
        let mut child = parent.clone();
        child.group.id = split.child.into();
        child.arc = Some(quorate_core::HashRange { start: split.at, ..range });
        child.later_splits.push((split, true));
        parent.arc = Some(quorate_core::HashRange { end_inclusive: split.at - 1, ..range });
        parent.later_splits.push((split, false));
        // The child's own data is newer than any of its parent's that still has the range.
        groups.entry(child.group.id).or_insert(child);
    }
}

/// Checks that nodes can start from this state and that clients can use it. Checksums only prove that the files are
/// unchanged.
fn check_consistency(control: &ControlState, groups: &BTreeMap<GroupId, GroupLocation>) -> Result<(), Inconsistency> {
    let ends = groups.values().flat_map(|found| [found.group.term.0, found.group.index.0]);
    if ends.chain([control.epoch.0, control.policy_defs().version().0]).any(|count| count > MAX_COUNTER) {
        return Err(Inconsistency::CounterTooHigh);
    }
    check_ring(&control.shards)?;
    for shard in &control.shards {
        if groups.get(&shard.id.into()).is_some_and(|found| found.arc != Some(shard.arc)) {
            return Err(Inconsistency::RangeMismatch(shard.id));
        }
    }
    control.preview(&PutPolicies::new(control.policy_defs()))?;
    Ok(())
}

fn copy(found: &GroupLocation, head: Head, to: &mut dyn io::Write) -> io::Result<()> {
    let mut file = &*found.file;
    file.seek(SeekFrom::Start(found.position.offset()))?;
    let mut reader = Reader::resume(BufReader::new(file), head, found.position);
    if found.later_splits.is_empty() {
        return io::copy(&mut reader.group_data(), to).map(drop);
    }
    let mut shard = Shard::restore(&mut reader.group_data()).map_err(io::Error::other)?;
    // The data may precede the upgrade that allowed the split, too.
    let upgrade = ShardEntry::Upgrade(ShardVersion::V4);
    shard.apply_log_entry(found.group.term, found.group.index, &upgrade, false).map_err(io::Error::other)?;
    for &(Split { child, at, .. }, is_child) in &found.later_splits {
        if let Some(child) = shard.split_off(child, at, found.group.index).filter(|_| is_child) {
            shard = child;
        }
    }
    shard.capture().write(to)
}

/// Formats the cluster's name and ID for messages.
fn cluster(head: &Head) -> String {
    format!("{} {}", head.cluster_name, ClusterId(u128::from_be_bytes(head.cluster_id)))
}

fn is_more_recent(one: &Group, other: &Group) -> bool {
    (one.term, one.index) > (other.term, other.index)
}

/// Returns the newest of the shards' stamps, which serves as the time of the backup.
pub(super) fn saved_at(stamps: impl Iterator<Item = Stamp>) -> i64 {
    stamps.map(|stamp| stamp.0).max().unwrap_or(0)
}
