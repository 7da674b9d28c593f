//! Classifies disk errors, and maps each to a remedy for the operator.

use std::io;

/// The remedy for disk errors that have no more specific one.
const REPLACE_DISK: &str = "replace the disk";

/// Returns what an operator should do about a disk error, as an imperative phrase without a final period.
pub(crate) fn remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        _ if is_out_of_space(error) => "free up disk space",
        io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied => {
            "let the node write to its data directory"
        }
        _ => match rustix::io::Errno::from_io_error(error) {
            Some(rustix::io::Errno::MFILE | rustix::io::Errno::NFILE) => {
                "raise the limit on open files (`ulimit -n`, or LimitNOFILE= of the systemd unit)"
            }
            _ => REPLACE_DISK,
        },
    }
}

/// Returns true if the error means that the data is lost, so that only replacing the disk helps.
pub(crate) fn is_data_loss(error: &io::Error) -> bool {
    remedy(error) == REPLACE_DISK
}

/// Returns true if the error means that the disk is full or a quota is exceeded.
pub(crate) fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Maps a `NotFound` error to the default value, and passes any other result through.
pub(crate) fn ignore_not_found<T: Default>(done: io::Result<T>) -> io::Result<T> {
    match done {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        done => done,
    }
}
