//! Removes the escape sequences that color a terminal.

use std::borrow::Cow;

/// The start of such a sequence. It ends with the next letter.
pub(crate) const COLOR_START: &str = "\x1b[";

pub(crate) fn without_colors(text: &str) -> Cow<'_, str> {
    let Some((start, rest)) = text.split_once(COLOR_START) else { return Cow::Borrowed(text) };
    let mut plain = start.to_owned();
    for piece in rest.split(COLOR_START) {
        plain.push_str(piece.split_once(|c: char| c.is_ascii_alphabetic()).map_or("", |(_, after)| after));
    }
    Cow::Owned(plain)
}
