//! The Raft state machine of a shard, which turns committed batches into responses.
//!
//! This file makes no decisions; the core does. It decodes committed batches, tracks what Raft needs to know (the last
//! applied entry and the membership), and captures and restores snapshots.
//!
//! ```text
//!  log ─► decode ─► Shard::apply under a short lock ─► responses, if a caller is waiting
//!                    │ cheap capture
//!                    └─► snapshot file, written in the background while entries are applied
//! ```
//!
//! Invariant: a committed batch that cannot be decoded stops the group. Skipping it would make this replica diverge
//! from the others.

use std::io;
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard};

use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use quorate_core::{Batch, CapturedState, Index, Shard, ShardId, Term};
use tokio::time::Instant;

use super::applied::Applied;
use super::snapshots::{SnapshotFiles, SnapshotHandle, current_snapshot};
use super::types::{LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};
use crate::caps;
use crate::metrics::ShardMetrics;
use crate::mutex::locked;

/// A shard's state behind a lock that is only held briefly. Clones share the same state.
#[derive(Clone, Debug)]
pub struct SharedShard(Arc<Mutex<Replicated>>);

/// A shard's state, together with the index of the last entry applied to it.
#[derive(Debug)]
pub struct Replicated {
    shard: Shard,
    applied: Index,
}

impl Replicated {
    /// Returns the index of the last applied entry.
    pub fn applied(&self) -> Index {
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
    pub fn lock(&self) -> MutexGuard<'_, Replicated> {
        locked(&self.0)
    }
}

fn index(id: Option<LogId>) -> Index {
    Index(id.map_or(0, |id| id.index()))
}

/// A shard's implementation of openraft's state machine.
#[derive(Debug)]
pub struct ShardMachine {
    shard: SharedShard,
    files: SnapshotFiles,
    covered: SnapshotMeta,
    metrics: Arc<ShardMetrics>,
    #[cfg(feature = "planted")]
    opened: Instant,
}

impl ShardMachine {
    /// Loads the shard from its newest readable snapshot, or creates an empty shard if there is none. The machine
    /// records its metrics in `tally`.
    ///
    /// # Errors
    ///
    /// Fails if the disk fails, or if the snapshot belongs to another shard.
    pub async fn open(
        id: ShardId,
        arc: quorate_core::HashRange,
        files: SnapshotFiles,
        metrics: Arc<ShardMetrics>,
    ) -> io::Result<Self> {
        let (shard, covered) = match files.latest().await? {
            None => (Shard::new(id, arc), SnapshotMeta::default()),
            Some(handle) => (restore(&handle).await?, handle.meta().clone()),
        };
        if shard.id() != id {
            return Err(io::Error::other(format!(
                "the snapshot belongs to shard {}, but shard {id} was expected",
                shard.id()
            )));
        }
        Ok(ShardMachine {
            shard: SharedShard::new(shard, covered.last_log_id),
            files,
            covered,
            metrics,
            #[cfg(feature = "planted")]
            opened: Instant::now(),
        })
    }

    /// Returns the ID of the last applied entry.
    pub fn applied(&self) -> Option<LogId> {
        self.covered.last_log_id
    }

    /// Returns a shared handle for reading the shard's state.
    pub fn shard(&self) -> SharedShard {
        self.shard.clone()
    }

    #[cfg(feature = "planted")]
    fn planted_clock(&self, mut batch: Batch) -> Batch {
        if quorate_core::planted!(ApplyReadsClock) {
            batch.stamp.0 += self.opened.elapsed().as_micros() as i64 % 50_000;
        }
        batch
    }

    /// Advances the applied index past an entry that does not affect the shard.
    fn skip_entry(&self, id: LogId) -> Applied {
        self.shard.lock().applied = Index(id.index());
        Applied::None
    }

    /// Applies one batch.
    fn apply_batch(&self, id: LogId, bytes: &[u8], want_answers: bool) -> io::Result<quorate_core::Applied> {
        let batch = Batch::decode(bytes).map_err(|error| {
            io::Error::new(io::ErrorKind::InvalidData, format!("the committed batch {id} cannot be applied: {error}"))
        })?;
        #[cfg(feature = "planted")]
        let batch = self.planted_clock(batch);
        let (term, index) = (Term(id.committed_leader_id().term), Index(id.index()));
        let mut state = self.shard.lock();
        state.applied = index;
        let applied = state.shard.apply(term, index, &batch, want_answers);
        if want_answers {
            let in_force = Arc::clone(state.policies());
            drop(state);
            self.metrics.count_applied(index, &batch, &applied, &in_force);
        }
        Ok(applied)
    }
}

async fn restore(handle: &SnapshotHandle) -> io::Result<Shard> {
    handle
        .read(|reader| Shard::restore(reader).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error)))
        .await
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
        while let Some(entry) = entries.next().await {
            let (entry, responder) = entry?;
            let answer = match entry.payload {
                EntryPayload::Blank => self.skip_entry(entry.log_id),
                EntryPayload::Normal(proposal) => {
                    Applied::Shard(self.apply_batch(entry.log_id, &proposal.0, responder.is_some())?)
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
            if run % caps::APPLY_YIELD_ENTRIES == 0 {
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<ShardSnapshot> {
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> ShardSnapshot {
        ShardSnapshot {
            image: Some(self.shard.lock().capture()),
            meta: self.covered.clone(),
            files: self.files.clone(),
            metrics: Arc::clone(&self.metrics),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotHandle) -> Result<(), io::Error> {
        let restored = restore(&snapshot).await?;
        let mut shard = self.shard.lock();
        if restored.id() != shard.id() {
            return Err(io::Error::other(format!(
                "cannot install a snapshot of shard {} on shard {}",
                restored.id(),
                shard.id()
            )));
        }
        *shard = Replicated { shard: restored, applied: index(meta.last_log_id) };
        if quorate_core::planted!(InstallKeepsOldVoters) {
            self.covered.last_log_id = meta.last_log_id;
            return Ok(());
        }
        self.covered = meta.clone();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<SnapshotHandle>>, io::Error> {
        let files = self.files.clone();
        current_snapshot(self, files).await
    }
}

/// A captured shard state that can be written as a snapshot.
#[derive(Debug)]
pub struct ShardSnapshot {
    image: Option<CapturedState>,
    meta: SnapshotMeta,
    files: SnapshotFiles,
    metrics: Arc<ShardMetrics>,
}

impl RaftSnapshotBuilder<TypeConfig> for ShardSnapshot {
    type SnapshotData = SnapshotHandle;

    async fn build_snapshot(&mut self) -> Result<Snapshot<SnapshotHandle>, io::Error> {
        let image = self.image.take().ok_or_else(|| io::Error::other("this snapshot builder has already been used"))?;
        let began = Instant::now();
        let handle = self.files.create_when_space_allows(self.meta.clone(), move |to| image.write(to)).await?;
        self.metrics.snapshots.add(began.elapsed());
        Ok(Snapshot { meta: self.meta.clone(), snapshot: handle })
    }
}
