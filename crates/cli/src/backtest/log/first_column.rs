//! Decides for a whole common log whether it starts with the virtual host or with a forwarded list.
//!
//! A line that starts with two addresses fits both: a request to a bare IP address has that address as its host.

use std::net::{IpAddr, SocketAddr};

use super::address;
use crate::human::count;

/// The word before the client's address in one line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum FirstColumn {
    #[default]
    Absent,
    Host,
    Forwarded,
    /// An address, which could be either.
    Address,
}

impl FirstColumn {
    /// Classifies a line by its first two words.
    pub(super) fn of(first: &str, second: &str) -> FirstColumn {
        if second.starts_with('"') || !address::starts(second) {
            FirstColumn::Absent
        } else if first.contains([',', '"']) || ["-", "unknown"].contains(&first) {
            FirstColumn::Forwarded
        } else if !address::starts(first) || first.parse::<SocketAddr>().is_ok() && second.parse::<IpAddr>().is_ok() {
            // A server without a name logs its address and port as the virtual host.
            FirstColumn::Host
        } else {
            FirstColumn::Address
        }
    }
}

/// The number of lines of each kind.
#[derive(Debug, Default)]
pub(super) struct Counts {
    hosts: u64,
    forwarded: u64,
    addresses: u64,
    first_address_line: Option<u64>,
}

impl Counts {
    pub(super) fn add(&mut self, column: FirstColumn, line: u64) {
        match column {
            FirstColumn::Absent => {}
            FirstColumn::Host => self.hosts += 1,
            FirstColumn::Forwarded => self.forwarded += 1,
            FirstColumn::Address => {
                self.addresses += 1;
                self.first_address_line.get_or_insert(line);
            }
        }
    }

    pub(super) fn has_host(&self) -> bool {
        self.hosts > self.forwarded
    }

    /// Returns a warning unless the whole file bears out `has_host`, which was decided from its first lines.
    pub(super) fn warning(&self, file: &str, has_host: bool) -> Option<String> {
        let line = self.first_address_line?;
        let (is_clear, taken, other) = match has_host {
            true => (self.hosts >= self.addresses + self.forwarded, "virtual host", "client"),
            false => (self.forwarded > self.hosts, "client", "virtual host"),
        };
        (!is_clear).then(|| {
            format!(
                "{file}:{line}: in lines that start with two addresses ({}), the first was read as the {taken}; if it \
                 is the {other}, describe the lines with --pattern",
                count(self.addresses)
            )
        })
    }
}
