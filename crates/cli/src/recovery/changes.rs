//! Reads the logs, and merges all lines about one add or void into one change.
//!
//! The order of files and lines does not matter, and neither does a file that is given twice.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::{Path, PathBuf};

use quorate_core::{CreditChange, Expiry};
use regex::Regex;

use super::line::{self, ClusterStamp, Entry, Parsed, Unreadable};
use super::report::{FileView, Place, Report};
use super::verdict::{Change, Evidence, LOT_ID_TTL_US};
use crate::exit::Failure;
use crate::input::lines::{Line, Lines};
use crate::input::source::Source;
use crate::input::wrapper::Wrapper;
use crate::{caps, human};

/// The longest time between the two lines that a node writes for one acknowledgment.
const TWIN_LINES_US: i64 = 60_000_000;
/// The memory that a wallet and a change take beside their text, up to the report.
const CHANGE_BYTES: u64 = 512;

/// A policy's name and a key.
pub(super) type WalletName = (String, String);

/// A lot's ID, the units of an add, and those of a partial void.
type ChangeName = (String, Option<u64>, Option<u64>);

/// One line about a change.
#[derive(Clone, Copy, Debug)]
struct Sighting {
    wall_us: i64,
    stamp: Option<ClusterStamp>,
    expiry: Expiry,
    file: usize,
    line: u64,
}

impl Sighting {
    fn at_us(&self) -> i64 {
        self.stamp.map_or(self.wall_us, |stamp| stamp.at_us)
    }
}

/// The changes of one key under one policy.
#[derive(Debug, Default)]
pub(super) struct Wallet {
    pub(super) changes: Vec<Change>,
    /// The times of the key's erasures.
    pub(super) erasures: Vec<i64>,
}

/// All that the logs say about credits.
#[derive(Debug, Default)]
pub(crate) struct Logs {
    files: Vec<String>,
    sightings: BTreeMap<WalletName, BTreeMap<ChangeName, Vec<Sighting>>>,
    /// The times of the erasures, by policy and the key's hash.
    erasures: HashMap<(String, u64), Vec<i64>>,
    bytes: u64,
}

impl Logs {
    /// Reads `paths`, and adds what it finds in each to `report`. Fails if one cannot be opened.
    pub(crate) fn read(paths: &[PathBuf], prefix: Option<&Regex>, report: &mut Report) -> Result<Logs, Failure> {
        let mut logs = Logs::default();
        for path in paths {
            let name = if path == Path::new("-") { "standard input".to_owned() } else { path.display().to_string() };
            let lines = open(path);
            let lines =
                lines.map_err(|error| Failure::failed(format!("cannot read {name}: {error}; nothing was sent")))?;
            logs.read_file(name, lines, prefix, report)?;
        }
        Ok(logs)
    }

    fn read_file(
        &mut self,
        name: String,
        mut lines: Lines,
        prefix: Option<&Regex>,
        report: &mut Report,
    ) -> Result<(), Failure> {
        let mut view = FileView { file: name.clone(), ..FileView::default() };
        let (mut line, mut first_quote, mut has_audit_lines) = (Line::default(), None, false);
        let mut is_of_node = false;
        loop {
            let place = |line| Place { file: name.clone(), line: Some(line) };
            match lines.next_into(&mut line) {
                Ok(true) => view.lines += 1,
                Ok(false) => break,
                Err(error) => {
                    report.unreadable(place(line.number + 1), format!("cannot read the rest of the file: {error}"));
                    break;
                }
            }
            is_of_node = is_of_node || line.text.contains("quorate_node");
            match if line.too_long { Err(Unreadable::TooLong) } else { line::parse(&line.text, prefix) } {
                Ok(Parsed::Change(entry)) => {
                    view.credit_lines += 1;
                    self.add(entry, line.number);
                }
                Ok(Parsed::Erasure { policy, stamp }) => {
                    self.bytes += CHANGE_BYTES + policy.len() as u64;
                    self.erasures.entry((policy, stamp.key_hash)).or_default().push(stamp.at_us);
                }
                Ok(Parsed::Other { quotes: true }) => {
                    view.quoting_lines += 1;
                    first_quote.get_or_insert(line.number);
                }
                Ok(Parsed::Other { quotes: false }) if line::tells_of_loss(&line.text, report.backup_us) => {
                    report.unreadable(place(line.number), Unreadable::Lost.to_string());
                }
                Ok(Parsed::Other { quotes: false }) => has_audit_lines |= line.text.contains("\"credits.add\""),
                Err(problem) => report.unreadable(place(line.number), problem.to_string()),
            }
            if self.bytes > caps::RECOVERY_BYTES {
                return Err(Failure::failed(format!(
                    "{name}:{}: the changes so far take over {} of memory; leave out the logs that are over 40 days \
                     older than the backup. Nothing was sent",
                    line.number,
                    human::bytes(caps::RECOVERY_BYTES)
                )));
            }
        }
        if let Some(number) = first_quote {
            let count = view.quoting_lines;
            report.warn(format!(
                "{name}:{number}: ignored text about credits inside another line, which a caller may have written \
                 ({count} in this file)"
            ));
        }
        if view.credit_lines == 0 && has_audit_lines {
            report.warn(format!(
                "{name} has audit lines about credits, but none of credit_log; send those \
                 changes again from your payments"
            ));
        }
        if view.credit_lines == 0 && !is_of_node {
            report.warn(format!("{name} has no line of a node; each node's log may have changes that the others lack"));
        }
        self.files.push(name);
        report.files.push(view);
        Ok(())
    }

