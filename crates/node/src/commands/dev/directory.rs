//! The directory of a development cluster, with its lock and its recorded layout.
//!
//! The running supervisor locks `dev.lock`, which holds its process ID. `dev.toml` is written once the cluster works.
//! From then on the ports are fixed, because the nodes know each other by address. If all node directories have been
//! deleted, `dev.toml` is removed and a new cluster is created.

use std::fs::{self, File, TryLockError};
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};

use crate::disk::real::{acquire_lock, lock_holder};

use crate::commands::dev::error::{DevError, DirectoryError};

/// The number of nodes and their ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Layout {
    /// The first node's port.
    pub(super) port: u16,
    /// The number of nodes.
    pub(super) nodes: u8,
}

/// A development cluster's directory, locked by this process.
#[derive(Debug)]
pub(super) struct Directory {
    root: PathBuf,
    layout: Layout,
    recorded: bool,
    lock: File,
}

impl Drop for Directory {
    fn drop(&mut self) {
        // Closing the file is not enough: a child process shares the lock between its fork and its exec.
        let _ = self.lock.unlock();
    }
}

impl Layout {
    /// Returns a node's port. Nodes are numbered from 1.
    pub(super) fn port(&self, number: u8) -> u16 {
        self.port + u16::from(number) - 1
    }

    /// Returns the `host:port` of every node.
    pub(super) fn addresses(&self) -> Vec<String> {
        (1..=self.nodes).map(|number| format!("127.0.0.1:{}", self.port(number))).collect()
    }

    /// Checks that every node's port can be bound.
    pub(super) fn ports_are_free(&self) -> Result<(), DevError> {
        for number in 1..=self.nodes {
            let port = self.port(number);
            TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map_err(|source| match source.kind() {
                std::io::ErrorKind::AddrInUse => DevError::PortInUse(port),
                _ => DevError::Listen { port, source },
            })?;
        }
        Ok(())
    }

    fn to_toml(self) -> String {
        format!(
            "# Written by `quorated dev`: the layout of the cluster in this directory.\nport = {}\nnodes = {}\n",
            self.port, self.nodes
        )
    }

    fn from_toml(text: &str) -> Option<Layout> {
        let table: toml::Table = text.parse().ok()?;
        let number = |name| table.get(name)?.as_integer();
        Some(Layout { port: u16::try_from(number("port")?).ok()?, nodes: u8::try_from(number("nodes")?).ok()? })
    }

    /// Returns the recorded layout if there is one, otherwise the layout from the flags. Fails if a flag contradicts
    /// the recorded layout.
    fn choose(recorded: Option<Layout>, port: Option<u16>, nodes: Option<u8>) -> Result<Layout, DirectoryError> {
        let Some(recorded) = recorded else {
            return Ok(Layout { port: port.unwrap_or(7600), nodes: nodes.unwrap_or(3) });
        };
        if port.is_some_and(|port| port != recorded.port) || nodes.is_some_and(|nodes| nodes != recorded.nodes) {
            return Err(DirectoryError::LayoutMismatch { nodes: recorded.nodes, port: recorded.port });
        }
        Ok(recorded)
    }
}

impl Directory {
    /// Opens and locks the directory, creating it if necessary. `port` and `nodes` are the command-line flags.
    pub(super) fn open(root: &Path, port: Option<u16>, nodes: Option<u8>) -> Result<Directory, DevError> {
        let at = |source| DevError::Directory { path: root.to_owned(), source };
        let io = |error| at(DirectoryError::Io(error));
        fs::create_dir_all(root).map_err(io)?;
        let root = root.canonicalize().map_err(io)?;
        let foreign = !root.join("dev.lock").exists() && fs::read_dir(&root).map_err(io)?.next().is_some();
        if foreign {
            return Err(at(DirectoryError::Unrelated));
        }
        let lock = lock(&root.join("dev.lock")).map_err(at)?;
        let record = root.join("dev.toml");
        let mut recorded = match fs::read_to_string(&record) {
            Ok(text) => Some(Layout::from_toml(&text).ok_or_else(|| at(DirectoryError::InvalidLayout))?),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            Err(error) => return Err(io(error)),
        };
        // Remove the record before any node directory is recreated, so that the next start also creates the cluster if
        // this one is interrupted.
        if recorded.is_some_and(|made| (1..=made.nodes).all(|number| !node(&root, number).exists())) {
            fs::remove_file(&record).and_then(|()| sync(&root)).map_err(io)?;
            recorded = None;
        }
        let layout = Layout::choose(recorded, port, nodes).map_err(at)?;
        Ok(Directory { root, layout, recorded: recorded.is_some(), lock })
    }

