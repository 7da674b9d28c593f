//! What backup files hold, read whole and checked before anything of it is used.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::sync::Arc;

use quorate_backup::{BackupError, Group, Head, Place, Reader};
use quorate_core::{GroupId, PolicySet, PolicyVersion, Stamp};

use crate::control::state::check_ring;
use crate::control::{COMMANDS_VERSION, ControlState, PutPolicies};
use crate::identity::ClusterId;

/// No cluster counts so far, and one that begins below it never comes to the end of a counter.
const MOST: u64 = u64::MAX / 4;

/// The groups of one cluster, each from that of several files in which it goes furthest.
#[derive(Debug)]
pub struct Contents {
    head: Head,
    control: ControlState,
    groups: BTreeMap<GroupId, Found>,
}

/// A group in a file.
#[derive(Clone, Debug)]
struct Found {
    /// Open: who goes on as another user may not get there again.
    file: Arc<File>,
    place: Place,
    group: Group,
    /// That of a shard.
    arc: Option<quorate_core::Arc>,
}

impl Contents {
    /// Reads the files whole, and checks all that is in them. Blocks.
    ///
    /// # Errors
    /// A file cannot be read or is damaged, they are of different clusters, a group is in none of them, or no cluster could go on from
    /// them; in words.
    pub fn read(paths: &[PathBuf]) -> Result<Contents, String> {
        let mut head: Option<Head> = None;
        let mut control: Option<(Group, ControlState)> = None;
        let mut groups: BTreeMap<GroupId, Found> = BTreeMap::new();
        let mut in_force: BTreeMap<PolicyVersion, Arc<PolicySet>> = BTreeMap::new();
        for path in paths {
            let told = |problem: &dyn fmt::Display| format!("{}: {problem}", path.display());
            let file = Arc::new(File::open(path).map_err(|error| told(&error))?);
            let mut reader = Reader::open(BufReader::new(&*file)).map_err(|error| told(&error))?;
            if let Some(head) = head.as_ref().filter(|head| head.cluster_id != reader.head().cluster_id) {
                return Err(told(&format!(
                    "it is of another cluster ({}) than the first file ({})",
                    cluster(reader.head()),
                    cluster(head)
                )));
            }
            if head.as_ref().is_none_or(|head| head.saved_at_us < reader.head().saved_at_us) {
                head = Some(reader.head().clone());
            }
            while let Some(group) = reader.next_group().map_err(|error| told(&error))? {
                let (place, mut arc) = (reader.place(), None);
                if group.id == GroupId::CONTROL {
                    let mut bytes = Vec::new();
                    reader.group_data().read_to_end(&mut bytes).map_err(|error| told(&BackupError::from(error)))?;
                    let state = ControlState::decode(&bytes, COMMANDS_VERSION).map_err(|error| told(&error))?;
                    if control.as_ref().is_none_or(|(known, _)| is_further(&group, known)) {
                        control = Some((group, state));
                    }
                } else {
                    let shard = reader.shard().map_err(|error| told(&error))?;
                    if GroupId::from(shard.id()) != group.id {
                        return Err(told(&format!("what it has of group {} is {}", group.id.0, shard.id())));
                    }
                    arc = Some(shard.arc());
                    in_force.entry(shard.policies().version).or_insert_with(|| Arc::clone(shard.policies()));
                }
                if groups.get(&group.id).is_none_or(|known| is_further(&group, &known.group)) {
                    groups.insert(group.id, Found { file: Arc::clone(&file), place, group, arc });
                }
            }
        }
        let head = head.ok_or("no backup is named")?;
        let (_, mut control) = control.ok_or("the control group is in none of the files")?;
        if !control.is_born() {
            return Err("the cluster had not been made yet when this was saved".to_owned());
        }
        in_force.into_values().for_each(|policies| adopt(&mut control, policies));
        can_go_on(&control, &groups)
            .map_err(|problem| format!("no cluster has saved this: {problem}; take another backup"))?;
        let missing = control.shards.iter().filter(|shard| !groups.contains_key(&shard.id.into()));
        let missing: Vec<String> = missing.map(|shard| shard.id.to_string()).collect();
        if !missing.is_empty() {
            return Err(format!("{} are in none of the files; name one of a node that held them", missing.join(", ")));
        }
        Ok(Contents { head, control, groups })
    }

    /// Of which cluster they are; the newest file's.
    pub fn head(&self) -> &Head {
        &self.head
    }

    /// The newest of what the cluster had agreed on, as far as any group knows it.
    pub fn control(&self) -> &ControlState {
        &self.control
    }

    /// How far each group goes.
    pub fn groups(&self) -> impl Iterator<Item = Group> {
        self.groups.values().map(|found| found.group)
    }

    /// A group's data, once more; of those in one file, only one may be read at a time.
    pub(super) fn data(
        &self,
        group: GroupId,
    ) -> Option<(Group, impl FnOnce(&mut dyn io::Write) -> io::Result<()> + Send + use<>)> {
        let Found { file, place, group, .. } = self.groups.get(&group)?.clone();
        let head = self.head.clone();
        Some((group, move |to: &mut dyn io::Write| copy(&file, head, place, to)))
    }
}

/// Makes the control state fit policies that a shard has in force. Those were committed. What is left of the control group may end before
/// them, or in another change of the same version that never was; and a shard takes no set of a version that it has.
fn adopt(control: &mut ControlState, policies: Arc<PolicySet>) {
    let ids = policies.policies.iter().map(|policy| policy.id);
    control.last_policy = ids.fold(control.last_policy, Ord::max);
    if policies.version >= control.policies.version && policies != control.policies {
        control.history.retain(|record| record.version < policies.version);
        control.policies = policies;
    }
}

/// Whether nodes can start from it, and clients use them: checksums only say that it is as it was written.
fn can_go_on(control: &ControlState, groups: &BTreeMap<GroupId, Found>) -> Result<(), String> {
    let ends = groups.values().flat_map(|found| [found.group.term.0, found.group.index.0]);
    if ends.chain([control.epoch.0, control.policies.version.0]).any(|count| count > MOST) {
        return Err("a term, an index, the epoch or the version of the policies is too high".to_owned());
    }
    check_ring(&control.shards)?;
    for shard in &control.shards {
        if groups.get(&shard.id.into()).is_some_and(|found| found.arc != Some(shard.arc)) {
            return Err(format!("{} holds another arc than the cluster has given it", shard.id));
        }
    }
    let all = PutPolicies { policies: control.policies.policies.clone(), ..PutPolicies::default() };
    control.preview(&all).map(drop).map_err(|refusal| refusal.to_string())
}

fn copy(mut file: &File, head: Head, place: Place, to: &mut dyn io::Write) -> io::Result<()> {
    file.seek(SeekFrom::Start(place.offset()))?;
    let mut reader = Reader::go_on(BufReader::new(file), head, place);
    io::copy(&mut reader.group_data(), to).map(drop)
}

/// The cluster's name and id, for people.
fn cluster(head: &Head) -> String {
    format!("{} {}", head.cluster_name, ClusterId(u128::from_be_bytes(head.cluster_id)))
}

fn is_further(one: &Group, other: &Group) -> bool {
    (one.term, one.index) > (other.term, other.index)
}

/// When the state of a shard was, as far as its stamp says.
pub(super) fn saved_at(stamps: impl Iterator<Item = Stamp>) -> i64 {
    stamps.map(|stamp| stamp.0).max().unwrap_or(0)
}
