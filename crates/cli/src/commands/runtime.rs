//! The async runtime for commands that contact a cluster.

use std::future::Future;
use std::pin::{Pin, pin};

use crate::exit::{Failure, Outcome};

/// Runs an async command to completion on a new single-threaded runtime.
pub(super) fn block_on(command: impl Future<Output = Outcome>) -> Outcome {
    run(pin!(command))
}

/// It is not generic, so that the scheduler is compiled once for all commands.
fn run(command: Pin<&mut dyn Future<Output = Outcome>>) -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| Failure::failed(format!("cannot start the async runtime: {error}")))?.block_on(command)
}
