//! Lists something from all shards, page by page, naming each key once.
//!
//! A page token is a stack of the ranges of the ring that remain, each with a cursor. The first is the whole ring. If the
//! shard at the start of a range owns only part of it, the rest is pushed with the same cursor. That finds the next shard,
//! and also follows a split, because keys keep their order in both halves.

use bytes::Bytes;
use quorate_core::{Cursor, HashRange};
use quorate_proto::convert::keys::ShardView;
use quorate_proto::v1;
use tonic::Status;

use crate::caps;
use crate::services::forward::{Repeat, Served, ServiceCall, ShardLeader};
use crate::services::node_command::range_to_wire;

/// The position of a listing.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Remaining(Vec<(HashRange, Bytes)>);

impl Remaining {
    /// Decodes a page token. An empty one is the start.
    pub(super) fn from_token(token: &[u8]) -> Result<Remaining, Status> {
        if token.is_empty() {
            return Ok(Remaining(vec![(HashRange::WHOLE, Bytes::new())]));
        }
        let max = caps::SHARDS as usize;
        let parts = token.split(|byte| *byte == b'-').take(max + 1).map(range_from_token);
        parts.collect::<Option<Vec<_>>>().filter(|parts| parts.len() <= max).map(Remaining).ok_or_else(invalid)
    }

    /// Encodes the position. The token is empty at the end.
    pub(super) fn to_token(&self) -> String {
        let part = |(range, cursor): &(HashRange, Bytes)| {
            let start = format!("{:016x}{:016x}", range.start, range.end_inclusive);
            cursor.iter().fold(start, |text, byte| format!("{text}{byte:02x}"))
        };
        self.0.iter().map(part).collect::<Vec<_>>().join("-")
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records that the shard which owns `read` has answered for the current range, and continues at `next`.
    fn advance(&mut self, read: HashRange, next: Bytes) -> Result<(), Status> {
        // Shards are never merged, so the token is of another cluster, or of one that has since been restored.
        let fits =
            |(range, _): &(HashRange, Bytes)| read.start == range.start && read.end_inclusive <= range.end_inclusive;
        let (range, cursor) = self.0.pop().filter(fits).ok_or_else(invalid)?;
        if read.end_inclusive < range.end_inclusive {
            self.0.push((HashRange { start: read.end_inclusive + 1, ..range }, cursor));
        }
        self.0.extend((!next.is_empty()).then_some((read, next)));
        Ok(())
    }
}

fn range_from_token(text: &[u8]) -> Option<(HashRange, Bytes)> {
    let digit = |digit: u8| char::from(digit).to_digit(16).map(|value| value as u8);
    let (pairs, []) = text.as_chunks::<2>() else { return None };
    let bytes: Vec<u8> =
        pairs.iter().map(|[high, low]| Some(digit(*high)? << 4 | digit(*low)?)).collect::<Option<_>>()?;
    let (start, rest) = bytes.split_first_chunk()?;
    let (end, cursor) = rest.split_first_chunk()?;
    let range = HashRange { start: u64::from_be_bytes(*start), end_inclusive: u64::from_be_bytes(*end) };
    (cursor.is_empty() || Cursor::from_bytes(cursor).is_some()).then(|| (range, Bytes::copy_from_slice(cursor)))
}

fn invalid() -> Status {
    Status::invalid_argument("invalid `page_token`; send the previous page's unchanged, or start the listing again")
}

impl ServiceCall {
    /// Returns one page of at most `size` items, or of one shard's reply, and advances `remaining`. `ask` makes the request
    /// for a cursor, and `take` finds the items and the next cursor in a reply.
    pub(super) async fn page<T>(
        &self,
        remaining: &mut Remaining,
        size: u32,
        ask: impl Fn(Bytes) -> v1::KeysCall,
        take: impl Fn(v1::KeysReply) -> (Vec<T>, Bytes),
    ) -> Result<Vec<T>, Status> {
        let (mut items, size, half_time) = (Vec::new(), size as usize, self.time_left() / 2);
        while let Some((range, cursor)) = remaining.0.last().cloned() {
            let reply = self.ask_leader(range.start, ask(cursor), Repeat::Allowed).await.reply?;
            let read = reply.current_range.map(|read| HashRange { start: read.first, end_inclusive: read.last });
            let read = read.ok_or_else(invalid)?;
            let (part, next) = take(reply);
            if !items.is_empty() && items.len() + part.len() > size {
                break;
            }
            let is_mid_shard = !next.is_empty();
            remaining.advance(read, next)?;
            items.extend(part);
            if items.len() >= size || (is_mid_shard && 2 * items.len() > size) || self.time_left() < half_time {
                break;
            }
            if is_mid_shard {
                tokio::time::sleep(caps::LISTING_STEP_DELAY).await;
            }
        }
        Ok(items)
    }
}

impl ShardLeader<'_> {
    /// Takes one step of a listing. `list` gets the cursor and the most keys, and returns the items and the next cursor.
    /// Returns those items, and a reply that says where the listing continues.
    pub(super) async fn step<T>(
        &self,
        page_size: u32,
        list: impl FnOnce(&ShardView<'_>, &[u8], usize) -> Served<(Vec<T>, Bytes)>,
    ) -> Served<(Vec<T>, v1::KeysReply)> {
        // After the first step, the leader lease is proof enough that the state is current.
        if self.request.cursor.is_empty() || !self.reader().has_lease() {
            self.tick().await?;
        }
        self.read(|view| {
            let (items, next_cursor) =
                list(&view, &self.request.cursor, caps::LISTING_STEP_KEYS.min(page_size as usize))?;
            let current_range = Some(range_to_wire(view.shard.arc()));
            Ok((items, v1::KeysReply { next_cursor, current_range, ..Default::default() }))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_halves_of_a_split_shard_continue_at_the_same_cursor() {
        let range = |start, end_inclusive| HashRange { start, end_inclusive };
        let [first, second] = [1, 2].map(|byte| Bytes::from(vec![byte; 20]));
        let mut remaining = Remaining::from_token(b"").unwrap();
        remaining.advance(range(0, 99), first.clone()).unwrap();
        remaining.advance(range(0, 49), second.clone()).unwrap();
        let expected = [(range(100, u64::MAX), Bytes::new()), (range(50, 99), first), (range(0, 49), second)];
        assert_eq!(Remaining::from_token(remaining.to_token().as_bytes()).unwrap().0, expected);
        assert!(remaining.advance(range(0, 99), Bytes::new()).is_err());
        for token in ["-", "00", "é", &"0".repeat(33), &"0".repeat(34)] {
            assert!(Remaining::from_token(token.as_bytes()).is_err(), "{token}");
        }
    }
}
