//! Records the charges that clients were granted, and verifies them against the nodes' logs.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;

use serde_json::Value;

use crate::harness::command;

/// The position of a command in a shard's log: shard, term, index, and ordinal within the entry.
pub type LogPosition = (u32, u64, u64, u32);

/// Granted charges: the key of each, by log position.
#[derive(Debug, Default)]
pub struct Ledger {
    charges: BTreeMap<LogPosition, String>,
}

impl Ledger {
    /// Records a granted charge.
    ///
    /// # Panics
    /// Panics if another charge has the same position, which means that one charge was granted twice.
    pub fn add(&mut self, place: LogPosition, key: String) {
        let twice = self.charges.insert(place, key);
        assert!(twice.is_none(), "two granted checks have the same receipt: {place:?}");
    }

    /// Returns the number of charges.
    pub fn len(&self) -> usize {
        self.charges.len()
    }

    /// Returns true if there are no charges.
    pub fn is_empty(&self) -> bool {
        self.charges.is_empty()
    }

    /// Returns the charges that belong to `shards`.
    #[must_use]
    pub fn of_shards(&self, shards: &BTreeSet<u32>) -> Ledger {
        let of = self.charges.iter().filter(|(place, _)| shards.contains(&place.0));
        Ledger { charges: of.map(|(place, key)| (*place, key.clone())).collect() }
    }

    /// Asserts that the log of a stopped node, read with `quorated log dump`, has every charge at the position in its
    /// receipt, and that all charges of one key have the same fingerprint.
    ///
    /// # Panics
    /// Panics if a charge is missing or has the wrong fingerprint.
    pub fn assert_in_log(&self, data_directory: &Path) {
        self.search(data_directory).0.assert_none_missing(data_directory);
    }

    /// Like [`assert_in_log`](Self::assert_in_log), but skips charges that were compacted into a snapshot.
    ///
    /// # Panics
    /// Panics if a charge is neither in the log nor in its purged prefix.
    pub fn assert_in_log_or_purged(&self, data_directory: &Path) {
        self.missing_from(data_directory).assert_none_missing(data_directory);
    }

    /// Returns the charges that are neither in the log of a stopped node nor in its purged prefix.
    ///
    /// # Panics
    /// Panics if the log cannot be read, or has a different command at a charge's position.
    #[must_use]
    pub fn missing_from(&self, data_directory: &Path) -> Ledger {
        let (mut missing, purged) = self.search(data_directory);
        missing.charges.retain(|place, _| purged.get(&place.0).is_none_or(|purged| place.2 > *purged));
        missing
    }

    fn assert_none_missing(&self, data_directory: &Path) {
        let first = self.charges.iter().next();
        assert!(
            self.is_empty(),
            "{} granted charges are missing from the log of {}: {first:?}",
            self.len(),
            data_directory.display()
        );
    }

    /// Returns the charges that the log lacks, and the last purged index of each shard.
    fn search(&self, data_directory: &Path) -> (Ledger, BTreeMap<u32, u64>) {
        let (mut left, mut purged) = (self.charges.clone(), BTreeMap::new());
        let mut prints: HashMap<String, String> = HashMap::new();
        let mut dump = command("quorated")
            .args(["log", "dump", "--output", "jsonl", "--data-dir"])
            .arg(data_directory)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .expect("quorated can be started");
        let lines = BufReader::new(dump.stdout.take().expect("its output is piped")).lines();
        for line in lines {
            let line: Value =
                serde_json::from_str(&line.expect("its output can be read")).expect("a line is a JSON object");
            let number = |name: &str| line[name].as_u64().unwrap_or_default();
            let (group, term, index) = (number("group") as u32, number("term"), number("index"));
            if let Some(upto) = line["purged"]["index"].as_u64() {
                purged.insert(group, upto);
            }
            for (ordinal, command) in commands(&line["entry"]).enumerate() {
                let Some(key) = left.remove(&(group, term, index, ordinal as u32)) else { continue };
                let text = command["command"].as_str().expect("the dump has each command as a string");
                let print = text.split("key: ").nth(1).and_then(|rest| rest.split('}').next());
                let print = print
                    .unwrap_or_else(|| panic!("a charge of {key} has the log position of another command: {text}"));
                let known = prints.entry(key.clone()).or_insert_with(|| print.to_owned());
                assert_eq!(known, print, "charges of {key} went to two keys");
            }
        }
        assert!(
            dump.wait().expect("the dump can be waited for").success(),
            "the log of {} can be read",
            data_directory.display()
        );
        let distinct: std::collections::HashSet<&String> = prints.values().collect();
        assert_eq!(distinct.len(), prints.len(), "two keys have one fingerprint");
        (Ledger { charges: left }, purged)
    }
}

/// Returns the commands of a dumped entry, in the order of their execution.
fn commands(entry: &Value) -> impl Iterator<Item = &Value> {
    fn list(value: &Value) -> impl Iterator<Item = &Value> {
        value.as_array().into_iter().flatten()
    }
    list(&entry["steps"]).flat_map(|step| list(&step["commands"]))
}
