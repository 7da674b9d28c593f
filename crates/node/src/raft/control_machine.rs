//! The Raft state machine of the control group.
//!
//! This file makes no decisions; [`ControlState`] does. The result of applying an entry is committed to the control
//! store in one transaction with the entry's log ID, and only then published to watchers. Watchers therefore see only
//! state that is durable on this node.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use tokio::sync::watch;

use super::applied::Applied;
use super::codec::{Reader, put_snapshot_meta};
use super::snapshots::{SnapshotFiles, SnapshotHandle, current_snapshot};
use super::types::{LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};
use crate::control::parts::Parts;
use crate::control::{CONTROL_DIR, ControlCommand, ControlState, ControlStore};

/// The name of the control store part that records the last applied entry and the membership.
const COVERED: &str = "covered";

/// The control group's implementation of openraft's state machine.
#[derive(Debug)]
pub(crate) struct ControlMachine {
    state: watch::Sender<Arc<ControlState>>,
    covered: SnapshotMeta,
    store: Arc<dyn ControlStore>,
    /// The parts currently in the store, kept so that only changed parts are written.
    stored: Parts,
    files: SnapshotFiles,
    /// The newest cluster version that this program supports.
    max_version: u32,
}

impl ControlMachine {
    /// Loads the state from the control store, or from the newest snapshot if that is more recent. `max_version` is the
    /// newest cluster version that this program supports.
    ///
    /// # Errors
    ///
    /// Fails if the disk fails, the stored data cannot be decoded, or the store and the snapshot files belong to
    /// different clusters.
    pub(crate) async fn open(store: Arc<dyn ControlStore>, files: SnapshotFiles, max_version: u32) -> io::Result<Self> {
        let stored = store.load().await.map_err(io::Error::other)?;
        let (mut state, mut covered) = from_parts(&stored, max_version)?;
        if state.is_initialized() && state.cluster() != files.cluster() {
            let problem = format!(
                "the control store belongs to cluster {}, but this node belongs to cluster {}; remove the directory \
                 {CONTROL_DIR:?} from the data directory, and the node will rebuild it from its log and the other nodes",
                state.cluster(),
                files.cluster()
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
        }
        if let Some(handle) = files.latest().await?.filter(|handle| handle.meta().last_log_id > covered.last_log_id) {
            (state, covered) = (restore(&handle, max_version).await?, handle.meta().clone());
        }
        let (state, _) = watch::channel(Arc::new(state));
        Ok(ControlMachine { state, covered, store, stored, files, max_version })
    }

    /// Returns the ID of the last applied entry.
    pub(crate) fn applied(&self) -> Option<LogId> {
        self.covered.last_log_id
    }

    /// Returns a watch channel of the control state.
    pub(crate) fn watch(&self) -> watch::Receiver<Arc<ControlState>> {
        self.state.subscribe()
    }

    /// Persists a new state, then publishes it to watchers.
    async fn commit(&mut self, state: ControlState) -> io::Result<()> {
        let parts = to_parts(&state, &self.covered);
        let mut changes: BTreeMap<String, Option<Bytes>> = BTreeMap::new();
        for name in self.stored.keys().filter(|name| !parts.contains_key(*name)) {
            changes.insert(name.clone(), None);
        }
        for (name, part) in parts.iter().filter(|(name, part)| self.stored.get(*name) != Some(*part)) {
            changes.insert(name.clone(), Some(part.clone()));
        }
        self.store.commit(changes).await.map_err(io::Error::other)?;
        self.stored = parts;
        if **self.state.borrow() != state {
            self.state.send_replace(Arc::new(state));
        }
        Ok(())
    }
}

fn from_parts(parts: &Parts, max_version: u32) -> io::Result<(ControlState, SnapshotMeta)> {
    let invalid = |what: String| io::Error::new(io::ErrorKind::InvalidData, format!("invalid control store: {what}"));
    let Some(covered) = parts.get(COVERED) else { return Ok((ControlState::default(), SnapshotMeta::default())) };
    let covered = Reader(covered).snapshot_meta();
    let covered = covered.ok_or_else(|| invalid("cannot decode the last applied log ID".to_owned()))?;
    Ok((ControlState::from_parts(parts, max_version).map_err(invalid)?, covered))
}

fn to_parts(state: &ControlState, covered: &SnapshotMeta) -> Parts {
    let mut meta = Vec::new();
    put_snapshot_meta(covered, &mut meta);
    let mut parts = state.to_parts();
    parts.insert(COVERED.to_owned(), meta.into());
    parts
}

async fn restore(handle: &SnapshotHandle, max_version: u32) -> io::Result<ControlState> {
    let read = move |reader: &mut dyn Read| {
        let mut bytes = Vec::new();
        reader.read_to_end(&mut bytes)?;
        ControlState::decode(&bytes, max_version).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    };
    handle.read(read).await
}

impl RaftStateMachine<TypeConfig> for ControlMachine {
    type SnapshotData = SnapshotHandle;
    type SnapshotBuilder = ControlSnapshot;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.covered.last_log_id, self.covered.last_membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(entry) = entries.next().await {
            let (entry, responder) = entry?;
            let mut state = ControlState::clone(&self.state.borrow());
            let answer = match entry.payload {
                EntryPayload::Blank => Applied::None,
                EntryPayload::Normal(proposal) => {
                    let command = ControlCommand::decode(&proposal.0, self.max_version);
                    let command = command.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
                    Applied::Control(state.apply(command))
                }
                EntryPayload::Membership(membership) => {
                    self.covered.last_membership = StoredMembership::new(Some(entry.log_id), membership);
                    Applied::None
                }
            };
            self.covered.last_log_id = Some(entry.log_id);
            self.commit(state).await?;
            if let Some(responder) = responder {
                responder.send(answer);
            }
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<ControlSnapshot> {
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> ControlSnapshot {
        ControlSnapshot { state: self.state.borrow().clone(), meta: self.covered.clone(), files: self.files.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotHandle) -> Result<(), io::Error> {
        let state = restore(&snapshot, self.max_version).await?;
        self.covered = meta.clone();
        self.commit(state).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<SnapshotHandle>>, io::Error> {
        let files = self.files.clone();
        current_snapshot(self, files).await
    }
}

/// A captured control state that can be written as a snapshot.
#[derive(Debug)]
pub(crate) struct ControlSnapshot {
    state: Arc<ControlState>,
    meta: SnapshotMeta,
    files: SnapshotFiles,
}

impl RaftSnapshotBuilder<TypeConfig> for ControlSnapshot {
    type SnapshotData = SnapshotHandle;

    async fn build_snapshot(&mut self) -> Result<Snapshot<SnapshotHandle>, io::Error> {
        let bytes = self.state.encode();
        let handle = self.files.create_when_space_allows(self.meta.clone(), move |to| to.write_all(&bytes)).await?;
        Ok(Snapshot { meta: self.meta.clone(), snapshot: handle })
    }
}
