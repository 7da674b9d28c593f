//! The production node on a disk and a clock into which faults can be injected at run time.
//!
//! `faulty-node` takes the flags of `quorated` and behaves the same until it reads a [`Fault`], in its `Display` form,
//! as a line on stdin. It takes three extra flags:
//!
//! ```text
//!  --fault FAULT  a fault that is active from the start
//!  --power SEED   lose or tear unsynced writes when the process is killed
//!  --small BYTES  log segment size and snapshot threshold; may be below the settings' minimum
//! ```

mod crash;
mod power;

use std::fmt;
use std::io::{self, BufRead as _};
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate_node::internals::clock::{Clock, Monotonic, Wall};
use quorate_node::internals::disk::{Device, Disk, File, Files, Job, Space};
use quorate_node::internals::node::Environment;
use quorate_node::internals::node::process;
use quorate_node::internals::settings::{self, SETTINGS, Sources};
use quorate_node::internals::tls::NodeTls;

pub use crash::{CrashPoint, Stage, WriteKind};
use crash::{crash_now, half};
use power::PowerLossDisk;

/// A fault on a node's machine. It stays active until another fault of the same kind replaces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Every fsync takes this much longer.
    SlowSync(Duration),
    /// Every fsync fails.
    FailingSync,
    /// Every fsync reports success, but nothing reaches the disk. Needs the cluster to simulate power loss.
    LyingSync,
    /// No write reaches the disk before its fsync. Needs the cluster to simulate power loss.
    NoWriteback,
    /// The wall clock is ahead by this many seconds, or behind if the number is negative.
    Clock(i64),
    /// The process crashes during a write.
    Crash(CrashPoint),
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::SlowSync(longer) => write!(f, "slow-sync {}", longer.as_millis()),
            Fault::FailingSync => write!(f, "failing-sync 1"),
            Fault::LyingSync => write!(f, "lying-sync 1"),
            Fault::NoWriteback => write!(f, "no-writeback 1"),
            Fault::Clock(ahead) => write!(f, "clock {ahead}"),
            Fault::Crash(crash) => write!(f, "die {crash}"),
        }
    }
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(line: &str) -> Result<Self, String> {
        let read = || {
            let (what, how) = line.trim().split_once(' ')?;
            match what {
                "slow-sync" => how.parse().ok().map(|ms| Fault::SlowSync(Duration::from_millis(ms))),
                "failing-sync" => Some(Fault::FailingSync),
                "lying-sync" => Some(Fault::LyingSync),
                "no-writeback" => Some(Fault::NoWriteback),
                "clock" => how.parse().ok().map(Fault::Clock),
                "die" => how.parse().ok().map(Fault::Crash),
                _ => None,
            }
        };
        read().ok_or_else(|| {
            format!(
                "{line:?} is not a fault; expected `slow-sync MS`, `failing-sync 1`, `lying-sync 1`, `no-writeback 1`, \
                 `clock SECONDS` or `die in append 17`"
            )
        })
    }
}

/// The faults that are active on a node. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct ActiveFaults(Arc<State>);

#[derive(Debug, Default)]
struct State {
    sync_us: AtomicU64,
    sync_fails: AtomicBool,
    sync_lies: AtomicBool,
    lacks_writeback: AtomicBool,
    crash: Mutex<Option<CrashPoint>>,
    ahead_us: AtomicI64,
}

impl ActiveFaults {
    /// Activates `fault`.
    pub fn inject(&self, fault: Fault) {
        match fault {
            Fault::SlowSync(longer) => self.0.sync_us.store(longer.as_micros() as u64, Ordering::Relaxed),
            Fault::FailingSync => self.0.sync_fails.store(true, Ordering::Relaxed),
            Fault::LyingSync => self.0.sync_lies.store(true, Ordering::Relaxed),
            Fault::NoWriteback => self.0.lacks_writeback.store(true, Ordering::Relaxed),
            Fault::Crash(crash) => *self.0.crash.lock().unwrap_or_else(PoisonError::into_inner) = Some(crash),
            Fault::Clock(ahead) => self.0.ahead_us.store(ahead.saturating_mul(1_000_000), Ordering::Relaxed),
        }
    }

