//! The codec of all gRPC calls: prost's codec, plus a limit on the number of parts in a message.
//!
//! A *part* is a nested message, or an element of a repeated string or bytes field. An empty part takes two bytes on
//! the wire but up to a few hundred in memory, so a limit on the encoded size does not bound the decoded size.
//! [`caps::MESSAGE_PARTS`] does, and it is checked before decoding.

use std::marker::PhantomData;

use prost::Message;
use quorate_core::caps;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder};
use tonic_prost::{ProstCodec, ProstDecoder, ProstEncoder};

/// The numbers of a message's fields that count as parts: nested messages (each with its own shape) and repeated
/// strings or bytes.
pub struct Shape(pub(crate) &'static [(u32, Option<&'static Shape>)]);

/// A message with a known [`Shape`]. The build script implements this for every message.
pub trait Shaped {
    /// The message's shape.
    const SHAPE: &'static Shape;
}

impl Shape {
    /// Returns whether `message` has at most [`caps::MESSAGE_PARTS`] parts. A part takes at least two bytes, so most
    /// messages are too short to exceed the limit and are not scanned.
    fn fits(&self, message: &[u8]) -> bool {
        message.len() <= 2 * caps::MESSAGE_PARTS || self.count(message, caps::MESSAGE_PARTS).is_some()
    }

    /// Subtracts the number of parts in `message` from `budget` and returns the remainder, or `None` if there are more
    /// parts than that. Counting stops at malformed input, where prost stops decoding too.
    pub fn count(&self, message: &[u8], budget: usize) -> Option<usize> {
        self.count_nested(message, 0, budget)
    }

    /// Like [`Shape::count`], for a nested message that is followed by `after` more bytes. If its last part overruns
    /// the nested message, prost decodes that whole part before it fails, so this case is reported as too many parts.
    fn count_nested(&self, mut bytes: &[u8], after: usize, mut budget: usize) -> Option<usize> {
        const VARINT: usize = 0;
        const EIGHT_BYTES: usize = 1;
        const LENGTH: usize = 2;
        const FOUR_BYTES: usize = 5;
        let on_malformed = |budget| (after == 0).then_some(budget);
        while !bytes.is_empty() {
            let Some(key) = varint(&mut bytes) else { return on_malformed(budget) };
            let length = match key & 7 {
                VARINT => varint(&mut bytes).map(|_| 0),
                EIGHT_BYTES => Some(8),
                FOUR_BYTES => Some(4),
                LENGTH => varint(&mut bytes),
                // A protobuf group. No Quorate message has one, and prost would skip it, so reject the message.
                _ => return None,
            };
            let Some((value, rest)) = length.and_then(|length| bytes.split_at_checked(length)) else {
                return on_malformed(budget);
            };
            bytes = rest;
            if let Some((_, shape)) = self.0.iter().find(|(number, _)| *number as usize == key >> 3) {
                budget = budget.checked_sub(1)?;
                if let (Some(shape), LENGTH) = (shape, key & 7) {
                    budget = shape.count_nested(value, after + rest.len(), budget)?;
                }
            }
        }
        Some(budget)
    }
}

fn varint(bytes: &mut &[u8]) -> Option<usize> {
    prost::decode_length_delimiter(bytes).ok()
}

/// A codec that encodes `T` and decodes `U`, rejecting messages with too many parts.
#[derive(Debug)]
pub struct CountingCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for CountingCodec<T, U> {
    fn default() -> Self {
        CountingCodec(PhantomData)
    }
}

impl<T, U> Codec for CountingCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Shaped + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = CountingDecoder<U>;

    fn encoder(&mut self) -> ProstEncoder<T> {
        ProstCodec::<T, U>::default().encoder()
    }

    fn decoder(&mut self) -> CountingDecoder<U> {
        CountingDecoder(ProstCodec::<T, U>::default().decoder())
    }
}

/// A decoder for `U` that rejects messages with too many parts.
#[derive(Debug)]
pub struct CountingDecoder<U>(ProstDecoder<U>);

impl<U: Message + Default + Shaped> Decoder for CountingDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        use bytes::Buf as _;
        // `chunk` is the whole message, because tonic collects each message in one contiguous buffer.
        if !U::SHAPE.fits(bytes.chunk()) {
            return Err(Status::out_of_range(format!(
                "the message has too many parts: the limit is {}",
                caps::MESSAGE_PARTS
            )));
        }
        self.0.decode(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1;

    fn budget_left(message: &impl Message, shape: &Shape, budget: usize) -> Option<usize> {
        shape.count(&message.encode_to_vec(), budget)
    }

    #[test]
    fn parts_are_counted_at_every_depth() {
        let refund = v1::Refund { receipt: Some(v1::Receipt::default()), charges: vec![v1::Charge::default(); 16] };
        let operation = v1::Operation { place: 300, operation: Some(v1::operation::Operation::Refund(refund)) };
        let frame =
            v1::Frame { keys: vec![b'k'; 99].into(), operations: vec![operation; 1024], ..v1::Frame::default() };
        let parts = 1024 * (1 + 1 + 1 + 16);
        assert_eq!(budget_left(&frame, v1::Frame::SHAPE, parts), Some(0));
        assert_eq!(budget_left(&frame, v1::Frame::SHAPE, parts - 1), None);
        assert!(parts <= caps::MESSAGE_PARTS, "the largest valid frame must be within the limit");

        let names = v1::PolicyRemoveRequest { names: vec![String::new(); 7], expected_version: 1 };
        assert_eq!(budget_left(&names, v1::PolicyRemoveRequest::SHAPE, 8), Some(1));
        let status = v1::NodeStatus { false_positives: [("a".to_owned(), 1)].into(), ..v1::NodeStatus::default() };
        assert_eq!(budget_left(&status, v1::NodeStatus::SHAPE, 8), Some(7));
    }

    #[test]
    fn shortest_message_over_the_limit_is_rejected() {
        let mut smallest =
            v1::PolicyRemoveRequest { names: vec![String::new(); caps::MESSAGE_PARTS], expected_version: 0 };
        assert!(v1::PolicyRemoveRequest::SHAPE.fits(&smallest.encode_to_vec()));
        smallest.names.push(String::new());
        assert!(!v1::PolicyRemoveRequest::SHAPE.fits(&smallest.encode_to_vec()));
    }

    #[test]
    fn truncated_messages_are_left_for_prost_to_reject() {
        let frame =
            v1::Frame { operations: vec![v1::Operation { place: 1, operation: None }; 3], ..v1::Frame::default() };
        let bytes = frame.encode_to_vec();
        for end in 0..bytes.len() {
            assert!(v1::Frame::SHAPE.count(&bytes[..end], 3).is_some(), "cut after {end}");
        }
        // A protobuf group is rejected, because it could hide the parts after it from the count.
        assert_eq!(v1::Frame::SHAPE.count(&[0x0b, 0x0c], 3), None);
    }

    #[test]
    fn part_that_overruns_its_parent_is_rejected() {
        // A two-byte policy set that contains a policy whose length covers the four bytes after the set.
        let hidden = [&[0x3a, 2, 0x12, 4][..], &[0x6a, 2, b'h', b'i']].concat();
        let mut update = v1::TopologyUpdate::default();
        assert!(update.merge(&hidden[..]).is_err());
        assert_eq!(update.policies.map(|set| set.policies.len()), Some(1), "prost decodes the policy before it fails");
        assert_eq!(v1::TopologyUpdate::SHAPE.count(&hidden, 9), None);
        assert_eq!(v1::TopologyUpdate::SHAPE.count(&hidden[..4], 9), Some(8), "no bytes follow for prost to decode");
    }
}
