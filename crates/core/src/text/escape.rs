//! Escaping of untrusted text for display.
//!
//! Names, descriptions, keys and messages come from files and from other machines. Printed raw, a control character in
//! them could move a terminal's cursor or change its colors or title, and a bidirectional override could make the text
//! read as something else. All human-readable output goes through this module. JSON output has its own escaping.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Escapes `text` for display on one line. Every control character, and every character that hides or reorders others,
/// becomes an escape such as `\u001b` or `\U000e0041`; newline, tab and carriage return get their usual short escapes.
/// These are TOML's escapes, so the result parses back inside quotes.
///
/// ```
/// use quorate_core::text::escape;
/// assert_eq!(escape::line("clé \u{1b}[31mred\r\n"), "clé \\u001b[31mred\\r\\n");
/// ```
pub fn line(text: &str) -> Cow<'_, str> {
    escaped(text, is_hidden)
}

/// Like [`line()`], but keeps newlines.
///
/// ```
/// use quorate_core::text::escape;
/// assert_eq!(escape::lines("one\ntwo\u{7}\n"), "one\ntwo\\u0007\n");
/// ```
pub fn lines(text: &str) -> Cow<'_, str> {
    escaped(text, |c| c != '\n' && is_hidden(c))
}

fn escaped(text: &str, hidden: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(&hidden) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len() + 16);
    for c in text.chars() {
        match c {
            c if !hidden(c) => out.push(c),
            '\n' => out.push_str("\\n"),
            '\t' => out.push_str("\\t"),
            '\r' => out.push_str("\\r"),
            c => {
                let code = u32::from(c);
                let written = if code <= 0xffff { write!(out, "\\u{code:04x}") } else { write!(out, "\\U{code:08x}") };
                written.expect("writing to a string cannot fail");
            }
        }
    }
    Cow::Owned(out)
}

/// Returns whether `c` is a control character, or an invisible character that changes how others are displayed. The
/// joiners used by scripts and emoji are allowed.
fn is_hidden(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}')
        || matches!(c, '\u{feff}' | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e007f}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_and_bidi_characters_are_escaped() {
        for (text, shown) in [
            ("\u{1b}]0;title\u{7}", "\\u001b]0;title\\u0007"),
            ("\u{9b}31m", "\\u009b31m"),
            ("a\0b\u{7f}", "a\\u0000b\\u007f"),
            ("\u{202e}gpj.exe", "\\u202egpj.exe"),
            ("\u{2066}x\u{2069}\u{feff}", "\\u2066x\\u2069\\ufeff"),
            ("\u{e0041}", "\\U000e0041"),
            ("a\nb\tc", "a\\nb\\tc"),
        ] {
            assert_eq!(line(text), shown);
        }
        assert_eq!(lines("a\nb\tc\u{1b}"), "a\nb\\tc\\u001b");
    }

    #[test]
    fn ordinary_text_is_unchanged() {
        for text in ["", "alice", "clé-🔑", "👩\u{200d}🚀", "日本語", "C:\\new", "\"quoted\""] {
            assert!(matches!(line(text), Cow::Borrowed(same) if same == text), "{text}");
        }
    }
}