    /// Returns the cluster's layout.
    pub(super) fn layout(&self) -> Layout {
        self.layout
    }

    /// Returns the directory's canonical path.
    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// Returns a node's data directory.
    pub(super) fn of_node(&self, number: u8) -> PathBuf {
        node(&self.root, number)
    }

    /// Returns whether the directory holds a cluster that was initialized earlier.
    pub(super) fn is_resumed(&self) -> bool {
        self.recorded
    }

    /// Durably writes the layout to `dev.toml`. Call this once the cluster works.
    pub(super) fn record(&self) -> Result<(), DevError> {
        if self.recorded {
            return Ok(());
        }
        let (temp_path, path) = (self.root.join("dev.toml.new"), self.root.join("dev.toml"));
        let written = fs::write(&temp_path, self.layout.to_toml())
            .and_then(|()| sync(&temp_path))
            .and_then(|()| fs::rename(&temp_path, &path))
            .and_then(|()| sync(&self.root));
        written.map_err(|source| DevError::WriteLayout { path, source })
    }
}

/// Returns the data directory of node `number`.
fn node(root: &Path, number: u8) -> PathBuf {
    root.join(format!("n{number}"))
}

/// Syncs a file or a directory.
fn sync(path: &Path) -> std::io::Result<()> {
    File::open(path)?.sync_all()
}

/// Locks the file. If it is already locked, the error names the holder.
fn lock(path: &Path) -> Result<File, DirectoryError> {
    acquire_lock(path).map_err(|error| match error {
        TryLockError::Error(error) => DirectoryError::Lock(error),
        TryLockError::WouldBlock => {
            let holder = lock_holder(path).map_or("another process".into(), |pid| format!("process {pid}"));
            DirectoryError::InUse { holder }
        }
    })
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn reopened_directory_keeps_its_layout() {
        let dir = tempfile::tempdir().unwrap();
        let made = Layout { port: 9000, nodes: 5 };
        let first = Directory::open(dir.path(), Some(9000), Some(5)).unwrap();
        assert_eq!(first.layout(), made);
        fs::create_dir(first.of_node(5)).unwrap();
        first.record().unwrap();
        drop(first);
        let restart = Directory::open(dir.path(), None, None).unwrap();
        assert_eq!((restart.layout(), restart.is_resumed()), (made, true));
        drop(restart);
        let problem = Directory::open(dir.path(), Some(7600), None).unwrap_err().to_string();
        assert!(problem.ends_with(
            "holds a cluster of 5 nodes starting at port 9000; omit --port and --nodes, or use \
                another --data-dir"
        ));
    }

    #[test]
    fn directory_without_node_data_is_new_until_recorded() {
        let dir = tempfile::tempdir().unwrap();
        Directory::open(dir.path(), Some(9000), Some(1)).unwrap().record().unwrap();
        for _ in 0..2 {
            let recovery = Directory::open(dir.path(), Some(9001), None).unwrap();
            assert!(!recovery.is_resumed());
            // Simulate a start that is interrupted after creating a node's directory.
            fs::create_dir_all(recovery.of_node(1)).unwrap();
        }
        Directory::open(dir.path(), Some(9001), None).unwrap().record().unwrap();
        assert!(Directory::open(dir.path(), None, None).unwrap().is_resumed());
    }

    #[test]
    fn locked_directory_error_names_the_holder() {
        let dir = tempfile::tempdir().unwrap();
        let _held = Directory::open(dir.path(), None, None).unwrap();
        let problem = Directory::open(dir.path(), None, None).unwrap_err().to_string();
        assert!(problem.contains(&format!("is in use by process {}", std::process::id())), "{problem}");
    }

    #[test]
    fn existing_lock_file_is_made_private() {
        let dir = tempfile::tempdir().unwrap();
        let lock = File::create(dir.path().join("dev.lock")).unwrap();
        lock.set_permissions(Permissions::from_mode(0o644)).unwrap();
        let _held = Directory::open(dir.path(), None, None).unwrap();
        assert_eq!(lock.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn unrelated_directory_is_not_modified() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("thesis.tex"), "x").unwrap();
        assert!(
            Directory::open(dir.path(), None, None)
                .unwrap_err()
                .to_string()
                .contains("was not created by `quorated dev`")
        );
        assert!(!dir.path().join("dev.lock").exists());
    }

    #[test]
    fn port_conflict_error_names_the_port() {
        let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = taken.local_addr().unwrap().port();
        let problem = Layout { port, nodes: 1 }.ports_are_free().unwrap_err().to_string();
        assert_eq!(
            problem,
            format!("port {port} is taken by another process; stop that process, or choose other ports with --port")
        );
    }
}
