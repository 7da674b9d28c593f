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

mod death;
mod power;

use std::fmt;
use std::io::{self, BufRead as _};
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate_node::clock::{Clock, Monotonic, Wall};
use quorate_node::disk::{Device, Disk, File, Files, Job, Space};
use quorate_node::node::Parts;
use quorate_node::process;
use quorate_node::settings::{self, SETTINGS, Sources};

pub use death::{Death, Moment, Write};
use death::{die, half};
use power::Powered;

/// A fault on a node's machine. It stays active until another fault of the same kind replaces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// Every fsync takes this much longer.
    SlowSync(Duration),
    /// Every fsync fails.
    FailingSync,
    /// Every fsync reports success, but nothing reaches the disk. Needs the cluster to simulate power loss.
    LyingSync,
    /// The wall clock is ahead by this many seconds, or behind if the number is negative.
    Clock(i64),
    /// The process crashes during a write.
    Die(Death),
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Trouble::SlowSync(longer) => write!(f, "slow-sync {}", longer.as_millis()),
            Trouble::FailingSync => write!(f, "failing-sync 1"),
            Trouble::LyingSync => write!(f, "lying-sync 1"),
            Trouble::Clock(ahead) => write!(f, "clock {ahead}"),
            Trouble::Die(death) => write!(f, "die {death}"),
        }
    }
}

impl FromStr for Trouble {
    type Err = String;

    fn from_str(line: &str) -> Result<Self, String> {
        let read = || {
            let (what, how) = line.trim().split_once(' ')?;
            match what {
                "slow-sync" => how.parse().ok().map(|ms| Trouble::SlowSync(Duration::from_millis(ms))),
                "failing-sync" => Some(Trouble::FailingSync),
                "lying-sync" => Some(Trouble::LyingSync),
                "clock" => how.parse().ok().map(Trouble::Clock),
                "die" => how.parse().ok().map(Trouble::Die),
                _ => None,
            }
        };
        read().ok_or_else(|| {
            format!(
                "{line:?} is not a fault; expected `slow-sync MS`, `failing-sync 1`, `lying-sync 1`, `clock SECONDS` or \
                 `die in append 17`"
            )
        })
    }
}

/// The faults that are active on a node. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct Frailty(Arc<State>);

#[derive(Debug, Default)]
struct State {
    sync_us: AtomicU64,
    sync_fails: AtomicBool,
    sync_lies: AtomicBool,
    death: Mutex<Option<Death>>,
    ahead_us: AtomicI64,
}

impl Frailty {
    /// Activates `fault`.
    pub fn suffer(&self, trouble: Trouble) {
        match trouble {
            Trouble::SlowSync(longer) => self.0.sync_us.store(longer.as_micros() as u64, Ordering::Relaxed),
            Trouble::FailingSync => self.0.sync_fails.store(true, Ordering::Relaxed),
            Trouble::LyingSync => self.0.sync_lies.store(true, Ordering::Relaxed),
            Trouble::Die(death) => *self.0.death.lock().unwrap_or_else(PoisonError::into_inner) = Some(death),
            Trouble::Clock(ahead) => self.0.ahead_us.store(ahead.saturating_mul(1_000_000), Ordering::Relaxed),
        }
    }

    /// Wraps the disk and the clock of a node's environment so that they show the active faults.
    pub fn of(&self, parts: Parts) -> Parts {
        let clock = Arc::new(FrailClock { own: parts.clock, frailty: self.clone() });
        Parts { disk: Disk::new(FrailDisk { disk: parts.disk, frailty: self.clone() }), clock, ..parts }
    }

    fn lies(&self) -> bool {
        self.0.sync_lies.load(Ordering::Relaxed)
    }

