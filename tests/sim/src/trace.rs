//! The trace of a run: one line per event, and the invariant violations.
//!
//! The lines are printed to debug a seed, and hashed to check that two runs of a seed are identical. If neither is
//! needed they are not formatted at all, because formatting takes a large share of a run's time.

use std::cell::RefCell;
use std::hash::{DefaultHasher, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{fmt, io};

use tokio::runtime::{self, Handle, Runtime};

use crate::net::Machine;

thread_local! {
    /// The trace that [`LogWriter`] writes to on this thread.
    static LOGGED: RefCell<Trace> = RefCell::default();
}

/// The trace of one run. Clones write to the same trace.
#[derive(Clone, Debug, Default)]
pub struct Trace(Arc<Mutex<Lines>>);

#[derive(Debug, Default)]
struct Lines {
    now: i64,
    kept: bool,
    hashed: bool,
    lines: Vec<String>,
    hasher: DefaultHasher,
    count: u64,
    wrong: Vec<String>,
    machines: Vec<(runtime::Id, Machine)>,
}

impl Lines {
    fn dated(&self, what: fmt::Arguments<'_>) -> String {
        format!("{:>10.3} {what}", self.now as f64 / 1e6)
    }
}

/// Copies `tracing` output of nodes and clients into this thread's trace, one event per write. These lines are excluded
/// from the hash, because some events contain the real time.
///
/// ```
/// use std::io::Write as _;
/// use quorate_sim::common::trace::{Log, Trace};
/// let trace = Trace::new(true, false);
/// trace.take_log();
/// Log.write_all(b"INFO connected\n").unwrap();
/// assert_eq!(trace.lines(), ["     0.000 logged: INFO connected"]);
/// ```
#[derive(Debug)]
pub struct Log;

impl io::Write for Log {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let (runtime, text) = (Handle::try_current().ok().map(|handle| handle.id()), String::from_utf8_lossy(event));
        LOGGED.with_borrow(|trace| {
            let mut lines = trace.lock();
            let line = match lines.machines.iter().rfind(|(id, _)| Some(*id) == runtime) {
                Some((_, machine)) => lines.dated(format_args!("machine {machine} logged: {}", text.trim())),
                None => lines.dated(format_args!("logged: {}", text.trim())),
            };
            lines.lines.push(line);
        });
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Trace {
    /// Creates a trace that keeps and hashes its lines if `keep_lines` is set, or only hashes them if `hashed` is set.
    /// Violations are always recorded.
    pub fn new(kept: bool, hashed: bool) -> Trace {
        Trace(Arc::new(Mutex::new(Lines { kept, hashed: kept || hashed, ..Lines::default() })))
    }

    /// Directs this thread's writes to [`LogWriter`] into this trace.
    pub fn take_log(&self) {
        LOGGED.set(self.clone());
    }

    /// Attributes the log events of `runtime` to `machine`.
    pub fn runs_on(&self, runtime: &Runtime, machine: Machine) {
        self.lock().machines.push((runtime.handle().id(), machine));
    }

    /// Returns the simulated time, in microseconds since the start of the run.
    pub fn now(&self) -> i64 {
        self.lock().now
    }

    /// Sets the simulated time.
    pub fn set_now(&self, now: i64) {
        self.lock().now = now;
    }

    /// Records an event.
    pub fn line(&self, what: fmt::Arguments<'_>) {
        let mut lines = self.lock();
        if !lines.hashed {
            return;
        }
        let line = lines.dated(what);
        lines.hasher.write(line.as_bytes());
        lines.count += 1;
        if lines.kept {
            lines.lines.push(line);
        }
    }

    /// Records that the checker named `checker` found an invariant violation.
    pub fn wrong(&self, checker: &str, what: impl fmt::Display) {
        debug_assert!(NAMES.contains(&checker), "unknown checker name {checker:?}");
        self.line(format_args!("FAILED {checker}: {what}"));
        let mut lines = self.lock();
        let at = lines.now as f64 / 1e6;
        lines.wrong.push(format!("{checker}: {what} (at {at:.3} s)"));
    }

    /// Returns all violations so far, each prefixed with its checker's name.
    pub fn wrongs(&self) -> Vec<String> {
        self.lock().wrong.clone()
    }

    /// Returns whether any violation has been recorded.
    pub fn is_wrong(&self) -> bool {
        !self.lock().wrong.is_empty()
    }

    /// Returns the hash of all lines so far, or `None` if hashing is off.
    pub fn hash(&self) -> Option<u64> {
        let lines = self.lock();
        let mut hasher = lines.hasher.clone();
        hasher.write_u64(lines.count);
        lines.hashed.then(|| hasher.finish())
    }

    /// Returns the lines so far, which are empty unless the trace keeps them.
    pub fn lines(&self) -> Vec<String> {
        self.lock().lines.clone()
    }

    fn lock(&self) -> MutexGuard<'_, Lines> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
