//! Load generation and measurement for `quorate bench`.
//!
//! By default each caller sends a check, waits for the response and sends the next. With a fixed rate, callers follow a
//! schedule, and latency is measured from the time a check was due. This avoids coordinated omission: a stalled cluster
//! is also blamed for the checks that it delayed. This module reads tokio's clock, since measuring time is its job; its
//! randomness is seeded.

pub(crate) mod cpu;
pub(crate) mod keys;
pub(crate) mod load;
mod stop;
pub(crate) mod tally;
pub(crate) mod url;