    /// Counts a write that is about to start, and crashes if the crash point is before it. Returns the later stage at
    /// which the caller must crash, if any.
    fn begin(&self, write: Option<Write>) -> Option<Moment> {
        let mut death = self.0.death.lock().unwrap_or_else(PoisonError::into_inner);
        let moment = write.and_then(|write| Death::count(&mut death, write));
        if moment == Some(Moment::Before) { die() } else { moment }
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
    let frailty = Frailty::default();
    while let Some(flag) = arguments.next() {
        let value = arguments.next_if(|value| !value.starts_with("--")).unwrap_or_else(|| "true".to_owned());
        let number = || value.parse::<u64>().map_err(|_| format!("{flag} takes a number, not {value:?}"));
        match flag.as_str() {
            "--fault" => frailty.suffer(value.parse()?),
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
    listen(frailty.clone());
    process::run(settings, |parts| {
        let disk = match power {
            Some(seed) => Powered::over(parts.disk, frailty.clone(), seed),
            None => parts.disk,
        };
        frailty.of(Parts { disk, ..parts })
    })
    .map_err(|failure| failure.to_string())
}

#[expect(clippy::disallowed_methods, reason = "stdin is read on a thread outside the node's runtime")]
fn listen(frailty: Frailty) {
    std::thread::spawn(move || {
        for line in io::stdin().lock().lines().map_while(Result::ok) {
            match line.parse() {
                Ok(trouble) => frailty.suffer(trouble),
                Err(problem) => tracing::error!(problem, "cannot parse the fault read from stdin"),
            }
        }
    });
}

#[derive(Debug)]
struct FrailClock {
    own: Arc<dyn Clock>,
    frailty: Frailty,
}

impl Clock for FrailClock {
    fn monotonic(&self) -> Monotonic {
        self.own.monotonic()
    }

    fn wall(&self) -> Wall {
        Wall(self.own.wall().0 + self.frailty.0.ahead_us.load(Ordering::Relaxed))
    }
}

#[derive(Debug)]
struct FrailDisk {
    disk: Disk,
    frailty: Frailty,
}

#[async_trait::async_trait]
impl Device for FrailDisk {
    async fn submit(&self, job: Job) -> io::Result<()> {
        let frailty = self.frailty.clone();
        self.disk
            .run(move |files| {
                job(&FrailFiles { files, frailty, dying: AtomicBool::new(false) });
                Ok(())
            })
            .await
    }
}

struct FrailFiles<'a> {
    files: &'a dyn Files,
    frailty: Frailty,
    /// If set, the process crashes after the next directory sync.
    dying: AtomicBool,
}

impl FrailFiles<'_> {
    fn frail(&self, path: &str, file: Box<dyn File>) -> Box<dyn File> {
        let (frailty, path) = (self.frailty.clone(), path.to_owned());
        Box::new(FrailFile { file, path, frailty, dying: AtomicBool::new(false) })
    }

    /// Runs a rename or removal, and crashes at the armed crash point if this is the chosen write.
    fn change(&self, write: Option<Write>, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let moment = self.frailty.begin(write);
        change()?;
        match moment {
            None => Ok(()),
            Some(Moment::After) => {
                self.dying.store(true, Ordering::Relaxed);
                Ok(())
            }
            Some(_) => die(),
        }
    }
}

impl Files for FrailFiles<'_> {
    fn create(&self, path: &str) -> io::Result<Box<dyn File>> {
        self.files.create(path).map(|file| self.frail(path, file))
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn File>> {
        self.files.open(path).map(|file| self.frail(path, file))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.files.list(dir)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.change(Write::of_name(to), || self.files.rename(from, to))
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.change(Write::of_removal(path), || self.files.remove(path))
    }

    fn make_dir(&self, dir: &str) -> io::Result<()> {
        self.files.make_dir(dir)
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        self.frailty.sync()?;
        self.files.sync_dir(dir)?;
        if self.dying.load(Ordering::Relaxed) { die() } else { Ok(()) }
    }

    fn space(&self) -> io::Result<Space> {
        self.files.space()
    }
}

struct FrailFile {
    file: Box<dyn File>,
    /// The path under which the file was created or opened.
    path: String,
    frailty: Frailty,
    /// If set, the process crashes after the next sync of this file.
    dying: AtomicBool,
}

impl File for FrailFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<usize> {
        self.file.read_at(at, into)
    }

    fn write_at(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        match self.frailty.begin(Write::of_bytes(&self.path, at, bytes)) {
            None => {}
            Some(Moment::After) => self.dying.store(true, Ordering::Relaxed),
            Some(_) => {
                self.file.write_at(at, half(bytes))?;
                die();
            }
        }
        self.file.write_at(at, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.frailty.sync()?;
        self.file.sync()?;
        if self.dying.load(Ordering::Relaxed) { die() } else { Ok(()) }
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
