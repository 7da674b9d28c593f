//! Converts snapshots to and from streams of protobuf parts: one header, then data blocks.

use futures::stream::{self, Stream, StreamExt};
use quorate_client::task;
use quorate_core::GroupId;
use quorate_proto::v1;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;

use super::connection::status_message;
use crate::caps;
use crate::transport::SnapshotOut;

/// Returns the next part of a snapshot stream, or fails if the sender stalls. Waiting longer is pointless: other
/// replicas have a snapshot too, and a stalled transfer blocks snapshot writes on this node.
pub(super) async fn next_part(
    parts: &mut (impl Stream<Item = Result<v1::SnapshotPart, tonic::Status>> + Unpin),
) -> Result<Option<v1::SnapshotPart>, tonic::Status> {
    tokio::time::timeout(caps::SNAPSHOT_BLOCK_TIMEOUT, parts.next()).await.map_err(|_| stalled())?.transpose()
}

pub(super) fn stalled() -> tonic::Status {
    tonic::Status::deadline_exceeded(format!("no snapshot data received for {:?}", caps::SNAPSHOT_BLOCK_TIMEOUT))
}

/// Awaits `transfer`, or returns `None` once `progress` has not changed for too long. A bound on the whole transfer would
/// keep a large shard from ever crossing a slow link.
pub(super) async fn while_progressing<T>(
    mut progress: watch::Receiver<()>,
    transfer: impl Future<Output = T>,
) -> Option<T> {
    let mut transfer = std::pin::pin!(transfer);
    loop {
        tokio::select! {
            biased;
            done = &mut transfer => return Some(done),
            Ok(()) = progress.changed() => {}
            () = tokio::time::sleep(caps::SNAPSHOT_TRANSFER_TIMEOUT) => return None,
        }
    }
}

/// Wraps an incoming snapshot stream. Returns `None` if `first` is not a header.
pub(super) fn snapshot_from_wire(
    first: v1::SnapshotPart,
    parts: impl Stream<Item = Result<v1::SnapshotPart, tonic::Status>> + Send + Unpin + 'static,
) -> Option<SnapshotOut> {
    let Some(v1::snapshot_part::Part::Head(head)) = first.part else { return None };
    let block = |part: Result<v1::SnapshotPart, tonic::Status>| match part {
        Ok(v1::SnapshotPart { part: Some(v1::snapshot_part::Part::Block(block)) }) => Ok(block),
        Ok(_) => Err(std::io::Error::other("expected a data block after the snapshot's header")),
        Err(status) => Err(std::io::Error::other(status_message(&status))),
    };
    let parts = stream::unfold(parts, |mut parts| async move {
        let part = next_part(&mut parts).await.transpose()?;
        Some((part, parts))
    });
    Some(SnapshotOut {
        group: GroupId(head.group),
        vote: head.vote,
        meta: head.meta,
        length: head.length,
        blocks: parts.map(block).boxed(),
    })
}

/// Converts a snapshot to a stream of protobuf parts. A read error ends the stream early, which the receiver detects
/// from the length.
pub(super) fn snapshot_to_wire(snapshot: SnapshotOut) -> ReceiverStream<v1::SnapshotPart> {
    let SnapshotOut { group, vote, meta, length, mut blocks } = snapshot;
    let head = v1::SnapshotHead { group: group.0, vote, meta, length };
    let (sender, receiver) = mpsc::channel(caps::LINK_MESSAGES);
    let feed = async move {
        let mut next = Some(v1::snapshot_part::Part::Head(head));
        while let Some(part) = next {
            if sender.send(v1::SnapshotPart { part: Some(part) }).await.is_err() {
                return;
            }
            next = match blocks.next().await {
                Some(Ok(block)) => Some(v1::snapshot_part::Part::Block(block)),
                Some(Err(error)) => {
                    tracing::warn!(%error, "snapshot transfer aborted: failed to read the local snapshot");
                    None
                }
                None => None,
            };
        }
    };
    task::spawn(feed);
    ReceiverStream::new(receiver)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn transfer_times_out_only_without_progress() {
        let timeout = caps::SNAPSHOT_TRANSFER_TIMEOUT;
        for (installs_in, expected) in [(timeout / 2, Some(())), (timeout * 2, None)] {
            let (progress, progressed) = watch::channel(());
            let transfer = async move {
                for _ in 0..10 {
                    tokio::time::sleep(timeout / 2).await;
                    progress.send_replace(());
                }
                drop(progress);
                tokio::time::sleep(installs_in).await;
            };
            assert_eq!(while_progressing(progressed, transfer).await, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_snapshot_stream_times_out() {
        let part = |part| v1::SnapshotPart { part: Some(part) };
        let head = part(v1::snapshot_part::Part::Head(v1::SnapshotHead::default()));
        let block = part(v1::snapshot_part::Part::Block(Bytes::from_static(b"some")));
        let mut blocks = snapshot_from_wire(head, stream::iter([Ok(block)]).chain(stream::pending())).unwrap().blocks;
        assert_eq!(blocks.next().await.unwrap().unwrap(), "some");
        let next = tokio::time::timeout(2 * caps::SNAPSHOT_BLOCK_TIMEOUT, blocks.next()).await;
        assert!(next.expect("the stalled stream should time out by itself").unwrap().is_err());
    }
}
