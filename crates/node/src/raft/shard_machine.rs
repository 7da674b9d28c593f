//! The Raft state machine of a shard, which turns committed batches into responses.
//!
//! This file makes no decisions; the core does. It decodes committed batches, tracks what Raft needs to know (the last
//! applied entry and the membership), and captures and restores snapshots.
//!
//! ```text
//!  log ─► decode ─► Shard::apply_entry under a short lock ─► responses, if a caller is waiting
//!                    │ cheap capture
//!                    └─► snapshot file, written in the background while entries are applied
//! ```
//!
//! Invariant: a committed entry that cannot be decoded or applied stops the group. Skipping it would make this replica
//! diverge from the others. What a replica accepts depends on its build and not on the cluster version, because the
//! node's copy of the control state may be behind the shard's log.

use std::io;
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard};

use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use quorate_client::task;
use quorate_core::{
    CapturedState, EntryError, Index, LongStep, Shard, ShardEntry, ShardId, ShardVersion, SnapshotError, Term,
};
use tokio::time::Instant;

use super::applied::Applied;
use super::children::{Children, Releases, Seed};
use super::snapshots::{SnapshotFiles, SnapshotHandle, current_snapshot};
use super::types::{LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};
use crate::caps;
use crate::disk::Disk;
use crate::metrics::ShardMetrics;
use crate::mutex::locked;

/// A shard's state behind a lock that is only held briefly. Clones share the same state.
#[derive(Clone, Debug)]
pub(crate) struct SharedShard(Arc<Mutex<Replicated>>);

/// A shard's state, together with the index of the last entry applied to it.
#[derive(Debug)]
pub(crate) struct Replicated {
    shard: Shard,
    applied: Index,
}

impl Replicated {
    /// Returns the index of the last applied entry.
    pub(crate) fn applied(&self) -> Index {
        self.applied
    }
}

impl Deref for Replicated {
    type Target = Shard;

    fn deref(&self) -> &Shard {
        &self.shard
    }
}

impl SharedShard {
    fn new(shard: Shard, applied: Option<LogId>) -> Self {
        SharedShard(Arc::new(Mutex::new(Replicated { shard, applied: index(applied) })))
    }

    /// Locks the current state. Hold the guard only briefly, and never across an await.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Replicated> {
        locked(&self.0)
    }

    /// Outlives all other clones, so that none of them frees the state on the serving thread. Call it once per state.
    pub(crate) async fn discard_when_unused(self, disk: Disk) {
        while Arc::strong_count(&self.0) > 1 {
            tokio::time::sleep(caps::STOPPED_STATE_POLL_INTERVAL).await;
        }
        // A job that fails drops the state too.
        let _ = disk.discard(self).await;
    }
}

fn index(id: Option<LogId>) -> Index {
    Index(id.map_or(0, |id| id.index()))
}

/// A shard's implementation of openraft's state machine.
#[derive(Debug)]
pub(crate) struct ShardMachine {
    shard: SharedShard,
    files: SnapshotFiles,
    covered: SnapshotMeta,
    /// The newest version of entries and snapshots that the machine accepts.
    supported: ShardVersion,
    metrics: Arc<ShardMetrics>,
    children: Children,
    /// The position of a child's first snapshot, which may still be being written.
    seeded_at: Option<SnapshotMeta>,
    /// Held while a snapshot is installed, because the old and the new state are then both in memory.
    install_lock: Arc<tokio::sync::Mutex<()>>,
    #[cfg(feature = "planted")]
    opened: Instant,
}

impl ShardMachine {
    /// Loads the shard from its newest readable snapshot, or creates an empty shard if there is none. The machine
    /// records its metrics in `metrics`, and applies shard versions up to `supported`.
    ///
    /// # Errors
    ///
    /// Fails if the disk fails, or if the snapshot belongs to another shard.
    pub(crate) async fn open(
        supported: ShardVersion,
        id: ShardId,
        arc: quorate_core::HashRange,
        files: SnapshotFiles,
        metrics: Arc<ShardMetrics>,
    ) -> io::Result<Self> {
        let (shard, covered) = match files.latest().await? {
            None => (Shard::new(id, arc), SnapshotMeta::default()),
            Some(handle) => (restore(&handle, supported).await?, handle.meta().clone()),
        };
        if shard.id() != id {
            return Err(io::Error::other(format!(
                "the snapshot belongs to shard {}, but shard {id} was expected",
                shard.id()
            )));
        }
        Ok(Self::new(supported, shard, covered, files, metrics))
    }