    fn add(&mut self, Entry { policy, change, wall_us, stamp }: Entry, line: u64) {
        let CreditChange { key, id, units, void_units, expiry, .. } = change;
        let text_bytes = (policy.len() + key.len() + id.len()) as u64;
        let sightings = self.sightings.entry((policy, key)).or_default().entry((id, units, void_units)).or_default();
        if sightings.is_empty() {
            self.bytes += CHANGE_BYTES + 2 * text_bytes;
        }
        self.bytes += 2 * size_of::<Sighting>() as u64;
        sightings.push(Sighting { wall_us, stamp, expiry, file: self.files.len(), line });
    }

    /// Returns whether any line is about this wallet.
    pub(super) fn mentions(&self, name: &WalletName) -> bool {
        self.sightings.contains_key(name)
    }

    /// Returns each wallet's changes, oldest first.
    pub(super) fn into_wallets(self) -> BTreeMap<WalletName, Wallet> {
        let mut wallets = BTreeMap::new();
        for ((policy, key), changes) in self.sightings {
            let stamp = changes.values().flatten().find_map(|sighting| sighting.stamp);
            let erasures = stamp.and_then(|stamp| self.erasures.get(&(policy.clone(), stamp.key_hash)).cloned());
            let merged = changes.into_iter().map(|(name, sightings)| merge(&key, name, sightings, &self.files));
            let mut changes = Vec::from_iter(merged);
            changes.sort_by_key(|change| change.made_us);
            wallets.insert((policy, key), Wallet { changes, erasures: erasures.unwrap_or_default() });
        }
        wallets
    }
}

/// Opens a log without the wrappers of container runtimes, which may split a line. It may be an array of entries, as
/// the exports of CloudWatch and Cloud Logging are.
fn open(path: &Path) -> io::Result<Lines> {
    let mut lines = Lines::of_listing(Source::open(path)?, None, "events", u64::MAX)?;
    let [docker, ..] = Wrapper::candidates(lines.sample()?);
    Ok(Wrapper::Cri.remove(docker.remove(lines)))
}

fn merge(key: &str, (id, units, void_units): ChangeName, mut sightings: Vec<Sighting>, files: &[String]) -> Change {
    // A line without the cluster's time adds nothing to its twin, and its own time may be wrong.
    let mut twins = Vec::from_iter(sightings.iter().filter(|it| it.stamp.is_some()).map(|it| it.wall_us));
    twins.sort_unstable();
    sightings.retain(|sighting| {
        let next = twins.get(twins.partition_point(|twin| *twin < sighting.wall_us - TWIN_LINES_US));
        sighting.stamp.is_some() || next.is_none_or(|twin| *twin > sighting.wall_us + TWIN_LINES_US)
    });
    sightings.sort_by_key(Sighting::at_us);

    // The origin is the line of the attempt that made the change. Once an ID is forgotten, it can be made again.
    let mut origin = sightings[0];
    let mut evidence = match origin.stamp {
        Some(stamp) if stamp.is_repeat => Evidence::Repeat,
        Some(_) => Evidence::Exact,
        None => Evidence::WallClock,
    };
    for sighting in &sightings[1..] {
        match sighting.stamp {
            Some(stamp) if !stamp.is_repeat => (origin, evidence) = (*sighting, Evidence::Exact),
            None if sighting.wall_us.saturating_sub(origin.at_us()) >= LOT_ID_TTL_US => {
                (origin, evidence) = (*sighting, Evidence::Repeat);
            }
            _ => {}
        }
    }
    let mut credit = CreditChange::void(key, id);
    (credit.units, credit.void_units, credit.expiry) = (units, void_units, origin.expiry);
    Change {
        credit,
        evidence,
        made_us: origin.at_us(),
        last_us: sightings[sightings.len() - 1].at_us(),
        place: Place { file: files[origin.file].clone(), line: Some(origin.line) },
    }
}
