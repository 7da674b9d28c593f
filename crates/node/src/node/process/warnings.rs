//! Keeps the process's latest warnings and errors, for a debug bundle.
//!
//! Invariant: a line has no key and no secret. It keeps numbers, but text only where that is known to be safe: the
//! messages of Quorate's own crates, and the [`TEXT_FIELDS`] of this one. A library's message may quote a log entry.

use std::collections::VecDeque;
use std::fmt::{self, Write as _};
use std::sync::Mutex;

use quorate_core::text::escape;
use tokio::time::Instant;
use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

use crate::caps;
use crate::clock::Wall;
use crate::mutex::locked;

/// The fields in which this crate never puts a key or a secret.
const TEXT_FIELDS: [&str; 11] =
    ["action", "code", "error", "file", "from", "location", "path", "problem", "reason", "shard", "term"];

/// The warnings of this process. Like the subscriber that fills it, it is global.
pub(in crate::node) static WARNINGS: Warnings = Warnings::new();

/// The latest warnings and errors, oldest first.
pub(in crate::node) struct Warnings(Mutex<VecDeque<Warning>>);

struct Warning {
    at: Instant,
    statement: Identifier,
    line: String,
}

impl Warnings {
    const fn new() -> Warnings {
        Warnings(Mutex::new(VecDeque::new()))
    }

    /// Returns one line for each warning. Its time is counted back from `now`.
    pub(in crate::node) fn lines(&self, now: Wall) -> Vec<String> {
        let line = |warning: &Warning| {
            let at_us = now.0.saturating_sub_unsigned(warning.at.elapsed().as_micros() as u64);
            format!("{} {}", quorate_tls::format_time(at_us / 1_000_000), warning.line)
        };
        locked(&self.0).iter().map(line).collect()
    }

    /// Adds `warning`. One that repeats replaces its own earlier lines, so that it cannot push out the rare ones.
    fn push(&self, warning: Warning) {
        let mut kept = locked(&self.0);
        let is_same = |old: &Warning| old.statement == warning.statement;
        if kept.iter().filter(|old| is_same(old)).count() >= caps::RECENT_WARNINGS_PER_STATEMENT
            && let Some(oldest) = kept.iter().position(is_same)
        {
            kept.remove(oldest);
        } else if kept.len() >= caps::RECENT_WARNINGS {
            kept.pop_front();
        }
        kept.push_back(warning);
    }
}

impl<S: Subscriber> Layer<S> for &'static Warnings {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let source = event.metadata();
        if *source.level() > Level::WARN {
            return;
        }
        let krate = source.target().split("::").next().unwrap_or_default();
        let mut fields = SafeFields { krate, message: None, others: String::new() };
        event.record(&mut fields);
        let place = || format!("(line {}; only the node's log has the text)", source.line().unwrap_or_default());
        let line = format!(
            "{} {}: {}{}",
            source.level(),
            source.target(),
            fields.message.unwrap_or_else(place),
            fields.others
        );
        let line = escape::line(&line).chars().take(caps::RECENT_WARNING_CHARS).collect();
        self.push(Warning { at: Instant::now(), statement: source.callsite(), line });
    }
}

/// Collects the parts of an event that cannot hold a key or a secret.
struct SafeFields<'a> {
    /// The crate that logs the event.
    krate: &'a str,
    message: Option<String>,
    others: String,
}

impl SafeFields<'_> {
    fn add(&mut self, field: &Field, value: &dyn fmt::Debug) {
        write!(self.others, " {field}={value:?}").expect("writing to a string cannot fail");
    }
}

impl Visit for SafeFields<'_> {
    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, &value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, &value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, &value);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "message" if self.krate.starts_with("quorate") => self.message = Some(format!("{value:?}")),
            name if self.krate == "quorate_node" && TEXT_FIELDS.contains(&name) => self.add(field, value),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    /// Returns the lines that `log` leaves in `warnings`, without their times.
    fn kept(warnings: &'static Warnings, log: impl FnOnce()) -> Vec<String> {
        tracing::subscriber::with_default(tracing_subscriber::registry().with(warnings), log);
        let lines = warnings.lines(Wall(60_000_000));
        lines.iter().map(|line| line.strip_prefix("1970-01-01T00:01:00Z ").unwrap().to_owned()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn only_text_that_cannot_hold_a_key_is_kept() {
        static KEPT: Warnings = Warnings::new();
        let lines = kept(&KEPT, || {
            tracing::info!(key = "alice", "a check was denied");
            tracing::warn!(target: "quorate_node::log", node = 1, key = "alice", problem = "full", "disk\n\u{1b}[2J");
            tracing::warn!(target: "quorate_client", error = "alice", "degraded");
            tracing::error!(target: "openraft", term = 7, "cannot apply the override of alice");
        });
        let expected =
            [r#"WARN quorate_node::log: disk\n\u001b[2J node=1 problem="full""#, "WARN quorate_client: degraded"];
        assert_eq!(lines[..2], expected);
        assert!(lines[2].starts_with("ERROR openraft: (line ") && lines[2].ends_with("has the text) term=7"));
        assert_eq!(lines.len(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_warning_pushes_out_only_itself() {
        static KEPT: Warnings = Warnings::new();
        let lines = kept(&KEPT, || {
            tracing::error!("{}", "rare ".repeat(1_000));
            (0..1_000).for_each(|number| tracing::warn!(number, "frequent"));
        });
        assert_eq!(
            (lines.len(), lines[0].len()),
            (1 + caps::RECENT_WARNINGS_PER_STATEMENT, caps::RECENT_WARNING_CHARS)
        );
        assert!(lines[0].contains("rare") && lines[lines.len() - 1].ends_with("frequent number=999"));
    }
}
