//! Error reporting for parsers of configuration files: line numbers, deduplication, and a cap on the number of errors.

use std::collections::HashSet;
use std::hash::Hash;

use crate::caps;
use crate::text::{escape, word};

/// An index of a text's line breaks, for cheaply converting many byte offsets to line numbers.
///
/// ```
/// use quorate_core::text::diagnostics::Lines;
/// let lines = Lines::of("one\ntwo\n");
/// assert_eq!((lines.at(0), lines.at(3), lines.at(4)), (1, 1, 2));
/// ```
#[derive(Clone, Debug)]
pub struct Lines {
    /// The byte offset of each newline.
    ends: Vec<usize>,
}

impl Lines {
    /// Indexes the lines of `text`.
    pub fn of(text: &str) -> Lines {
        let bytes = text.bytes().enumerate();
        Lines { ends: bytes.filter(|(_, byte)| *byte == b'\n').map(|(at, _)| at).collect() }
    }

    /// Returns the 1-based number of the line that contains byte offset `place`.
    pub fn at(&self, place: usize) -> usize {
        self.ends.partition_point(|end| *end < place) + 1
    }
}

/// Returns advice for a TOML syntax error at byte offset `place`, if the line there has a common mistake: wrong or
/// missing quotes, or the traces of pasting from a web page. The advice starts with "; ", and is empty otherwise.
///
/// ```
/// use quorate_core::text::diagnostics::syntax_advice;
/// assert_eq!(syntax_advice("window = 1 min # short", 9), "; write window = \"1 min\"");
/// assert_eq!(syntax_advice("[policy", 7), "");
/// ```
pub fn syntax_advice(text: &str, place: usize) -> String {
    let Some((line, column)) = short_line_at(text, place) else { return String::new() };
    let unquoted = line.split(['"', '\'', '#']).next().unwrap_or_default();
    let advice = if line.trim_start().starts_with("```") {
        Some("remove this Markdown code fence".into())
    } else if let Some(space) = unquoted.chars().find(|c| c.is_whitespace() && !c.is_ascii()) {
        Some(format!("the line has a special space (U+{:04X}); replace it with an ordinary one", u32::from(space)))
    } else {
        // An error before the value, such as a duplicate key, is not about quotes.
        line.split_once('=').filter(|(key, _)| key.len() < column).and_then(|(key, value)| requoted(key.trim(), value))
    };
    advice.map(|advice| format!("; {advice}")).unwrap_or_default()
}

/// Returns the line that contains byte offset `place`, and the offset within it. Gives up on a long line, which can
/// have an error at every byte.
fn short_line_at(text: &str, place: usize) -> Option<(&str, usize)> {
    const SEARCHED_BYTES: usize = 160;
    fn to_line_break<'a>(bytes: impl Iterator<Item = &'a u8>) -> Option<usize> {
        Some(bytes.take(SEARCHED_BYTES).take_while(|byte| **byte != b'\n').count()).filter(|n| *n < SEARCHED_BYTES)
    }
    let (before, after) = text.as_bytes().split_at_checked(place)?;
    let column = to_line_break(before.iter().rev())?;
    Some((text.get(place - column..place + to_line_break(after.iter())?)?, column))
}

/// Returns the advice to quote a value that has no quotes or typographic ones, or is a Windows path in double quotes.
/// A boolean needs lower case instead.
fn requoted(key: &str, value: &str) -> Option<String> {
    let value = value.split(" #").next()?.trim();
    let is_bare_key = !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte));
    if !is_bare_key || escape::line(value) != value {
        return None;
    }
    if let Some(path) = value.strip_prefix('"').and_then(|value| value.strip_suffix('"')) {
        let is_path = path.get(1..3) == Some(":\\") && !path.contains(['"', '\'']);
        return is_path.then(|| format!("write {key} = '{path}'"));
    }
    if word::is_any(value, &["true", "false"]) {
        return Some(format!("write {key} = {}", value.to_ascii_lowercase()));
    }
    let bare = value.trim_matches(['\u{201c}', '\u{201d}', '\u{201e}', '\u{2018}', '\u{2019}']);
    (!bare.is_empty() && !bare.contains(['"', '\'', '[', '{', '=', '\\'])).then(|| format!("write {key} = \"{bare}\""))
}

