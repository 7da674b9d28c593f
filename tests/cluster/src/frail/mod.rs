//! A node as it ships, on a disk and by a clock that can be made to fail while it runs.
//!
//! `frail-node` takes the flags of `quorated`, and does the same until a line on its standard input says what goes wrong from
//! now on: a [`Trouble`] as it is written. It takes three flags more:
//!
//! ```text
//!  --suffer TROUBLE  what goes wrong from the start
//!  --power SEED      what is not synced is lost, or torn, with the process
//!  --small BYTES     a segment of the log has that many, and that many of log call for a snapshot: fewer than may be set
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

/// What goes wrong on a node's machine, from when it is told until it is told otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// Every sync of a file takes so much longer.
    SlowSync(Duration),
    /// Every sync of a file fails.
    FailingSync,
    /// Every sync is told as done, and nothing reaches the disk any more; where [`Cluster::losing_power`](crate::Cluster::losing_power).
    LyingSync,
    /// The wall clock is so many seconds ahead of the machine's; behind it, if negative.
    Clock(i64),
    /// The process dies in the middle of a write.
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
                "{line:?} is no trouble; one is `slow-sync MS`, `failing-sync 1`, `lying-sync 1`, `clock SECONDS` or \
                 `die in append 17`"
            )
        })
    }
}

/// What is wrong with a machine at the moment. Clones share it.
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
    /// From now on that is so.
    pub fn suffer(&self, trouble: Trouble) {
        match trouble {
            Trouble::SlowSync(longer) => self.0.sync_us.store(longer.as_micros() as u64, Ordering::Relaxed),
            Trouble::FailingSync => self.0.sync_fails.store(true, Ordering::Relaxed),
            Trouble::LyingSync => self.0.sync_lies.store(true, Ordering::Relaxed),
            Trouble::Die(death) => *self.0.death.lock().unwrap_or_else(PoisonError::into_inner) = Some(death),
            Trouble::Clock(ahead) => self.0.ahead_us.store(ahead.saturating_mul(1_000_000), Ordering::Relaxed),
        }
    }

    /// The same machine, as frail as this says.
    pub fn of(&self, parts: Parts) -> Parts {
        let clock = Arc::new(FrailClock { own: parts.clock, frailty: self.clone() });
        Parts { disk: Disk::new(FrailDisk { disk: parts.disk, frailty: self.clone() }), clock, ..parts }
    }

    fn lies(&self) -> bool {
        self.0.sync_lies.load(Ordering::Relaxed)
    }

    /// Takes note of a write that begins; the process dies here if that is due, or else as far on in it as is returned.
    fn begin(&self, write: Option<Write>) -> Option<Moment> {
        let mut death = self.0.death.lock().unwrap_or_else(PoisonError::into_inner);
        let moment = write.and_then(|write| Death::count(&mut death, write));
        if moment == Some(Moment::Before) { die() } else { moment }
    }

    #[expect(clippy::disallowed_methods, reason = "a thread of the disk's is what is to be slow")]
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

/// Runs `frail-node` with the flags of a node, each followed by its value.
///
/// # Errors
///
/// As the node says it.
pub fn run(arguments: impl Iterator<Item = String>) -> Result<(), String> {
    let mut arguments = arguments.peekable();
    let (mut flags, mut power, mut small) = (Vec::new(), None, None);
    let frailty = Frailty::default();
    while let Some(flag) = arguments.next() {
        let value = arguments.next_if(|value| !value.starts_with("--")).unwrap_or_else(|| "true".to_owned());
        let number = || value.parse::<u64>().map_err(|_| format!("{flag} takes a number, not {value:?}"));
        match flag.as_str() {
            "--suffer" => frailty.suffer(value.parse()?),
            "--power" => power = Some(number()?),
            "--small" => small = Some(number()?),
            _ => {
                let names = |name: &str| SETTINGS.iter().find(|setting| setting.flag() == name);
                let known = flag.strip_prefix("--").and_then(names);
                flags.push((known.ok_or_else(|| format!("{flag} is no setting of a node"))?.name, value));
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

#[expect(clippy::disallowed_methods, reason = "nothing else in the process waits for its standard input")]
fn listen(frailty: Frailty) {
    std::thread::spawn(move || {
        for line in io::stdin().lock().lines().map_while(Result::ok) {
            match line.parse() {
                Ok(trouble) => frailty.suffer(trouble),
                Err(problem) => tracing::error!(problem, "nobody knows what is to go wrong"),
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
    /// The process dies once the directory is synced.
    dying: AtomicBool,
}

impl FrailFiles<'_> {
    fn frail(&self, path: &str, file: Box<dyn File>) -> Box<dyn File> {
        let (frailty, path) = (self.frailty.clone(), path.to_owned());
        Box::new(FrailFile { file, path, frailty, dying: AtomicBool::new(false) })
    }

    /// Changes a name, and dies on the way if that is due.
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
    /// The name that it was created or opened by.
    path: String,
    frailty: Frailty,
    /// The process dies with the next sync.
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

    /// What is laid out ahead is as fast as it was.
    fn fill(&self, len: u64, at_leisure: bool) -> io::Result<()> {
        self.file.fill(len, at_leisure)
    }
}
