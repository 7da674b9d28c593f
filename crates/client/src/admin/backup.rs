//! Streaming a backup of the cluster from a node.

use prost::bytes::Bytes;
use quorate_proto::codec::Shaped as _;
use quorate_proto::{rpc, v1};
use tonic::Streaming;

use super::Admin;
use super::call::{Idempotency, SNAPSHOT_SAVE};
use super::failures::refused;
use crate::error::{Error, ErrorKind};
use crate::transport::grpc::{self, connection_error};
use crate::transport::rpc::{Encoded, decode};

/// A backup of the whole cluster, streamed in chunks. Returned by [`Admin::snapshot_save`].
///
/// ```no_run
/// # async fn f(admin: quorate_client::admin::Admin, mut file: std::fs::File) -> Result<(), Box<dyn std::error::Error>> {
/// use std::io::Write as _;
/// let mut backup = admin.snapshot_save().await?;
/// while let Some(chunk) = backup.next().await? {
///     file.write_all(&chunk)?;
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Backup {
    chunks: Streaming<Bytes>,
}

impl Backup {
    /// Returns the next chunk of the backup file, or `None` at its end. The node sends only as fast as the caller
    /// reads.
    ///
    /// # Errors
    /// Fails if the backup could not be completed. The chunks received so far are then unusable.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, Error> {
        match self.chunks.message().await.and_then(|chunk| chunk.map(decode::<v1::SnapshotSaveResponse>).transpose()) {
            Ok(piece) => Ok(piece.map(|response| response.piece.to_vec())),
            Err(status) => Err(match connection_error(&status) {
                None => refused(status, "the node sending the backup"),
                Some(why) => {
                    let text = format!(
                        "lost the connection to the node that was sending the backup ({why}); \
                         the data received so far is unusable: try again"
                    );
                    Error::new(ErrorKind::Unavailable, text)
                }
            }),
        }
    }
}

impl Admin {
    /// Starts a backup of the whole cluster. It contains every charge that was acknowledged before this call, and the
    /// cluster keeps serving while it runs. The deadline applies only to starting the backup, not to streaming it.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] if no node responds, or no node belongs to a cluster.
    pub async fn snapshot_save(&self) -> Result<Backup, Error> {
        let call = Encoded { path: SNAPSHOT_SAVE, message: Bytes::new(), response: v1::SnapshotSaveResponse::SHAPE };
        let chunks = self.run_rounds(Idempotency::ReadOnly, grpc::request(call)).await?.stream;
        Ok(Backup {
            chunks: *chunks.ok_or_else(|| Error::new(ErrorKind::Unsupported, "a fake cluster has no backups"))?,
        })
    }

    /// Tells the cluster that a backup is verified and stored, which sets the metric `quorate_last_backup_timestamp_seconds`.
    ///
    /// # Errors
    /// Same as [`status`](Self::status).
    pub async fn snapshot_confirm(&self) -> Result<(), Error> {
        self.call(Idempotency::Idempotent, v1::BackupConfirmRequest {}, rpc::backups::CONFIRM).await.map(drop)
    }
}
