//! The one message that is not generated. Envoy copies a header's bytes into its strings, even if they are not UTF-8.
//! Generated code would fail the call, and by default Envoy would then admit the request uncounted.

use bytes::{Buf, BufMut};
use prost::encoding::{self, DecodeContext, WireType};
use prost::{DecodeError, Message};

/// One step of a descriptor. Decoding reads each byte that is not UTF-8 as Latin-1.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Entry {
    /// The name of the step.
    pub key: String,
    /// The request's value for it.
    pub value: String,
}

impl Entry {
    /// Returns the fields that are encoded, with their numbers.
    fn fields(&self) -> impl Iterator<Item = (u32, &String)> {
        [(1, &self.key), (2, &self.value)].into_iter().filter(|(_, text)| !text.is_empty())
    }
}

impl Message for Entry {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        for (tag, text) in self.fields() {
            encoding::string::encode(tag, text, buf);
        }
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError> {
        let field = match tag {
            1 => &mut self.key,
            2 => &mut self.value,
            _ => return encoding::skip_field(wire_type, tag, buf, ctx),
        };
        let mut bytes: Vec<u8> = Vec::new();
        encoding::bytes::merge(wire_type, &mut bytes, buf, ctx)?;
        *field = String::from_utf8(bytes).unwrap_or_else(|error| with_latin1(error.as_bytes()));
        Ok(())
    }

    fn encoded_len(&self) -> usize {
        self.fields().map(|(tag, text)| encoding::string::encoded_len(tag, text)).sum()
    }

    fn clear(&mut self) {
        *self = Entry::default();
    }
}

fn with_latin1(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().copied().map(char::from));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::envoy::proto::RateLimitDescriptor;

    #[test]
    fn bytes_that_are_not_utf8_are_read_as_latin1() {
        // One entry with a key, a value and an unknown field.
        let encoded = b"\x0a\x0f\x0a\x01k\x12\x08Caf\xe9/\xc3\xa9\xff\x18\x01";
        let descriptor = RateLimitDescriptor::decode(&encoded[..]).unwrap();
        assert_eq!(descriptor.entries, [Entry { key: "k".into(), value: "Café/éÿ".into() }]);
        assert_eq!(RateLimitDescriptor::decode(&descriptor.encode_to_vec()[..]).unwrap(), descriptor);
        assert!(Entry::default().encode_to_vec().is_empty());
    }
}
