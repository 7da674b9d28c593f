//! Tells the prefix of a log collector from the start of another program's line, which may go on to quote a caller's text.
//!
//! A collector's prefix has times, numbers, groups in brackets, and at most one name of the line's source:
//!
//! ```text
//! Mar 25 10:00:00 a quorated[812]:      node-1  |      [pod/quorate-0/quorate] 2027-03-25T10:00:00.123456789Z
//! ```
//!
//! Any other word refuses the prefix, so that `login failed: ` never passes.

/// Maximum number of words in the name of a source: a host and a program, or a pod and a container.
const SOURCE_WORDS: usize = 2;
const NEUTRAL_WORDS: &str = "Jan Feb Mar Apr May Jun Jul Aug Sep Oct Nov Dec Mon Tue Wed Thu Fri Sat Sun UTC GMT CET CEST \
                             BST IST JST KST SGT HKT EET EEST WET WEST MSK SAST AWST ACST ACDT AEST AEDT NZST NZDT \
                             EST EDT CST CDT MST MDT PST PDT stdout stderr F";
const LEVELS: [&str; 7] = ["trace", "debug", "info", "notice", "warn", "warning", "error"];

/// Returns whether `prefix` is empty, or has the form of a collector's.
pub(super) fn is_of_collector(prefix: &str) -> bool {
    let mut rest = prefix.trim_start();
    let mut words: Vec<&str> = Vec::new();
    let (mut has_tag, mut has_container) = (false, false);
    while !rest.is_empty() {
        let closer = match rest.as_bytes()[0] {
            b'[' => Some(']'),
            b'{' => Some('}'),
            _ => None,
        };
        let end = match closer {
            Some(closer) => rest.find(closer).map(|at| at + 1),
            None => Some(rest.find(char::is_whitespace).unwrap_or(rest.len())),
        };
        let Some((word, after)) = end.map(|end| rest.split_at(end)) else { return false };
        rest = after.trim_start();
        let bare = word.trim_matches(['[', ']', ':']);
        if has_container && !is_neutral(word) || LEVELS.iter().any(|level| level.eq_ignore_ascii_case(bare)) {
            return false;
        }
        if word == "|" {
            if words.len() != 1 {
                return false;
            }
            words.clear();
            has_container = true;
        } else if is_tag(word) {
            if has_tag || words.len() >= SOURCE_WORDS {
                return false;
            }
            words.clear();
            has_tag = true;
        } else if closer.is_none() && !is_neutral(word) {
            words.push(word);
        }
    }
    // RFC 5424 and stern put nothing after the source.
    words.is_empty() || !has_tag && words.len() <= SOURCE_WORDS && words.iter().any(|word| word.contains("quorate"))
}

/// Returns whether `word` is a part of a time, a number or a stream's name.
fn is_neutral(word: &str) -> bool {
    word.bytes().all(|byte| b"0123456789TZ+-:./,<>".contains(&byte)) || NEUTRAL_WORDS.split(' ').any(|it| it == word)
}

/// Returns whether `word` ends a source as syslog's `program[812]:` does, or grep's `node.log:`.
fn is_tag(word: &str) -> bool {
    word.ends_with("]:") || word.ends_with(':') && (word.contains("quorate") || word.contains(".log"))
}
