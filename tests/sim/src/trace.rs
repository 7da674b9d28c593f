//! What happened, line by line: read by people when a seed is looked at, and hashed where two runs of one seed are held against each
//! other. What nobody wants is not even put into words, which takes a good part of a world's time.

use std::cell::RefCell;
use std::hash::{DefaultHasher, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{fmt, io};

use tokio::runtime::{self, Handle, Runtime};

use crate::net::Machine;

thread_local! {
    /// The story into which [`Log`] writes.
    static LOGGED: RefCell<Trace> = RefCell::default();
}

/// The story of one world. Clones write the same one.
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

/// Takes what nodes and clients log into the story of this thread's world, an event with each write. It does not count for the hash:
/// some events name the real time.
///
/// ```
/// use std::io::Write as _;
/// use quorate_sim::trace::{Log, Trace};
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
    /// A story of which every line is kept for reading, or only the hash; without both, only what is wrong.
    pub fn new(kept: bool, hashed: bool) -> Trace {
        Trace(Arc::new(Mutex::new(Lines { kept, hashed: kept || hashed, ..Lines::default() })))
    }

    /// From now on, what this thread writes to [`Log`] goes into this story.
    pub fn take_log(&self) {
        LOGGED.set(self.clone());
    }

    /// What is logged on that runtime comes from that machine.
    pub fn runs_on(&self, runtime: &Runtime, machine: Machine) {
        self.lock().machines.push((runtime.handle().id(), machine));
    }

    /// The world's time, in microseconds since it began.
    pub fn now(&self) -> i64 {
        self.lock().now
    }

    /// Lets the world's time be that.
    pub fn set_now(&self, now: i64) {
        self.lock().now = now;
    }

    /// Something happened.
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

    /// Something happened that must not.
    pub fn wrong(&self, checker: &str, what: impl fmt::Display) {
        debug_assert!(crate::check::NAMES.contains(&checker), "{checker} is not among the checkers");
        self.line(format_args!("WRONG {checker}: {what}"));
        let mut lines = self.lock();
        let at = lines.now as f64 / 1e6;
        lines.wrong.push(format!("{checker}: {what} (at {at:.3} s)"));
    }

    /// Everything that must not have happened.
    pub fn wrongs(&self) -> Vec<String> {
        self.lock().wrong.clone()
    }

    /// Whether there is any of it.
    pub fn is_wrong(&self) -> bool {
        !self.lock().wrong.is_empty()
    }

    /// The hash of all lines so far, if there is one.
    pub fn hash(&self) -> Option<u64> {
        let lines = self.lock();
        let mut hasher = lines.hasher.clone();
        hasher.write_u64(lines.count);
        lines.hashed.then(|| hasher.finish())
    }

    /// The lines that were kept.
    pub fn lines(&self) -> Vec<String> {
        self.lock().lines.clone()
    }

    fn lock(&self) -> MutexGuard<'_, Lines> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
