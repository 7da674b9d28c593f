//! Drops root privileges to the owner of a data directory.
//!
//! A service runs the node as a dedicated user, but operators restore its directory or start it manually as root. Files
//! that root created there would be inaccessible to the service, and a symlink planted by that user could make root
//! write elsewhere. So root switches to the owning user before it opens anything.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::platform;

use crate::commands::report::{Failure, print_notice};

/// If the process runs as root, switches to the non-root user who owns `directory`. Returns the path to use for the
/// directory afterward.
///
/// A directory that does not exist yet belongs to the owner of its nearest existing ancestor. A directory behind a
/// symlink belongs to the symlink's owner, unless that is root.
///
/// The switch affects only the calling thread and the threads that it spawns later, so call this before starting any
/// thread.
pub(crate) fn enter(directory: &Path) -> Result<PathBuf, Failure> {
    if !rustix::process::geteuid().is_root() {
        return Ok(directory.to_owned());
    }
    become_owner(directory).map_err(|error| {
        let directory = directory.display();
        Failure::failed(format!(
            "cannot switch to the user who owns {directory}: {error}; run this command as that user"
        ))
    })
}

fn become_owner(directory: &Path) -> io::Result<PathBuf> {
    let absolute = std::path::absolute(directory)?;
    let existing = absolute.ancestors().find(|path| path.exists()).unwrap_or(&absolute);
    let Some((owned, found)) = non_root_owner(existing)? else { return Ok(directory.to_owned()) };
    // systemd puts service state under a path that only root can traverse. Enter the directory first, and use a
    // relative path afterward.
    std::env::set_current_dir(existing)?;
    platform::switch_user(found.uid(), found.gid())?;
    print_notice(format!("working in {} as user {}, who owns {}", existing.display(), found.uid(), owned.display()));
    Ok(Path::new(".").join(absolute.strip_prefix(existing).map_err(io::Error::other)?))
}

/// Resolves `existing` one component at a time, and returns the first symlink that root does not own, or else the
/// directory itself if root does not own it.
fn non_root_owner(existing: &Path) -> io::Result<Option<(PathBuf, Metadata)>> {
    // In a user namespace, the host's root appears under a different user ID.
    let root = fs::metadata("/")?.uid();
    let steps = |path: &Path| path.components().rev().map(|step| step.as_os_str().to_owned()).collect::<Vec<_>>();
    let (mut at, mut remaining) = (PathBuf::from("/"), steps(existing));
    loop {
        let found = fs::symlink_metadata(&at)?;
        let decides_owner = found.is_symlink() || remaining.is_empty();
        if decides_owner && ![0, root].contains(&found.uid()) {
            return Ok(Some((at, found)));
        }
        if found.is_symlink() {
            remaining.extend(steps(&fs::read_link(&at)?));
            at.pop();
        }
        let Some(step) = remaining.pop() else { return Ok(None) };
        at.push(step);
    }
}
