//! Reports a false positive by its policy and key, for callers that have no decision.
//!
//! The RPC has no field for a key, so the key starts the note. That works with the nodes of every release.

use quorate_core::caps::KEY_BYTES;
use quorate_proto::{rpc, v1};

use crate::admin::Admin;
use crate::admin::call::Idempotency;
use crate::caps::REPORT_NOTE_BYTES;
use crate::error::Error;

/// The result of [`Admin::report_false_positive`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reported {}

impl Admin {
    /// The longest note of [`report_false_positive`](Self::report_false_positive).
    #[doc(hidden)]
    pub const NOTE_BYTES: usize = REPORT_NOTE_BYTES / 2;

    /// Reports that `policy` has denied `key` wrongly. A node counts the report, and logs the note. No limit
    /// changes. It needs the same rights as [`Client::report_false_positive`](crate::Client::report_false_positive).
    ///
    /// A repeat counts again, so the call is not retried once a node may have received it.
    ///
    /// # Errors
    /// - [`ErrorKind::NotFound`](crate::ErrorKind::NotFound) if the policy does not exist.
    /// - [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if the key is empty or too long, or the note exceeds 512 bytes.
    pub async fn report_false_positive(&self, policy: &str, key: &str, note: &str) -> Result<Reported, Error> {
        let note = note_with_key(key, note)?;
        let report = v1::FalsePositiveReport { policies: vec![policy.to_owned()], note, receipt: None };
        self.call(Idempotency::NonIdempotent, report, rpc::checks::REPORT_FALSE_POSITIVE).await?;
        Ok(Reported {})
    }
}

/// Returns `key="KEY" NOTE`, so that a search for a key's denials finds its reports too. A key is cut to fit.
fn note_with_key(key: &str, note: &str) -> Result<String, Error> {
    const CUT: &str = "…\"";
    if !(1..=KEY_BYTES).contains(&key.len()) {
        return Err(Error::invalid(format!("the key has {} bytes; it must have 1 to {KEY_BYTES}", key.len())));
    }
    if note.len() > Admin::NOTE_BYTES {
        return Err(Error::invalid(format!("the note has {} bytes; the maximum is {}", note.len(), Admin::NOTE_BYTES)));
    }
    let mut text = format!("key=\"{}\"", key.replace('\\', "\\\\").replace('"', "\\\""));
    let room = REPORT_NOTE_BYTES - note.len() - 1;
    if text.len() > room {
        while text.len() + CUT.len() > room {
            text.pop();
        }
        text.push_str(CUT);
    }
    Ok(if note.is_empty() { text } else { format!("{text} {note}") })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;

    #[test]
    fn longest_key_is_cut_and_the_note_stays_whole() {
        assert_eq!(note_with_key("a\"b", "case 1").unwrap(), r#"key="a\"b" case 1"#);
        assert_eq!(note_with_key("राहुल", "").unwrap(), r#"key="राहुल""#);
        assert_eq!(note_with_key("alice", "").unwrap(), r#"key="alice""#);
        let (key, note) = ("é".repeat(512), "n".repeat(512));
        assert_eq!(note_with_key(&key, &note).unwrap(), format!("key=\"{}…\" {note}", "é".repeat(251)));
        for (key, note) in [("", ""), (&*format!("{key}k"), ""), ("k", &*format!("{note}n"))] {
            assert_eq!(note_with_key(key, note).unwrap_err().kind(), ErrorKind::Invalid);
        }
    }
}
