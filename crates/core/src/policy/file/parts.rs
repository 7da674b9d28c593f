//! Cuts a large policy file into parts that are TOML by themselves, so that only one part's tables are in memory.
//!
//! A part ends before a `[[table]]`, or after a comma in a top-level list. In the second case the part closes the list,
//! and the next one repeats its opening, such as `override = [`.

use std::ops::Range;

use toml_parser::Source;
use toml_parser::lexer::TokenKind;

use crate::caps;

pub(super) struct Part {
    pub(super) text: String,
    /// The place in the file of the opening with which `text` starts. It may be empty.
    opening: Range<usize>,
    /// The place in the file of the rest of `text`.
    start: usize,
}

impl Part {
    fn new(file: &str, opening: Range<usize>, body: Range<usize>, closing: &str) -> Part {
        let start = body.start;
        Part { text: [&file[opening.clone()], &file[body], closing].concat(), opening, start }
    }

    /// Converts a byte offset in the part to one in the file.
    pub(super) fn locate(&self, at: usize) -> usize {
        at.checked_sub(self.opening.len()).map_or(self.opening.start + at, |at| self.start + at)
    }
}

/// Returns the parts of `file`. A short file is one part.
pub(super) fn split(file: &str) -> Vec<Part> {
    if file.len() <= caps::TOML_RECOVERY_BYTES {
        return vec![Part::new(file, 0..0, 0..file.len(), "")];
    }
    let (mut parts, mut opening, mut start) = (Vec::new(), 0..0, 0);
    let (mut depth, mut line_start, mut is_line_blank, mut has_header) = (0_usize, 0, true, false);
    // The opening of the top-level list that the token is in.
    let mut list: Option<Range<usize>> = None;
    for token in Source::new(file).lex() {
        let (kind, at, end) = (token.kind(), token.span().start(), token.span().end());
        let is_full = at >= start + caps::TOML_PART_BYTES;
        match kind {
            TokenKind::LeftSquareBracket if depth == 0 && is_line_blank => {
                if is_full && file[at..].starts_with("[[") {
                    parts.push(Part::new(file, opening, start..at, ""));
                    (opening, start) = (0..0, at);
                }
                (depth, has_header, list) = (1, true, None);
            }
            TokenKind::LeftSquareBracket | TokenKind::LeftCurlyBracket => {
                if depth == 0 {
                    let is_list = kind == TokenKind::LeftSquareBracket && !has_header;
                    list = (is_list && end - line_start <= caps::TOML_OPENING_BYTES).then_some(line_start..end);
                }
                depth += 1;
            }
            TokenKind::RightSquareBracket | TokenKind::RightCurlyBracket => depth = depth.saturating_sub(1),
            TokenKind::Comma if depth == 1 && is_full => {
                if let Some(list) = &list {
                    parts.push(Part::new(file, opening, start..end, "]"));
                    (opening, start) = (list.clone(), end);
                }
            }
            TokenKind::Newline => line_start = end,
            _ => {}
        }
        is_line_blank = kind == TokenKind::Newline || (is_line_blank && kind == TokenKind::Whitespace);
    }
    parts.push(Part::new(file, opening, start..file.len(), ""));
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::file::parse_file;

    const COUNT: usize = 2_000;
    const POLICY: &str = "[[policy]]\nname = 'p'\nalgorithm = 'fixed_window'\nlimit = 1\nwindow = '1m'\n";

    /// Returns a file with overrides as tables, and one with them as a list, each with the line of its last override.
    fn files(last_fields: [&str; 3]) -> [(String, usize); 2] {
        let (mut tables, mut list) = (String::new(), "override = [\n".to_owned());
        for at in 0..COUNT {
            let key = format!("key = '[[{at}],'");
            let fields = if at + 1 == COUNT { last_fields } else { ["policy = 'p'", key.as_str(), "limit = 2"] };
            tables += &format!("[[override]]\n{}\n", fields.join("\n"));
            list += &format!("{{ {} }},\n", fields.join(", "));
        }
        [(format!("{tables}{POLICY}"), 4 * COUNT - 3), (format!("{list}]\n{POLICY}"), COUNT + 1)]
    }

    #[test]
    fn large_file_is_read_in_small_parts() {
        for (text, last_line) in files(["policy = 'p'", "key = 'last'", "limit = 2"]) {
            let parts = split(&text);
            assert!(parts.len() > 4 && parts.iter().all(|part| part.text.len() < caps::TOML_PART_BYTES + 200));
            let file = parse_file(&text, "p.toml").unwrap();
            assert_eq!((file.defs.len(), file.overrides.len()), (1, COUNT));
            assert_eq!(file.overrides[COUNT - 1].line, last_line);
        }
    }

    #[test]
    fn error_in_a_later_part_has_its_line() {
        for (fields, expected) in [
            (["policy = 'p'", "key = '[[0],'", "limit = 2"], "this key already has an override"),
            (["policy = p", "key = 'last'", "limit = 2"], "invalid TOML"),
        ] {
            for (text, last_line) in files(fields) {
                let problems = parse_file(&text, "p.toml").unwrap_err();
                assert!(problems[0].message.starts_with(expected), "{problems:?}");
                assert!((last_line..=last_line + 1).contains(&problems[0].line), "{problems:?}");
            }
        }
    }
}
