//! The addresses of the members that a node outside any cluster has heard of.
//!
//! They are kept in the file `contacts`, one per line, so that a restart does not make the node forget a cluster. The
//! file is deleted once the node is a member.

use std::collections::BTreeSet;
use std::io;

use crate::caps;
use crate::disk::{Disk, ignore_not_found, replace_file};
use crate::settings::is_advertisable;

const NAME: &str = "contacts";
const TEMP_NAME: &str = "contacts.new";

/// At most [`caps::CONTACTS`] valid addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Contacts(BTreeSet<String>);

impl Contacts {
    pub(super) fn iter(&self) -> impl Iterator<Item = &String> {
        self.0.iter()
    }

    /// Adds the valid ones of `addresses`, as far as the limit allows.
    pub(super) fn extend<'a>(&mut self, addresses: impl IntoIterator<Item = &'a String>) {
        for address in addresses.into_iter().filter(|address| is_advertisable(address)) {
            if self.0.len() < caps::CONTACTS {
                self.0.insert(address.clone());
            }
        }
    }

    /// Reads the file. A missing file has no addresses.
    pub(super) async fn load(disk: &Disk) -> io::Result<Contacts> {
        let bytes = disk.run(|files| {
            let read = files.open(NAME).and_then(|file| match file.len()? {
                length if length > caps::CONTACTS_FILE_BYTES => Err(damaged()),
                length => file.read_exact_at(0, length as usize),
            });
            ignore_not_found(read)
        });
        let text = String::from_utf8(bytes.await?).map_err(|_| damaged())?;
        let addresses: BTreeSet<String> = text.split_whitespace().map(str::to_owned).collect();
        if addresses.iter().all(|address| is_advertisable(address)) { Ok(Contacts(addresses)) } else { Err(damaged()) }
    }

    /// Atomically replaces the file.
    pub(super) async fn save(&self, disk: &Disk) -> io::Result<()> {
        let text: String = self.iter().flat_map(|address| [address, "\n"]).collect();
        disk.run(move |files| replace_file(files, NAME, TEMP_NAME, text.as_bytes())).await
    }

    /// Deletes the file.
    pub(super) async fn remove(disk: &Disk) -> io::Result<()> {
        disk.run(|files| ignore_not_found(files.remove(NAME))).await
    }
}

fn damaged() -> io::Error {
    let problem = format!(
        "the file {NAME:?}, which lists the members of a cluster that this node has heard of, is damaged; delete it \
         while one of those members is running"
    );
    io::Error::new(io::ErrorKind::InvalidData, problem)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;

    #[tokio::test]
    async fn largest_list_is_read_back_and_damage_is_reported() {
        let disk = MemoryDisk::new(1).mount().unwrap();
        let mut contacts = Contacts::load(&disk).await.unwrap();
        contacts.extend(&["not an address".to_owned()]);
        assert_eq!(contacts, Contacts::default());
        let host = format!("{0}.{0}.{0}.{1}", "a".repeat(63), "a".repeat(61));
        contacts.extend(&(0..2 * caps::CONTACTS).map(|port| format!("{host}:{}", 10_000 + port)).collect::<Vec<_>>());
        assert_eq!(contacts.iter().count(), caps::CONTACTS);
        contacts.save(&disk).await.unwrap();
        assert_eq!(Contacts::load(&disk).await.unwrap(), contacts);
        disk.run(|files| files.open(NAME)?.write_at(0, &[0; 8])).await.unwrap();
        assert!(Contacts::load(&disk).await.unwrap_err().to_string().contains("is damaged"));
    }
}
