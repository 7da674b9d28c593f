//! The basics that every other module uses: the trace, the fault counters, machine IDs and the runtime.

pub mod coverage;
pub mod layout;
pub mod runtime;
pub mod trace;
