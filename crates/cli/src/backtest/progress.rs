//! The progress of a long run, on standard error: a bar on a terminal, and otherwise a line now and then.
//!
//! A short run shows nothing.

use std::io::IsTerminal as _;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use quorate_core::text::escape;
use tokio::time::Instant;

use crate::human::count;
use crate::output::note;

/// The number of steps between two looks at the clock.
const CLOCK_STEPS: u64 = 4096;
/// The time after which a terminal gets a bar.
const BAR_DELAY: Duration = Duration::from_millis(500);
/// The time between two lines if standard error is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Progress {
    /// The time of the next update, or `None` if progress is not shown.
    due: Option<Instant>,
    is_terminal: bool,
    bar: Option<ProgressBar>,
    activity: String,
    /// The position at which the activity ends, if known.
    total: Option<u64>,
    steps: u64,
}

impl Progress {
    pub(super) fn new(shown: bool) -> Progress {
        let is_terminal = std::io::stderr().is_terminal();
        let due = shown.then(|| Instant::now() + if is_terminal { BAR_DELAY } else { LINE_INTERVAL });
        Progress { due, is_terminal, bar: None, activity: String::new(), total: None, steps: 0 }
    }

    /// Starts an activity, such as `reading access.log`, that ends at the position `total`.
    pub(super) fn start(&mut self, activity: &str, total: Option<u64>) {
        self.clear();
        (self.activity, self.total, self.steps) = (escape::line(activity).into(), total.filter(|total| *total > 0), 0);
    }

    /// Counts one line. `position` gets the number of lines so far, and returns how far the activity is.
    #[inline]
    pub(super) fn step(&mut self, position: impl FnOnce(u64) -> u64) {
        self.steps += 1;
        if self.steps.is_multiple_of(CLOCK_STEPS) && self.due.is_some_and(|due| Instant::now() >= due) {
            self.show(position(self.steps));
        }
    }

    /// Removes the bar, so that other output does not mix with it.
    pub(super) fn clear(&mut self) {
        if let Some(bar) = self.bar.take() {
            bar.finish_and_clear();
        }
    }

    fn show(&mut self, position: u64) {
        let text = format!("{}: {} lines", self.activity, count(self.steps));
        if !self.is_terminal {
            let percent = self.total.map(|total| format!(" ({}%)", position.min(total) * 100 / total));
            note(&format!("quorate: {text}{}", percent.unwrap_or_default()));
            self.due = Some(Instant::now() + LINE_INTERVAL);
            return;
        }
        let bar = self.bar.get_or_insert_with(|| {
            let template = if self.total.is_some() { "{bar:30} {percent:>3}% {wide_msg}" } else { "{wide_msg}" };
            let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
            ProgressBar::new(self.total.unwrap_or(0)).with_style(style)
        });
        bar.set_position(position);
        bar.set_message(text);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.clear();
    }
}
