//! Parses TOML in bounded memory.
//!
//! The `toml` crate keeps every token, event and error of a text, and takes a kilobyte for each table. So the tokens
//! are counted first, and only a short text gets more than one error.

use toml::de::{DeTable, Error};
use toml_parser::Source;
use toml_parser::lexer::TokenKind;

use crate::caps;
use crate::text::diagnostics::syntax_advice;

/// Returns the table of `text`, and each syntax error as a byte offset and a message. After an error, the table is a
/// guess or empty.
pub fn parse(text: &str) -> (DeTable<'_>, Vec<(usize, String)>) {
    let describe = |error: Error| {
        let at = error.span().map_or(0, |span| span.start);
        let cause = error.message().lines().next().unwrap_or_default();
        (at, format!("invalid TOML: {cause}{}", syntax_advice(text, at)))
    };
    if text.len() <= caps::TOML_RECOVERY_BYTES {
        let (table, errors) = DeTable::parse_recoverable(text);
        return (table.into_inner(), errors.into_iter().map(describe).collect());
    }
    let error = match first_excess(text) {
        None => match DeTable::parse(text) {
            Ok(table) => return (table.into_inner(), Vec::new()),
            Err(error) => describe(error),
        },
        Some(excess) => {
            // A syntax error says more than the size does. One near the cut may be caused by the cut.
            let head = &text[..text.floor_char_boundary(caps::TOML_RECOVERY_BYTES)];
            let early = DeTable::parse(head).err().map(describe).filter(|(at, _)| *at < head.len() / 2);
            let advice =
                "there are too many values or lines up to here; check the brackets, and that it is the right file";
            early.unwrap_or_else(|| (excess, advice.to_owned()))
        }
    };
    (DeTable::new(), vec![error])
}

/// Returns the offset from which parsing `text` would take too much memory, if there is one.
fn first_excess(text: &str) -> Option<usize> {
    let allowed = text.len().saturating_mul(caps::TOML_MEMORY_PER_BYTE).max(caps::TOML_MEMORY_BYTES);
    let mut needed = 0;
    let excess = Source::new(text).lex().find(|token| {
        needed += memory_of(token.kind());
        needed > allowed
    });
    excess.map(|token| token.span().start())
}

/// Estimates the bytes of a token, its events, and the values that it can create.
fn memory_of(kind: TokenKind) -> usize {
    match kind {
        TokenKind::Whitespace | TokenKind::Newline | TokenKind::Comment | TokenKind::Comma => 72,
        // Each of these can start a table.
        TokenKind::LeftSquareBracket | TokenKind::LeftCurlyBracket | TokenKind::Dot => 1400,
        _ => 200,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_text_gets_only_its_first_error() {
        assert!(parse(&"=\n".repeat(100)).1.len() >= 100);
        for text in ["=\n".repeat(40_000), "=\n".repeat(1 << 19), format!("#{}", "\u{1}".repeat(70_000))] {
            let (table, errors) = parse(&text);
            assert!(table.is_empty() && errors.len() == 1, "{errors:?}");
            assert!(errors[0].0 < 8 && errors[0].1.starts_with("invalid TOML: "), "{errors:?}");
        }
    }

    #[test]
    fn text_with_too_many_tables_is_not_parsed() {
        let tables = |count| format!("a = [{}]", "{b = 'some words'},".repeat(count));
        assert!(parse(&tables(4_000)).1.is_empty());
        let text = tables(50_000);
        let (table, errors) = parse(&text);
        assert!(table.is_empty() && errors.len() == 1, "{errors:?}");
        assert!(errors[0].1.starts_with("there are too many values or lines"), "{errors:?}");
    }
}