    /// Wraps the disk and the clock of a node's environment so that they show the active faults.
    pub fn of(&self, environment: Environment) -> Environment {
        let clock = Arc::new(FaultyClock { own: environment.clock, faults: self.clone() });
        Environment {
            disk: Disk::new(FaultyDisk { disk: environment.disk, faults: self.clone() }),
            clock,
            ..environment
        }
    }

    fn writes_back(&self) -> bool {
        !self.lies() && !self.0.lacks_writeback.load(Ordering::Relaxed)
    }

    fn lies(&self) -> bool {
        self.0.sync_lies.load(Ordering::Relaxed)
    }

    /// Counts a write that is about to start, and crashes if the crash point is before it. Returns the later stage at
    /// which the caller must crash, if any.
    fn begin(&self, write: Option<WriteKind>) -> Option<Stage> {
        let mut crash = self.0.crash.lock().unwrap_or_else(PoisonError::into_inner);
        let stage = write.and_then(|write| CrashPoint::count(&mut crash, write));
        if stage == Some(Stage::Before) { crash_now() } else { stage }
    }

    #[expect(clippy::disallowed_methods, reason = "blocking the disk thread is the injected fault")]
    fn sync(&self) -> io::Result<()> {
        let longer = Duration::from_micros(self.0.sync_us.load(Ordering::Relaxed));
        if !longer.is_zero() {
            std::thread::sleep(longer);
        }
        match self.0.sync_fails.load(Ordering::Relaxed) {
            true => Err(io::Error::from(rustix::io::Errno::IO)),
            false => Ok(()),
        }
    }
}

/// Runs `faulty-node` with the given command-line flags, each followed by its value.
///
/// # Errors
///
/// Returns the message of an invalid flag or of the node's failure.
pub fn run(arguments: impl Iterator<Item = String>) -> Result<(), String> {
    let mut arguments = arguments.peekable();
    let (mut flags, mut power, mut small) = (Vec::new(), None, None);
    let faults = ActiveFaults::default();
    while let Some(flag) = arguments.next() {
        let (flag, value) = match flag.split_once('=') {
            Some((flag, value)) => (flag.to_owned(), value.to_owned()),
            None => (flag, arguments.next_if(|value| !value.starts_with("--")).unwrap_or_else(|| "true".to_owned())),
        };
        let number = || value.parse::<u64>().map_err(|_| format!("{flag} takes a number, not {value:?}"));
        match flag.as_str() {
            "--fault" => faults.inject(value.parse()?),
            "--power" => power = Some(number()?),
            "--small" => small = Some(number()?),
            _ => {
                let names = |name: &str| SETTINGS.iter().find(|setting| setting.flag() == name);
                let known = flag.strip_prefix("--").and_then(names);
                flags.push((known.ok_or_else(|| format!("{flag} is not a node setting"))?.name, value));
            }
        }
    }
    let sources = Sources { flags, ..Sources::default() };
    let mut settings = settings::load(&sources).map_err(|problems| problems.to_string())?;
    if let Some(bytes) = small {
        (settings.log.segment_bytes, settings.snapshot.log_bytes) = (bytes, bytes);
    }
    listen(faults.clone());
    let tls = NodeTls::load(&settings.security, &settings.advertise).map_err(|error| error.to_string())?;
    process::run(settings, tls, |environment| {
        let disk = match power {
            Some(seed) => PowerLossDisk::over(environment.disk, faults.clone(), seed),
            None => environment.disk,
        };
        faults.of(Environment { disk, ..environment })
    })
    .map_err(|failure| failure.to_string())
}

#[expect(clippy::disallowed_methods, reason = "stdin is read on a thread outside the node's runtime")]
fn listen(faults: ActiveFaults) {
    std::thread::spawn(move || {
        for line in io::stdin().lock().lines().map_while(Result::ok) {
            match line.parse() {
                Ok(fault) => faults.inject(fault),
                Err(problem) => tracing::error!(problem, "cannot parse the fault read from stdin"),
            }
        }
    });
}

