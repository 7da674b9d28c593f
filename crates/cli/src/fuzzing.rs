//! The fuzzer's entries to the readers of `quorate credits`.

pub use crate::books::fuzzing::{export, sums};
pub use crate::recovery::fuzzing::{Found, changes};
