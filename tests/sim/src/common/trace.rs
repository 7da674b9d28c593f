//! The trace of a run: one line per event, and the invariant violations.
//!
//! The lines are printed to debug a seed, and hashed to check that two runs of a seed are identical. If neither is
//! needed they are not formatted at all, because formatting takes a large share of a run's time.

use std::cell::RefCell;
use std::hash::{DefaultHasher, Hasher as _};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{fmt, io};

use tokio::runtime::{self, Handle, Runtime};

use super::layout::MachineId;

/// The names under which the invariant checkers report violations.
pub const CHECKER_NAMES: [&str; 28] = [
    "alone",
    "durable",
    "never over",
    "never forgotten",
    "log matching",
    "one leader a term",
    "never twice",
    "corrected",
    "all or nothing",
    "true waits",
    "remembered",
    "one policy at a time",
    "time forward",
    "receipts",
    "bounded",
    "corruption",
    "digests",
    "it comes back",
    "nodes come and go",
    "versions",
    "escrow",
    "leases",
    "totals add up",
    "credits add up",
    "stays up",
    "safe commands",
    "names the cause",
    "billed equals served",
];

thread_local! {
    /// The trace that [`LogWriter`] writes to on this thread.
    static LOG_TARGET: RefCell<Trace> = RefCell::default();
}

/// The trace of one run. Clones write to the same trace.
#[derive(Clone, Debug, Default)]
pub struct Trace(Arc<Mutex<TraceState>>);

#[derive(Debug, Default)]
struct TraceState {
    now: i64,
    keep_lines: bool,
    hashed: bool,
    lines: Vec<String>,
    hasher: DefaultHasher,
    count: u64,
    violations: Vec<String>,
    /// The first violation that has not ended the run.
    deferred: Option<String>,
    machines: Vec<(runtime::Id, MachineId)>,
}

impl TraceState {
    fn timestamped(&self, message: fmt::Arguments<'_>) -> String {
        format!("{:>10.3} {message}", self.now as f64 / 1e6)
    }
}

/// Copies `tracing` output of nodes and clients into this thread's trace, one event per write. These lines are excluded
/// from the hash, because some events contain the real time.
///
/// ```
/// use std::io::Write as _;
/// use quorate_sim::common::trace::{LogWriter, Trace};
/// let trace = Trace::new(true, false);
/// trace.capture_logs();
/// LogWriter.write_all(b"INFO connected\n").unwrap();
/// assert_eq!(trace.lines(), ["     0.000 logged: INFO connected"]);
/// ```
#[derive(Debug)]
pub struct LogWriter;

impl io::Write for LogWriter {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let (runtime, text) = (Handle::try_current().ok().map(|handle| handle.id()), String::from_utf8_lossy(event));
        LOG_TARGET.with_borrow(|trace| {
            let mut lines = trace.lock();
            let line = match lines.machines.iter().rfind(|(id, _)| Some(*id) == runtime) {
                Some((_, machine)) => lines.timestamped(format_args!("machine {machine} logged: {}", text.trim())),
                None => lines.timestamped(format_args!("logged: {}", text.trim())),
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
    pub fn new(keep_lines: bool, hashed: bool) -> Trace {
        Trace(Arc::new(Mutex::new(TraceState { keep_lines, hashed: keep_lines || hashed, ..TraceState::default() })))
    }

    /// Directs this thread's writes to [`LogWriter`] into this trace.
    pub fn capture_logs(&self) {
        LOG_TARGET.set(self.clone());
    }

    /// Attributes the log events of `runtime` to `machine`.
    pub fn register_runtime(&self, runtime: &Runtime, machine: MachineId) {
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
    pub fn line(&self, message: fmt::Arguments<'_>) {
        let mut lines = self.lock();
        if !lines.hashed {
            return;
        }
        let line = lines.timestamped(message);
        lines.hasher.write(line.as_bytes());
        lines.count += 1;
        if lines.keep_lines {
            lines.lines.push(line);
        }
    }

    /// Records that the checker named `checker` found an invariant violation.
    pub fn violation(&self, checker: &str, message: impl fmt::Display) {
        let violation = self.describe_violation(checker, message);
        self.lock().violations.push(violation);
    }

    /// Like [`violation`](Self::violation), but lets the run continue, so that the other checkers can still see the
    /// consequences. Only the first one is recorded.
    pub fn defer_violation(&self, checker: &str, message: impl fmt::Display) {
        let is_first = self.lock().deferred.is_none();
        if is_first {
            let violation = self.describe_violation(checker, message);
            self.lock().deferred = Some(violation);
        }
    }

    /// Adds a violation's line to the trace, and returns its text for the run's result.
    fn describe_violation(&self, checker: &str, message: impl fmt::Display) -> String {
        debug_assert!(CHECKER_NAMES.contains(&checker), "unknown checker name {checker:?}");
        self.line(format_args!("FAILED {checker}: {message}"));
        let at = self.now() as f64 / 1e6;
        format!("{checker}: {message} (at {at:.3} s)")
    }

    /// Returns all violations so far, each prefixed with its checker's name.
    pub fn violations(&self) -> Vec<String> {
        let state = self.lock();
        state.deferred.iter().chain(&state.violations).cloned().collect()
    }

    /// Returns whether a violation has been recorded that ends the run.
    pub fn has_violation(&self) -> bool {
        !self.lock().violations.is_empty()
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

    fn lock(&self) -> MutexGuard<'_, TraceState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
