//! Integration tests of the backup file format.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod damage;
