//! Hands out loopback ports to tests that run concurrently.
//!
//! The ports lie below the kernel's ephemeral range, so no other test can take a node's port while that node is down.

use std::net::TcpListener;
use std::sync::atomic::{AtomicU16, Ordering};

/// Returns the first of three consecutive free ports that no other test in this process was given.
///
/// # Panics
///
/// Panics if there is no such range.
pub fn three_ports() -> u16 {
    static STEP: AtomicU16 = AtomicU16::new(0);
    let free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let base = (std::process::id() % 1_000) as u16 * 12;
    let mut candidates = (0..2_000).map(|_| 20_000 + (base + 3 * STEP.fetch_add(1, Ordering::Relaxed)) % 12_000);
    candidates.find(|port| (0..3).all(|node| free(port + node))).expect("three free ports in a row")
}