    fn new(
        supported: ShardVersion,
        shard: Shard,
        covered: SnapshotMeta,
        files: SnapshotFiles,
        metrics: Arc<ShardMetrics>,
    ) -> Self {
        ShardMachine {
            shard: SharedShard::new(shard, covered.last_log_id),
            files,
            covered,
            supported,
            metrics,
            children: Children::default(),
            seeded_at: None,
            install_lock: Arc::default(),
            #[cfg(feature = "planted")]
            opened: Instant::now(),
        }
    }

    /// Replaces the state of a machine that has none by the first state of a split's child. Returns the builder of its
    /// first snapshot, which the caller must run.
    pub(crate) fn start_from(&mut self, Seed { shard, meta }: Seed) -> ShardSnapshot {
        self.shard = SharedShard::new(shard, meta.last_log_id);
        (self.covered, self.seeded_at) = (meta.clone(), Some(meta));
        self.capture()
    }

    /// Makes all machines with the same `install_lock` install their snapshots one at a time.
    pub(crate) fn with_install_lock(self, install_lock: Arc<tokio::sync::Mutex<()>>) -> Self {
        ShardMachine { install_lock, ..self }
    }

    /// Returns the children of the splits that this machine applies.
    pub(crate) fn children(&self) -> Children {
        self.children.clone()
    }

    fn capture(&self) -> ShardSnapshot {
        let state = self.shard.lock();
        let covered = self.covered.last_log_id.map_or(0, |id| id.index());
        assert_eq!(state.applied.0, covered, "a snapshot must hold exactly the entries that it is labeled with");
        ShardSnapshot {
            image: Some(state.capture()),
            meta: self.covered.clone(),
            files: self.files.clone(),
            metrics: Arc::clone(&self.metrics),
            releases: self.children.releases(),
        }
    }

    /// Returns the ID of the last applied entry.
    pub(crate) fn applied(&self) -> Option<LogId> {
        self.covered.last_log_id
    }

    /// Returns a shared handle for reading the shard's state.
    pub(crate) fn shard(&self) -> SharedShard {
        self.shard.clone()
    }

    #[cfg(feature = "planted")]
    fn planted_clock(&self, entry: ShardEntry) -> ShardEntry {
        if quorate_core::planted!(ApplyReadsClock)
            && let ([first, ..], None) = (entry.steps(), entry.sequence())
        {
            let stamp = quorate_core::Stamp(first.stamp.0 + self.opened.elapsed().as_micros() as i64 % 50_000);
            return ShardEntry::batch(entry.version(), stamp, entry.steps().iter().map(|step| step.group.clone()));
        }
        entry
    }

    /// Advances the applied index past an entry that does not affect the shard.
    fn skip_entry(&self, id: LogId) -> Applied {
        self.shard.lock().applied = Index(id.index());
        Applied::None
    }

    /// Decodes and applies one proposed entry.
    async fn apply_entry(&self, id: LogId, bytes: &[u8], want_answers: bool) -> io::Result<quorate_core::Applied> {
        let invalid = |error: EntryError| {
            io::Error::new(io::ErrorKind::InvalidData, format!("the committed batch {id} cannot be applied: {error}"))
        };
        let entry = ShardEntry::decode(bytes).map_err(invalid)?;
        if entry.version() > self.supported {
            return Err(invalid(EntryError::Version(entry.version().get().into())));
        }
        #[cfg(feature = "planted")]
        let entry = self.planted_clock(entry);
        let (term, index) = (Term(id.committed_leader_id().term), Index(id.index()));
        if entry.steps().is_empty() {
            let long_step = LongStep::start(&self.shard.lock(), term, index, &entry);
            if let Some(step) = long_step {
                return Box::pin(self.apply_long(step, index, entry, want_answers)).await?.map_err(invalid);
            }
        }
        let mut state = self.shard.lock();
        let applied = state.shard.apply_log_entry(term, index, &entry, want_answers).map_err(invalid)?;
        state.applied = index;
        // Add the child under the lock, so that a task that reads the narrowed range also finds the child.
        if let Some(shard) = state.shard.take_child() {
            self.children.add(Seed { shard, meta: SnapshotMeta { last_log_id: Some(id), ..self.covered.clone() } });
        }
        if want_answers {
            let in_force = state.policy_defs().clone();
            drop(state);
            self.metrics.count_steps(index, entry.steps(), &applied, &in_force);
        }
        Ok(applied)
    }

