//! Bounds how many tests run clusters at once, however many threads the test runner has.
//!
//! A permit belongs to a test's thread, so a test that starts several clusters cannot wait for itself.

use std::num::NonZero;
use std::sync::{Condvar, Mutex};
use std::thread;

/// All clusters share one disk, so more cores than this do not help.
const MAX_TESTS: usize = 12;

static RUNNING: Mutex<usize> = Mutex::new(0);
static RELEASED: Condvar = Condvar::new();

thread_local! {
    static PERMIT: Permit = Permit::acquire();
}

struct Permit;

impl Permit {
    fn acquire() -> Permit {
        // A cluster often waits for elections and timers, which leaves time for one more.
        let limit = MAX_TESTS.min(thread::available_parallelism().map_or(1, NonZero::get) + 1);
        let running = RUNNING.lock().expect("no holder panics");
        *RELEASED.wait_while(running, |running| *running >= limit).expect("no holder panics") += 1;
        Permit
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        *RUNNING.lock().expect("no holder panics") -= 1;
        RELEASED.notify_one();
    }
}

/// Waits until the current test may run clusters, which it then may until it ends.
pub(super) fn acquire() {
    // The test runner names a thread after its test. Other threads work for a test or a program that is already running.
    if thread::current().name().is_some_and(|name| name.contains("::")) {
        PERMIT.with(|_| ());
    }
}
