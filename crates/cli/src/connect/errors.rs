//! Maps the client's errors to exit codes.

use quorate_client::{Error, ErrorKind};

use crate::exit::{Code, Failure};

impl From<ErrorKind> for Code {
    fn from(kind: ErrorKind) -> Self {
        match kind {
            ErrorKind::UnknownPolicy | ErrorKind::NotFound => Code::NotFound,
            ErrorKind::Conflict | ErrorKind::StaleRevision | ErrorKind::NeedsForce => Code::Conflict,
            ErrorKind::Forbidden => Code::NotPermitted,
            ErrorKind::Unavailable | ErrorKind::Deadline => Code::Unreachable,
            ErrorKind::NoLeader => Code::NoLeader,
            ErrorKind::Unfinished => Code::Unfinished,
            _ => Code::Failed,
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let may_be_done = error.may_have_charged() && error.kind() != ErrorKind::Unfinished;
        Failure { may_be_done, ..Failure::new(error.kind().into(), error) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_kinds_map_to_distinct_exit_codes() {
        let kinds = [ErrorKind::Unfinished, ErrorKind::Deadline, ErrorKind::NoLeader, ErrorKind::Unknown];
        assert_eq!(kinds.map(Code::from), [Code::Unfinished, Code::Unreachable, Code::NoLeader, Code::Failed]);
    }
}
