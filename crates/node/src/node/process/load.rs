//! Measures how close the node is to the CPU time that it can get.

use std::sync::Weak;
use std::sync::atomic::Ordering;

use rustix::time::{ClockId, clock_gettime};

use crate::node::Node;
use crate::{caps, platform};

/// Returns the elapsed time, and the CPU time of this thread and of the process, in seconds.
fn times() -> [f64; 3] {
    let times = [ClockId::Monotonic, ClockId::ThreadCPUTime, ClockId::ProcessCPUTime].map(clock_gettime);
    times.map(|time| time.tv_sec as f64 + time.tv_nsec as f64 / 1e9)
}

/// Updates the load of `node` until it is dropped. It must run on the node's runtime, which has `threads` threads.
pub(super) async fn measure(node: Weak<Node>, threads: usize) {
    let cores = std::thread::available_parallelism().map_or(1, usize::from) as f64;
    let mut before = times();
    loop {
        tokio::time::sleep(caps::LOAD_INTERVAL).await;
        let now = times();
        let [elapsed, thread, process] = std::array::from_fn(|at| now[at] - before[at]);
        before = now;
        // With several threads, this task moves between them.
        let serving = if threads == 1 { thread } else { process / threads as f64 };
        let load = serving.max(process / platform::cpu_quota().unwrap_or(cores)) / elapsed;
        let Some(node) = node.upgrade() else { return };
        node.load_percent.store((100.0 * load).min(100.0) as u32, Ordering::Relaxed);
    }
}
