//! Derives the connection limit from the process's limit on open files, leaving enough descriptors for the log.

use crate::platform::raise_open_file_limit;
use crate::settings::Settings;
use crate::{caps, memory};

/// Returns the maximum number of client connections: the `connections` setting, or fewer if the process cannot open
/// that many files. First raises the process's limit on open files as far as it is allowed to.
///
/// # Errors
/// Fails if the limit on open files is too low even for `caps::CONNECTIONS_MIN` connections. The message says how to
/// raise it.
pub fn connection_limit(settings: &Settings) -> Result<usize, String> {
    let (files, log_files, asked) =
        (raise_open_file_limit(), log_file_count(settings, memory::available_bytes()), settings.connections);
    let limit = limit_for_files(files, log_files, asked).ok_or_else(|| {
        format!(
            "the limit on open files is {files}, but a node needs at least {}; raise the limit (`ulimit -n`, or \
            LimitNOFILE= in the systemd unit)",
            caps::RESERVED_FILES + caps::CONNECTIONS_MIN
        )
    })?;
    if files < caps::RESERVED_FILES + limit + log_files {
        tracing::warn!(
            log = log_files,
            room = limit,
            files,
            "the limit on open files is too low for the connections plus the log of full shards, so the node may \
             exit as the shards fill up; raise the limit (`ulimit -n`, or LimitNOFILE= in the systemd unit), or \
             `log.segment_bytes`"
        );
    }
    if limit < asked {
        tracing::warn!(
            asked,
            room = limit,
            files,
            "accepting fewer connections than configured: the limit on open files is too low"
        );
    }
    Ok(limit)
}

/// Returns the connection limit for a process that may open `files` files, of which the log may need `log_files`.
/// Returns `None` if `files` is too low.
fn limit_for_files(files: usize, log_files: usize, asked: usize) -> Option<usize> {
    let free = files.checked_sub(caps::RESERVED_FILES).filter(|free| *free >= caps::CONNECTIONS_MIN)?;
    // Connections always get at least a quarter, because the log needs all of `log_files` only if every shard is full,
    // which may never happen.
    Some(free.saturating_sub(log_files).max(free / 4).max(caps::CONNECTIONS_MIN).min(asked))
}

/// Estimates the log's open files (one per segment) when all shards are full, on a machine with `machine_bytes` of
/// memory.
fn log_file_count(settings: &Settings, machine_bytes: u64) -> usize {
    let (shards, min_log_bytes) = (caps::SHARDS_ASSUMED, settings.snapshot.log_bytes);
    let state_bytes = settings.memory.state_bytes.unwrap_or_else(|| memory::default_state_bytes(machine_bytes));
    let full_state_bytes = memory::bounds(state_bytes, shards as usize).keys * caps::MEMORY_BYTES_PER_KEY;
    // A snapshot is due once a shard's log has grown by `min_log_bytes` or by the size of its state, whichever is
    // larger, plus a jitter of up to half of `min_log_bytes`. The log can grow as much again while the snapshot is
    // written.
    (u64::from(shards) * (2 * min_log_bytes.max(full_state_bytes) + min_log_bytes) / settings.log.segment_bytes)
        as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_limit_leaves_file_descriptors_for_the_log() {
        let mut settings = Settings::in_dir("d");
        let files = |settings: &Settings| log_file_count(settings, 8 << 30);
        assert_eq!(limit_for_files(65_536, files(&settings), 4_096), Some(4_096));
        settings.log.segment_bytes = 1 << 20;
        // Each of the 12 full shards has 3.6 million keys and a 164 MiB snapshot. The log grows by that much before a
        // snapshot, and again while it is written.
        assert!(files(&settings) >= 2 * 12 * 164);
        // With little state, the minimum of 64 MiB between snapshots applies instead.
        settings.memory.state_bytes = Some(1 << 20);
        let log = files(&settings);
        assert!((2 * 12 * 64..=3 * 12 * 64).contains(&log), "{log}");
        assert_eq!(limit_for_files(4_096, log, 4_096), Some(4_096 - caps::RESERVED_FILES - log));
        let min_files = caps::RESERVED_FILES + caps::CONNECTIONS_MIN;
        assert_eq!(
            [min_files - 1, min_files].map(|files| limit_for_files(files, log, 4_096)),
            [None, Some(caps::CONNECTIONS_MIN)]
        );
    }
}
