//! The error of loading or issuing certificates.

use std::sync::Arc;

/// A failure to load or issue a certificate or key. The message names the file, the problem and the remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(Arc<str>);

impl Error {
    pub(crate) fn new(message: impl AsRef<str>) -> Error {
        Error(printable(message.as_ref()).into())
    }
}

/// Escapes control characters, so that text from a certificate cannot forge a log line or drive a terminal.
pub(crate) fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        if is_control(c) { shown.extend(c.escape_default()) } else { shown.push(c) }
    }
    shown
}

/// Returns whether `c` is a control character, a line separator, or changes the direction of text.
pub(crate) fn is_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}
