//! Bounds the tokens that the YAML scanner reads ahead.
//!
//! A collection in brackets may turn out to be a key, so the scanner queues all its tokens before it reports the first.
//! Only its input can stop it.

use std::cell::Cell;

use super::budget::{Budget, TOKEN_BYTES};

/// Returns the characters of `text`, and ends early once `budget` is spent. It adds the tokens that they can form to
/// `queued`, which the caller resets at each event.
pub(super) fn chars<'a>(text: &'a str, queued: &'a Cell<usize>, budget: &'a Budget) -> impl Iterator<Item = char> + 'a {
    let (mut most, mut is_in_word) = (0, false);
    with_document_marker(text).take_while(move |next| {
        let (tokens, continues) = match next {
            // A key's mark, the colon, and the ends of a mapping that has no braces.
            ':' => (3, false),
            ',' | '[' | ']' | '{' | '}' | '?' | '&' | '*' | '!' | '#' => (1, false),
            '\n' | '\r' => (0, false),
            ' ' | '\t' => (0, is_in_word),
            _ => (usize::from(!is_in_word), true),
        };
        is_in_word = continues;
        queued.set(queued.get() + tokens);
        // The queue keeps its largest size.
        let growth = queued.get().saturating_sub(most);
        most += growth;
        budget.take(growth * TOKEN_BYTES).is_ok()
    })
}

/// Puts `--- ` before a document that starts with a brace, as JSON does. It then cannot be a key, and is not queued.
fn with_document_marker(text: &str) -> impl Iterator<Item = char> + '_ {
    let is_blank = |line: &&str| line.trim_ascii().is_empty() || line.trim_ascii().starts_with('#');
    let start: usize = text.split_inclusive(['\n', '\r']).take_while(is_blank).map(str::len).sum();
    let (comments, rest) = text.split_at(start);
    let marker = if rest.trim_ascii_start().starts_with('{') { "--- " } else { "" };
    [comments, marker, rest].into_iter().flat_map(str::chars)
}
