//! The deterministic tokio runtime that every simulated machine uses.

use tokio::runtime::{Builder, RngSeed, Runtime, UnhandledPanic};

/// Returns a single-threaded runtime with virtual time and a seeded random number generator.
pub fn runtime(seed: u64) -> Runtime {
    Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()))
        .unhandled_panic(UnhandledPanic::ShutdownRuntime)
        .build()
        .expect("building a runtime without an I/O driver cannot fail")
}
