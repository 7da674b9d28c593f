//! Handles Ctrl-C, so that an interrupted batch still prints its summary.

use std::sync::atomic::{AtomicBool, Ordering};

use anstream::eprintln;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

/// The exit code after Ctrl-C, by the shell convention of 128 + SIGINT.
pub(crate) const EXIT_INTERRUPTED: u8 = 130;

/// Whether the user has pressed Ctrl-C.
static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

pub(crate) fn is_interrupted() -> bool {
    IS_INTERRUPTED.load(Ordering::Relaxed)
}

/// Installs the Ctrl-C handler, which is active while the returned runtime is alive. The first Ctrl-C sets a flag; the
/// second exits at once.
pub(crate) fn handle_interrupts() -> std::io::Result<Runtime> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let mut interrupts = runtime.block_on(async { signal(SignalKind::interrupt()) })?;
    runtime.spawn(async move {
        while interrupts.recv().await.is_some() {
            if IS_INTERRUPTED.swap(true, Ordering::Relaxed) {
                std::process::exit(i32::from(EXIT_INTERRUPTED));
            }
            eprintln!("finishing the running seeds; press Ctrl-C again to stop at once");
        }
    });
    Ok(runtime)
}
