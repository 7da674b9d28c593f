//! Fits the connection limit to the limit on open files.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::caps;

/// Returns the connection limit of the HTTP and gRPC listeners: `asked`, or less if the process cannot open that many
/// files. First raises the limit on open files as far as is needed and allowed.
pub fn connection_limit(asked: u32) -> usize {
    let (needed, limit) = (2 * u64::from(asked) + caps::RESERVED_FILES, getrlimit(Resource::Nofile));
    if limit.current.is_some_and(|current| current < needed) {
        let current = Some(limit.maximum.map_or(needed, |maximum| maximum.min(needed)));
        // If the limit cannot be raised, the current one has to suffice.
        let _ = setrlimit(Resource::Nofile, Rlimit { current, ..limit });
    }
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    (files.saturating_sub(caps::RESERVED_FILES) / 2).max(files / 4).min(asked.into()) as usize
}
