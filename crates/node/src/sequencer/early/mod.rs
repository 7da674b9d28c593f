//! Answers that the leader can give early, without waiting for the log.

pub(super) mod denials;
