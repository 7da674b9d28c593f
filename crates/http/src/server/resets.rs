//! Bounds the HTTP/2 requests that a peer resets before the server has read them.
//!
//! A pause of the server causes many of those at once, as the callers' timeouts pass. A *rapid reset* flood causes them
//! steadily. The HTTP/2 library bounds only how many wait at one time, which cannot tell the two apart, so a connection also has
//! a budget that refills slowly. A request that is reset later, as in an outage of the cluster, costs none of it.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use crate::caps;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;

/// The budget of one connection. It follows the frames that the server reads, and ignores any other protocol.
#[derive(Debug)]
pub struct ResetBudget {
    /// The part of the preface that is still to come, or `None` for another protocol.
    preface: Option<&'static [u8]>,
    header: [u8; FRAME_HEADER_BYTES],
    header_bytes: usize,
    /// The rest of the present frame's payload.
    payload_bytes: usize,
    /// The time at which the budget is full again.
    full_at: Option<Instant>,
}

impl Default for ResetBudget {
    fn default() -> ResetBudget {
        let header = [0; FRAME_HEADER_BYTES];
        ResetBudget { preface: Some(PREFACE), header, header_bytes: 0, payload_bytes: 0, full_at: None }
    }
}

impl ResetBudget {
    /// Takes the `bytes` of one read.
    ///
    /// # Errors
    /// Fails if they reset more of their own requests than the budget allows.
    pub fn record(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        let Some(preface) = self.preface else { return Ok(()) };
        let (start, rest) = bytes.split_at(preface.len().min(bytes.len()));
        self.preface = preface.strip_prefix(start);
        bytes = if self.preface.is_some() { rest } else { &[] };

        let (mut first_opened, mut resets) = (None, 0);
        while !bytes.is_empty() {
            let skipped = self.payload_bytes.min(bytes.len());
            self.payload_bytes -= skipped;
            bytes = &bytes[skipped..];
            let (part, rest) = bytes.split_at((FRAME_HEADER_BYTES - self.header_bytes).min(bytes.len()));
            self.header[self.header_bytes..][..part.len()].copy_from_slice(part);
            self.header_bytes += part.len();
            bytes = rest;
            if self.header_bytes == FRAME_HEADER_BYTES {
                let [high, middle, low, kind, _flags, stream @ ..] = self.header;
                (self.header_bytes, self.payload_bytes) = (0, u32::from_be_bytes([0, high, middle, low]) as usize);
                let stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);
                match kind {
                    HEADERS => first_opened = first_opened.or(Some(stream)),
                    RST_STREAM => resets += u32::from(first_opened.is_some_and(|first| stream >= first)),
                    _ => {}
                }
            }
        }
        if resets == 0 { Ok(()) } else { self.spend(resets) }
    }

    fn spend(&mut self, resets: u32) -> io::Result<()> {
        let now = Instant::now();
        let cost = caps::UNREAD_RESETS_WINDOW * resets / caps::UNREAD_RESETS as u32;
        let full_at = self.full_at.insert(self.full_at.map_or(now, |full_at| full_at.max(now)) + cost);
        if *full_at > now + caps::UNREAD_RESETS_WINDOW {
            return Err(io::Error::other("the peer resets too many requests as it sends them"));
        }
        Ok(())
    }
}

/// A stream whose reads fail once its [`ResetBudget`] is spent.
pub(super) struct Budgeted<S>(pub(super) S, pub(super) ResetBudget);

impl<S: AsyncRead + Unpin> AsyncRead for Budgeted<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.0).poll_read(cx, buffer))?;
        Poll::Ready(self.1.record(&buffer.filled()[before..]))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Budgeted<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, stream: u32) -> Vec<u8> {
        // The payload looks like frames too.
        [&[0, 0, 20, kind, 0][..], &stream.to_be_bytes(), &[RST_STREAM; 20]].concat()
    }

    fn reset_calls(count: usize) -> Vec<u8> {
        [frame(HEADERS, 1), frame(RST_STREAM, 1)].concat().repeat(count)
    }

    #[tokio::test(start_paused = true)]
    async fn budget_covers_each_pause_but_no_steady_flood() {
        let mut budget = ResetBudget::default();
        // A read can end anywhere.
        for bytes in [PREFACE, &frame(0, 1)].concat().chunks(7) {
            budget.record(bytes).unwrap();
        }
        for _ in 0..3 {
            tokio::time::advance(caps::UNREAD_RESETS_WINDOW).await;
            budget.record(&reset_calls(caps::UNREAD_RESETS)).unwrap();
        }
        assert!(budget.record(&reset_calls(1)).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn later_resets_and_other_protocols_cost_nothing() {
        let mut budget = ResetBudget::default();
        budget.record(PREFACE).unwrap();
        for stream in (1..100_000).step_by(2) {
            budget.record(&[frame(HEADERS, stream + 2), frame(RST_STREAM, stream)].concat()).unwrap();
        }
        let mut budget = ResetBudget::default();
        budget.record(b"POST / HTTP/1.1\r\n\r\n").unwrap();
        budget.record(&reset_calls(2 * caps::UNREAD_RESETS)).unwrap();
    }
}