/// A collector of errors. It drops duplicates, and only counts the errors beyond [`caps::REPORTED_ERRORS`].
///
/// ```
/// use quorate_core::text::diagnostics::Diagnostics;
/// let mut errors = Diagnostics::default();
/// for number in [1, 1, 2] {
///     errors.add(format!("bad value {number}"));
/// }
/// assert_eq!(errors.finish(|_, omitted| format!("and {omitted} more")), ["bad value 1", "bad value 2"]);
/// ```
#[derive(Clone, Debug)]
pub struct Diagnostics<M> {
    reported: Vec<M>,
    seen: HashSet<M>,
    /// The first error beyond the cap, and the number of errors beyond the cap.
    omitted: Option<(M, usize)>,
}

impl<M> Default for Diagnostics<M> {
    fn default() -> Self {
        Diagnostics { reported: Vec::new(), seen: HashSet::new(), omitted: None }
    }
}

impl<M: Clone + Eq + Hash> Diagnostics<M> {
    /// Records an error, unless an equal one is already in the list.
    pub fn add(&mut self, error: M) {
        if self.seen.contains(&error) {
            return;
        }
        match &mut self.omitted {
            Some((_, omitted)) => *omitted += 1,
            None if self.reported.len() >= caps::REPORTED_ERRORS => self.omitted = Some((error, 1)),
            None => {
                self.seen.insert(error.clone());
                self.reported.push(error);
            }
        }
    }

    /// Returns whether no error was recorded.
    pub fn is_empty(&self) -> bool {
        self.reported.is_empty()
    }

    /// Returns the errors in the order in which they were added. If the cap was exceeded, appends one summary that
    /// `rest` builds from the first omitted error and the number of omitted errors.
    pub fn finish(mut self, rest: impl FnOnce(M, usize) -> M) -> Vec<M> {
        if let Some((first, omitted)) = self.omitted.take() {
            self.reported.push(rest(first, omitted));
        }
        self.reported
    }
}

/// The location of the first byte of a file that is not valid UTF-8.
///
/// ```
/// let error = quorate_core::text::diagnostics::text(b"one\ntwo \xff").unwrap_err();
/// assert_eq!(error.line, 2);
/// assert_eq!(error.to_string(), "byte 5 of the line is 0xff, which is not UTF-8; save the file as UTF-8");
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("byte {place} of the line is 0x{byte:02x}, which is not UTF-8; save the file as UTF-8")]
pub struct NotText {
    /// The 1-based line number.
    pub line: usize,
    /// The 1-based byte offset within the line.
    pub place: usize,
    /// The value of the invalid byte.
    pub byte: u8,
}

/// Interprets a file's bytes as UTF-8 text.
///
/// # Errors
/// Returns the location of the first byte that is not valid UTF-8.
pub fn text(bytes: &[u8]) -> Result<&str, NotText> {
    std::str::from_utf8(bytes).map_err(|error| {
        let (good, bad) = bytes.split_at(error.valid_up_to());
        let line = good.iter().filter(|byte| **byte == b'\n').count() + 1;
        let place = good.iter().rev().take_while(|byte| **byte != b'\n').count() + 1;
        NotText { line, place, byte: bad.first().copied().unwrap_or_default() }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newline_belongs_to_the_line_it_ends() {
        let text = "a\n\nbc\n";
        let lines = Lines::of(text);
        let counted = |place: usize| text.bytes().take(place).filter(|byte| *byte == b'\n').count() + 1;
        for place in 0..=text.len() + 1 {
            assert_eq!(lines.at(place), counted(place), "{place}");
        }
    }

    #[test]
    fn duplicates_are_dropped_and_errors_beyond_the_cap_are_counted() {
        let mut errors = Diagnostics::default();
        for number in (0..caps::REPORTED_ERRORS + 3).chain([0, 1]) {
            errors.add(number.to_string());
            errors.add("0".to_owned());
        }
        let reported = errors.finish(|first, omitted| format!("{first} and {omitted} in all"));
        assert_eq!(reported.len(), caps::REPORTED_ERRORS + 1);
        assert_eq!(reported.last().unwrap(), &format!("{} and 3 in all", caps::REPORTED_ERRORS));
        assert!(Diagnostics::<u8>::default().finish(|first, _| first).is_empty());
    }

    #[test]
    fn invalid_utf8_is_reported_with_line_and_offset() {
        assert_eq!(text("clé\n".as_bytes()), Ok("clé\n"));
        assert_eq!(text(b"\xfe"), Err(NotText { line: 1, place: 1, byte: 0xfe }));
        // A multi-byte character truncated by the end of the input.
        assert_eq!(text(b"a\n\nb\xc3"), Err(NotText { line: 3, place: 2, byte: 0xc3 }));
    }
}