#[derive(Debug)]
struct FaultyClock {
    own: Arc<dyn Clock>,
    faults: ActiveFaults,
}

impl Clock for FaultyClock {
    fn monotonic(&self) -> Monotonic {
        self.own.monotonic()
    }

    fn wall(&self) -> Wall {
        Wall(self.own.wall().0 + self.faults.0.ahead_us.load(Ordering::Relaxed))
    }
}

#[derive(Debug)]
struct FaultyDisk {
    disk: Disk,
    faults: ActiveFaults,
}

#[async_trait::async_trait]
impl Device for FaultyDisk {
    async fn submit(&self, job: Job) -> io::Result<()> {
        let faults = self.faults.clone();
        self.disk
            .run(move |files| {
                job(&FaultyFiles { files, faults, crash_after_sync: AtomicBool::new(false) });
                Ok(())
            })
            .await
    }
}

struct FaultyFiles<'a> {
    files: &'a dyn Files,
    faults: ActiveFaults,
    /// If set, the process crashes after the next directory sync.
    crash_after_sync: AtomicBool,
}

impl FaultyFiles<'_> {
    fn faulty(&self, path: &str, file: Box<dyn File>) -> Box<dyn File> {
        let (faults, path) = (self.faults.clone(), path.to_owned());
        Box::new(FaultyFile { file, path, faults, crash_after_sync: AtomicBool::new(false) })
    }

    /// Runs a rename or removal, and crashes at the armed crash point if this is the chosen write.
    fn change(&self, write: Option<WriteKind>, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let stage = self.faults.begin(write);
        change()?;
        match stage {
            None => Ok(()),
            Some(Stage::After) => {
                self.crash_after_sync.store(true, Ordering::Relaxed);
                Ok(())
            }
            Some(_) => crash_now(),
        }
    }
}

impl Files for FaultyFiles<'_> {
    fn create(&self, path: &str) -> io::Result<Box<dyn File>> {
        self.files.create(path).map(|file| self.faulty(path, file))
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn File>> {
        self.files.open(path).map(|file| self.faulty(path, file))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.files.list(dir)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.change(WriteKind::of_name(to), || self.files.rename(from, to))
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.change(WriteKind::of_removal(path), || self.files.remove(path))
    }

    fn make_dir(&self, dir: &str) -> io::Result<()> {
        self.files.make_dir(dir)
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        self.faults.sync()?;
        self.files.sync_dir(dir)?;
        if self.crash_after_sync.load(Ordering::Relaxed) { crash_now() } else { Ok(()) }
    }

    fn space(&self) -> io::Result<Space> {
        self.files.space()
    }
}

struct FaultyFile {
    file: Box<dyn File>,
    /// The path under which the file was created or opened.
    path: String,
    faults: ActiveFaults,
    /// If set, the process crashes after the next sync of this file.
    crash_after_sync: AtomicBool,
}

impl File for FaultyFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<usize> {
        self.file.read_at(at, into)
    }

    fn write_at(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        match self.faults.begin(WriteKind::of_bytes(&self.path, at, bytes)) {
            None => {}
            Some(Stage::After) => self.crash_after_sync.store(true, Ordering::Relaxed),
            Some(_) => {
                self.file.write_at(at, half(bytes))?;
                crash_now();
            }
        }
        self.file.write_at(at, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.faults.sync()?;
        self.file.sync()?;
        if self.crash_after_sync.load(Ordering::Relaxed) { crash_now() } else { Ok(()) }
    }

    fn settle(&self) -> io::Result<()> {
        self.file.settle()
    }

    fn pause(&self) {
        self.file.pause();
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    /// Preallocation is not subject to injected faults.
    fn fill(&self, len: u64, at_leisure: bool) -> io::Result<()> {
        self.file.fill(len, at_leisure)
    }
}