    /// Applies an entry as a job, so that the node keeps serving its other shards and answering heartbeats.
    async fn apply_long(
        &self,
        mut step: LongStep,
        index: Index,
        entry: ShardEntry,
        want_answers: bool,
    ) -> io::Result<Result<quorate_core::Applied, EntryError>> {
        let disk = self.files.disk();
        let (applied, mut step) = disk.run(move |_| Ok((step.apply(&entry, want_answers), step))).await?;
        if applied.is_ok() {
            let mut state = self.shard.lock();
            step.finish(&mut state.shard);
            state.applied = index;
        }
        // The shard's callers need not wait for this, and a job that fails drops the state too.
        let disk = disk.clone();
        task::spawn(async move { drop(disk.discard(step).await) });
        Ok(applied)
    }
}

async fn restore(handle: &SnapshotHandle, supported: ShardVersion) -> io::Result<Shard> {
    let invalid = |error: SnapshotError| io::Error::new(io::ErrorKind::InvalidData, error);
    let shard = handle.read(move |reader| Shard::restore(reader).map_err(invalid)).await?;
    if shard.version() > supported {
        return Err(invalid(SnapshotError::Version(shard.version().get())));
    }
    Ok(shard)
}

impl RaftStateMachine<TypeConfig> for ShardMachine {
    type SnapshotData = SnapshotHandle;
    type SnapshotBuilder = ShardSnapshot;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.covered.last_log_id, self.covered.last_membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut run = 0;
        let mut run_bytes = 0;
        let mut run_start = Instant::now();
        while let Some(entry) = entries.next().await {
            let (entry, responder) = entry?;
            let is_next = self.covered.last_log_id.is_none_or(|last| entry.log_id.index() == last.index() + 1);
            assert!(is_next, "entry {} does not follow {:?}", entry.log_id, self.covered.last_log_id);
            let answer = match entry.payload {
                EntryPayload::Blank => self.skip_entry(entry.log_id),
                EntryPayload::Normal(proposal) => {
                    run_bytes += proposal.0.len();
                    Applied::Shard(self.apply_entry(entry.log_id, &proposal.0, responder.is_some()).await?)
                }
                EntryPayload::Membership(membership) => {
                    self.covered.last_membership = StoredMembership::new(Some(entry.log_id), membership);
                    self.skip_entry(entry.log_id)
                }
            };
            self.covered.last_log_id = Some(entry.log_id);
            if let Some(responder) = responder {
                responder.send(answer);
            }
            run += 1;
            // A short entry can take long, because of the sweep.
            let is_long = run_start.elapsed() >= caps::APPLY_YIELD_INTERVAL;
            if run % caps::APPLY_YIELD_ENTRIES == 0 || run_bytes >= caps::APPLY_YIELD_BYTES || is_long {
                run_bytes = 0;
                tokio::task::yield_now().await;
                run_start = Instant::now();
            }
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<ShardSnapshot> {
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> ShardSnapshot {
        self.capture()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotHandle) -> Result<(), io::Error> {
        let _one = self.install_lock.lock().await;
        let restored = restore(&snapshot, self.supported).await?;
        let id = self.shard.lock().id();
        if restored.id() != id {
            let problem = format!("cannot install a snapshot of shard {} on shard {id}", restored.id());
            return Err(io::Error::other(problem));
        }
        let new = Replicated { shard: restored, applied: index(meta.last_log_id) };
        let old = std::mem::replace(&mut *self.shard.lock(), new);
        self.children.notify();
        snapshot.drop_replaced(old).await?;
        if quorate_core::planted!(InstallKeepsOldVoters) {
            self.covered.last_log_id = meta.last_log_id;
            return Ok(());
        }
        self.covered = meta.clone();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<SnapshotHandle>>, io::Error> {
        let files = self.files.clone();
        let current = current_snapshot(self, files).await?;
        // Raft would otherwise write the child's first snapshot before it starts.
        let unwritten = |meta: SnapshotMeta| Snapshot { snapshot: self.files.unwritten(meta.clone()), meta };
        Ok(current.or_else(|| self.seeded_at.clone().map(unwritten)))
    }
}

/// A captured shard state that can be written as a snapshot.
#[derive(Debug)]
pub(crate) struct ShardSnapshot {
    image: Option<CapturedState>,
    meta: SnapshotMeta,
    files: SnapshotFiles,
    metrics: Arc<ShardMetrics>,
    releases: Releases,
}

impl RaftSnapshotBuilder<TypeConfig> for ShardSnapshot {
    type SnapshotData = SnapshotHandle;

    async fn build_snapshot(&mut self) -> Result<Snapshot<SnapshotHandle>, io::Error> {
        let image = self.image.take().ok_or_else(|| io::Error::other("this snapshot builder has already been used"))?;
        self.releases.wait().await?;
        let began = Instant::now();
        let handle = self.files.create_when_space_allows(self.meta.clone(), move |to| image.write(to)).await?;
        self.metrics.snapshots.add(began.elapsed());
        Ok(Snapshot { meta: self.meta.clone(), snapshot: handle })
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::{GroupId, HashRange};

    use super::*;
    use crate::disk::MemoryDisk;
    use crate::identity::ClusterId;
    use crate::raft::types::log_id;

    fn files() -> SnapshotFiles {
        SnapshotFiles::new(MemoryDisk::new(1).mount().unwrap(), ClusterId(7), GroupId(1))
    }

    async fn open(supported: ShardVersion, files: SnapshotFiles) -> io::Result<ShardMachine> {
        ShardMachine::open(supported, ShardId(1), HashRange::WHOLE, files, Arc::default()).await
    }

    #[tokio::test(start_paused = true)]
    async fn stopped_state_is_freed_after_its_last_user_and_not_by_it() {
        let user = SharedShard::new(Shard::new(ShardId(1), HashRange::WHOLE), None);
        let state = Arc::downgrade(&user.0);
        let mut discard = std::pin::pin!(user.clone().discard_when_unused(MemoryDisk::new(1).mount().unwrap()));
        assert!(tokio::time::timeout(std::time::Duration::from_secs(60), &mut discard).await.is_err());
        drop(user);
        assert_eq!(state.strong_count(), 1);
        discard.await;
        assert_eq!(state.strong_count(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn snapshot_is_not_installed_while_another_shard_installs_one() {
        let mut leader = open(ShardVersion::NEWEST, files()).await.unwrap();
        leader.skip_entry(log_id(1, 5));
        leader.covered.last_log_id = Some(log_id(1, 5));
        let Snapshot { meta, snapshot } = leader.get_snapshot_builder().await.build_snapshot().await.unwrap();
        let lock = Arc::new(tokio::sync::Mutex::new(()));
        let mut lagging = open(ShardVersion::NEWEST, files()).await.unwrap().with_install_lock(Arc::clone(&lock));
        let state = lagging.shard();

        let other = lock.lock().await;
        let mut install = std::pin::pin!(lagging.install_snapshot(&meta, snapshot));
        assert!(tokio::time::timeout(std::time::Duration::from_secs(60), &mut install).await.is_err());
        assert_eq!(state.lock().applied(), Index(0));
        drop(other);
        install.await.unwrap();
        assert_eq!(state.lock().applied(), Index(5));
        assert!(lock.try_lock().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn upgrade_reaches_a_replica_by_log_or_snapshot_only_if_its_node_supports_it() {
        let (old, new, leader_files) = (ShardVersion::FIRST, ShardVersion::NEWEST, files());
        let mut upgrade = Vec::new();
        ShardEntry::Upgrade(new).encode(&mut upgrade);
        let mut leader = open(new, leader_files.clone()).await.unwrap();
        leader.apply_entry(log_id(1, 5), &upgrade, true).await.unwrap();
        leader.skip_entry(log_id(1, 5));
        leader.covered.last_log_id = Some(log_id(1, 5));
        let Snapshot { meta, snapshot } = leader.get_snapshot_builder().await.build_snapshot().await.unwrap();

        let mut lagging = open(new, files()).await.unwrap();
        lagging.install_snapshot(&meta, snapshot.clone()).await.unwrap();
        assert_eq!(lagging.shard.lock().version(), new);

        let mut outdated = open(old, files()).await.unwrap();
        let problems = [
            outdated.apply_entry(log_id(1, 5), &upgrade, false).await.unwrap_err().to_string(),
            outdated.install_snapshot(&meta, snapshot).await.unwrap_err().to_string(),
            open(old, leader_files).await.unwrap_err().to_string(),
        ];
        assert!(problems.iter().all(|problem| problem.contains("run a newer quorated")), "{problems:?}");
        assert_eq!(outdated.shard.lock().version(), old);
    }
}
