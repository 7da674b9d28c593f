//! Removes what container runtimes and log collectors put around a program's lines.
//!
//! A line that lacks the wrapper passes unchanged. A line that the runtime has split is joined again, and has the
//! number of its first piece.

use std::io;

use serde::Deserialize;

use super::caps::LOG_LINE_BYTES;
use super::colors::without_colors;
use super::lines::{Line, Lines, ReadLine};
use super::time;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wrapper {
    /// The files of Docker's `json-file` driver. Some exports drop the line feeds that mark the ends of lines.
    Docker { marks_ends: bool },
    /// The files of containerd and CRI-O: `TIME stdout F line`.
    Cri,
    /// The prefix of `docker compose logs`: `web-1  | line`.
    Compose,
    /// The prefix of `kubectl logs --prefix`: `[pod/web/app] line`.
    Pod,
    /// The prefix of `docker logs --timestamps` and `kubectl logs --timestamps`.
    Timestamp,
    /// Any text before a JSON object, such as a syslog header.
    Prefix,
}

/// The content of one wrapped line.
#[derive(Default)]
pub(crate) struct Piece {
    pub(crate) text: String,
    /// The time that the wrapper gives. Empty if it has none.
    time: String,
    /// True if the stream's next piece continues the line.
    is_partial: bool,
    is_stderr: bool,
}

#[derive(Deserialize)]
struct DockerLine {
    log: String,
    stream: String,
    #[serde(default)]
    time: String,
}

impl Wrapper {
    /// Returns the wrappers to try on `sample`, the most specific first.
    pub(crate) fn candidates(sample: &[Line]) -> [Wrapper; 6] {
        let marks_ends = sample.iter().filter_map(|line| docker(&line.text, true)).any(|piece| !piece.is_partial);
        [
            Wrapper::Docker { marks_ends },
            Wrapper::Cri,
            Wrapper::Compose,
            Wrapper::Pod,
            Wrapper::Timestamp,
            Wrapper::Prefix,
        ]
    }

    /// Returns the words that follow the name of the wrapped format.
    pub(crate) fn description(self) -> &'static str {
        match self {
            Wrapper::Docker { .. } => " inside Docker's JSON",
            Wrapper::Cri => " inside a Kubernetes container log",
            Wrapper::Compose => " after Compose's prefix",
            Wrapper::Pod => " after kubectl's prefix",
            Wrapper::Timestamp => " after a timestamp",
            Wrapper::Prefix => " after a prefix",
        }
    }

    /// Returns the content of `line`, or `None` if it lacks this wrapper.
    pub(crate) fn open(self, line: &str) -> Option<Piece> {
        let (text, time) = match self {
            Wrapper::Docker { marks_ends } => return docker(line, marks_ends),
            Wrapper::Cri => return cri(line),
            Wrapper::Compose => return compose(line),
            Wrapper::Pod => (line.strip_prefix("[pod/")?.split_once("] ")?.1, ""),
            Wrapper::Timestamp => {
                let (time, text) = line.split_once(' ').filter(|(time, _)| has_nanoseconds(time))?;
                (text, time)
            }
            Wrapper::Prefix => {
                let (prefix, object) = line.split_at(line.find('{')?);
                if prefix.trim().is_empty() || !object.trim_end().ends_with('}') {
                    return None;
                }
                (object, time_in(prefix).unwrap_or_default())
            }
        };
        Some(Piece { text: text.into(), time: time.into(), ..Piece::default() })
    }

    /// Returns `lines` without this wrapper.
    pub(crate) fn remove(self, lines: Lines) -> Lines {
        Lines::over(Unwrapped { wrapper: self, lines, pending: [None, None] })
    }
}

fn docker(line: &str, marks_ends: bool) -> Option<Piece> {
    let DockerLine { log, stream, time } = serde_json::from_str::<DockerLine>(line).ok()?;
    let is_partial = marks_ends && !log.ends_with('\n');
    Some(Piece { text: log.trim_end_matches(['\n', '\r']).into(), time, is_partial, is_stderr: stream == "stderr" })
}

fn cri(line: &str) -> Option<Piece> {
    let mut parts = line.splitn(4, ' ');
    let (time, stream, tag) = (parts.next()?, parts.next()?, parts.next()?);
    if !matches!((stream, tag), ("stdout" | "stderr", "F" | "P")) {
        return None;
    }
    let text = parts.next().unwrap_or_default();
    Some(Piece { text: text.into(), time: time.into(), is_partial: tag == "P", is_stderr: stream == "stderr" })
}

fn compose(line: &str) -> Option<Piece> {
    let line = without_colors(line);
    let (name, rest) = line.split_once(" |")?;
    let is_container = name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.trim_end().bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-@".contains(&byte));
    is_container.then(|| Piece { text: rest.strip_prefix(' ').unwrap_or(rest).into(), ..Piece::default() })
}

/// Returns whether `word` has the form `2026-03-02T10:00:00.123456789Z`, or the same with an offset.
fn has_nanoseconds(word: &str) -> bool {
    let Some((seconds, rest)) = word.split_once('.') else { return false };
    let zone = rest.trim_start_matches(|c: char| c.is_ascii_digit());
    let is_zone = matches!(zone.as_bytes(), [b'Z'] | [b'+' | b'-', _, _, b':', _, _]);
    seconds.len() == 19 && rest.len() == zone.len() + 9 && is_zone
}

/// Returns the time that the first two or three words of `prefix` give, or else any one of its words.
fn time_in(prefix: &str) -> Option<&str> {
    let start = |words: usize| prefix.match_indices([' ', '\t']).nth(words - 1).map(|(end, _)| &prefix[..end]);
    let mut candidates = [start(3), start(2)].into_iter().flatten().chain(prefix.split_whitespace());
    candidates.find(|text| text.contains(':') && time::parse(text).is_ok_and(|moment| moment.has_time_of_day))
}

struct Unwrapped {
    wrapper: Wrapper,
    lines: Lines,
    /// The unfinished lines of standard output and of standard error.
    pending: [Option<Line>; 2],
}

impl ReadLine for Unwrapped {
    fn read_line(&mut self, line: &mut Line) -> io::Result<bool> {
        while self.lines.next_into(line)? {
            let Some(Piece { text, time, is_partial, is_stderr }) = self.wrapper.open(&line.text) else {
                return Ok(true);
            };
            let wrapper_time = if time.is_empty() { std::mem::take(&mut line.wrapper_time) } else { time };
            let fresh = Line { number: line.number, wrapper_time, ..Line::default() };
            let pending = &mut self.pending[usize::from(is_stderr)];
            let mut whole = pending.take().unwrap_or(fresh);
            whole.has_invalid_bytes |= line.has_invalid_bytes;
            whole.too_long |= whole.text.len() + text.len() > LOG_LINE_BYTES;
            if whole.too_long {
                whole.text.clear();
            } else {
                whole.text.push_str(&text);
            }
            if is_partial {
                *pending = Some(whole);
            } else if whole.too_long || !whole.text.trim_ascii().is_empty() {
                *line = whole;
                return Ok(true);
            }
        }
        let Some(unfinished) = self.pending.iter_mut().find_map(Option::take) else { return Ok(false) };
        *line = unfinished;
        Ok(true)
    }
}
