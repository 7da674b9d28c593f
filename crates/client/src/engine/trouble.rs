//! A shard's most recent failure, and the errors for callers that include it to explain a timeout.

use quorate_core::ShardId;

use crate::error::{Error, ErrorKind};

#[derive(Clone, Debug)]
pub(crate) struct Trouble {
    kind: ErrorKind,
    text: String,
}

impl Trouble {
    pub(crate) fn new(kind: ErrorKind, text: String) -> Trouble {
        Trouble { kind, text }
    }
}

/// Returns the error for a command whose deadline passed. `may_have_charged` means that it was sent and its outcome is
/// unknown.
pub(crate) fn late(shard: ShardId, trouble: Option<&Trouble>, may_have_charged: bool) -> Error {
    let why = trouble.map_or_else(String::new, |trouble| format!(" ({})", trouble.text));
    if may_have_charged {
        let text = format!(
            "the deadline passed before shard {shard} responded{why}; the check was sent, so it may have been charged: allow more time, or treat it as charged"
        );
        return Error::new(ErrorKind::Deadline, text).charged(true);
    }
    match trouble {
        Some(trouble) => {
            let text = format!("the deadline passed: {}; nothing was charged", trouble.text);
            Error::new(trouble.kind, text)
        }
        None => {
            let text = format!(
                "the deadline passed before the check could be sent to shard {shard}; nothing was charged: allow more time, or shed load"
            );
            Error::new(ErrorKind::Deadline, text)
        }
    }
}

/// Returns the error that checks are rejected with while the shard's circuit breaker is open.
pub(crate) fn tripped(shard: ShardId, trouble: Option<&Trouble>) -> Error {
    let (kind, why) = match trouble {
        Some(trouble) => (trouble.kind, trouble.text.as_str()),
        None => (ErrorKind::Unavailable, "no response"),
    };
    let text = format!(
        "the circuit breaker of shard {shard} is open after repeated timeouts ({why}); checks fail fast until a probe succeeds; nothing was charged"
    );
    Error::new(kind, text)
}

/// Returns the error for a command that was sent and whose outcome can no longer be determined.
pub(crate) fn unknown(shard: ShardId, why: &str) -> Error {
    let text = format!(
        "cannot determine whether shard {shard} charged the check: {why}; treat it as charged, or retry and risk a second charge"
    );
    Error::new(ErrorKind::Unknown, text).charged(true)
}
