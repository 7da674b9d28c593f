//! The codec of all gRPC calls: prost's codec, plus a limit on the number of parts in a message.
//!
//! A *part* is a nested message, or an element of a repeated string or bytes field. An empty part takes two bytes on
//! the wire but up to a few hundred in memory, so a limit on the encoded size does not bound the decoded size.
//! [`caps::MESSAGE_PARTS`] does, and it is checked before decoding.
//!
//! Prost skips unknown fields. In a request to apply policies that would install a different policy than the caller
//! wrote, so the codec rejects them there.

use std::marker::PhantomData;

use prost::Message;
use quorate_core::caps;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder};
use tonic_prost::{ProstCodec, ProstDecoder, ProstEncoder};

const VARINT: usize = 0;
const EIGHT_BYTES: usize = 1;
const LENGTH: usize = 2;
const FOUR_BYTES: usize = 5;

/// The fields of a message, as far as the codec needs to know them.
pub struct Shape {
    pub(crate) name: &'static str,
    /// The numbers of all fields.
    pub(crate) numbers: &'static [u32],
    /// The fields that count as parts: nested messages (each with its own shape) and repeated strings or bytes.
    pub(crate) parts: &'static [(u32, Option<&'static Shape>)],
    /// Whether an unknown field, at any depth, is an error.
    pub(crate) strict: bool,
}

/// A message with a known [`Shape`]. Every generated message implements this.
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
        let on_malformed = |budget| (after == 0).then_some(budget);
        while !bytes.is_empty() {
            let Some(key) = varint(&mut bytes) else { return on_malformed(budget) };
            // A protobuf group. No Quorate message has one, and prost would skip it, so reject the message.
            if !matches!(key & 7, VARINT | EIGHT_BYTES | FOUR_BYTES | LENGTH) {
                return None;
            }
            let Some(value) = value(key, &mut bytes) else { return on_malformed(budget) };
            if let Some((_, shape)) = self.part(key) {
                budget = budget.checked_sub(1)?;
                if let (Some(shape), LENGTH) = (shape, key & 7) {
                    budget = shape.count_nested(value, after + bytes.len(), budget)?;
                }
            }
        }
        Some(budget)
    }

    /// Returns the message name and the number of the first unknown field, at any depth. The search stops at malformed
    /// input, which prost rejects.
    fn unknown_field(&self, mut bytes: &[u8]) -> Option<(&'static str, usize)> {
        loop {
            let key = varint(&mut bytes)?;
            if !self.numbers.iter().any(|number| *number as usize == key >> 3) {
                return Some((self.name, key >> 3));
            }
            let value = value(key, &mut bytes)?;
            if let (Some((_, Some(shape))), LENGTH) = (self.part(key), key & 7)
                && let Some(unknown) = shape.unknown_field(value)
            {
                return Some(unknown);
            }
        }
    }

    fn part(&self, key: usize) -> Option<&(u32, Option<&'static Shape>)> {
        self.parts.iter().find(|(number, _)| *number as usize == key >> 3)
    }

    /// Rejects a message that has too many parts or, if the shape is strict, an unknown field.
    #[doc(hidden)]
    pub fn validate(&self, message: &[u8]) -> Result<(), Status> {
        if !self.fits(message) {
            let max = caps::MESSAGE_PARTS;
            return Err(Status::out_of_range(format!("the gRPC message has too many parts: the limit is {max}")));
        }
        if self.strict
            && let Some((name, number)) = self.unknown_field(message)
        {
            return Err(Status::invalid_argument(format!(
                "this node does not know field {number} of {name}, so nothing was applied; upgrade all nodes and run \
                 `quorate cluster upgrade`, or leave the newer setting out"
            )));
        }
        Ok(())
    }
}

/// Decodes a message that did not arrive over gRPC, within the same limits.
#[doc(hidden)]
pub fn decode<M: Message + Default + Shaped>(message: &[u8]) -> Result<M, Status> {
    M::SHAPE.validate(message)?;
    M::decode(message).map_err(|error| Status::internal(error.to_string()))
}

fn varint(bytes: &mut &[u8]) -> Option<usize> {
    prost::decode_length_delimiter(bytes).ok()
}

/// Consumes the value of the field with `key`. Returns its bytes, or none of them for a varint.
fn value<'a>(key: usize, bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = match key & 7 {
        VARINT => varint(bytes).map(|_| 0)?,
        EIGHT_BYTES => 8,
        FOUR_BYTES => 4,
        LENGTH => varint(bytes)?,
        _ => return None,
    };
    bytes.split_off(..length)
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
        U::SHAPE.validate(bytes.chunk())?;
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

        let names =
            v1::PolicyRemoveRequest { names: vec![String::new(); 7], expected_version: 1, discard_credits: false };
        assert_eq!(budget_left(&names, v1::PolicyRemoveRequest::SHAPE, 8), Some(1));
        let status = v1::NodeStatus { false_positives: [("a".to_owned(), 1)].into(), ..v1::NodeStatus::default() };
        assert_eq!(budget_left(&status, v1::NodeStatus::SHAPE, 8), Some(7));
    }

    #[test]
    fn shortest_message_over_the_limit_is_rejected() {
        let mut smallest = v1::PolicyRemoveRequest {
            names: vec![String::new(); caps::MESSAGE_PARTS],
            expected_version: 0,
            discard_credits: false,
        };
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

    #[test]
    fn unknown_field_is_rejected_at_any_depth_of_an_apply_request() {
        let nest = |key: u8, value: &[u8]| [&[key, value.len() as u8][..], value].concat();
        // A window with a limit, in a policy with a name, in a request with `prune`. Each is followed by `extra`.
        let request = |extra: [&[u8]; 3]| {
            let window = [&[0x08, 5][..], extra[0]].concat();
            let policy = [&nest(0x12, b"p")[..], &nest(0x1a, &window), extra[1]].concat();
            [&nest(0x0a, &policy)[..], &[0x10, 1], extra[2]].concat()
        };
        let (none, varint, message, group): (&[u8], &[u8], &[u8], &[u8]) =
            (&[], &[0x78, 1], &[0xa2, 1, 0], &[0x7b, 0x7c]);
        assert!(v1::PolicyApplyRequest::SHAPE.validate(&request([none; 3])).is_ok());
        for (extra, field) in [
            ([varint, none, none], "field 15 of Window,"),
            ([none, message, none], "field 20 of Policy,"),
            ([none, group, none], "field 15 of Policy,"),
            ([none, none, varint], "field 15 of PolicyApplyRequest,"),
        ] {
            let bytes = request(extra);
            assert!(v1::PolicyApplyRequest::decode(&bytes[..]).is_ok(), "prost alone drops {field}");
            let status = v1::PolicyApplyRequest::SHAPE.validate(&bytes).unwrap_err();
            assert_eq!(status.code(), tonic::Code::InvalidArgument);
            assert!(status.message().contains(field) && status.message().contains("cluster upgrade"), "{status}");
        }
        assert!(v1::PolicyListResponse::SHAPE.validate(varint).is_ok(), "other messages may have unknown fields");
    }
}
