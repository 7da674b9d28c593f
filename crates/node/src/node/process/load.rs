//! Measures how close the node is to the CPU time that it can get.

use std::sync::Weak;
use std::sync::atomic::Ordering;

use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::fitness::CpuUse;
use crate::node::Node;
use crate::{caps, platform};

/// Returns the elapsed time, and the CPU time of this thread and of the process, in seconds.
fn times() -> [f64; 3] {
    let times = [ClockId::Monotonic, ClockId::ThreadCPUTime, ClockId::ProcessCPUTime].map(clock_gettime);
    times.map(|time| time.tv_sec as f64 + time.tv_nsec as f64 / 1e9)
}

/// Returns the seconds for which each serving thread has had work, whether it ran or waited for a CPU.
fn busy_times() -> Vec<f64> {
    let metrics = Handle::current().metrics();
    (0..metrics.num_workers()).map(|worker| metrics.worker_total_busy_duration(worker).as_secs_f64()).collect()
}

/// Updates the load of `node` until it is dropped. It must run on the node's runtime, which has `threads` threads.
pub(super) async fn measure(node: Weak<Node>, threads: usize) {
    let cores = std::thread::available_parallelism().map_or(1, usize::from) as f64;
    let mut before = times();
    let mut busy_before = busy_times();
    loop {
        tokio::time::sleep(caps::LOAD_INTERVAL).await;
        let now = times();
        let [elapsed, thread, process] = std::array::from_fn(|at| now[at] - before[at]);
        before = now;
        let busy = busy_times();
        let busiest = busy.iter().zip(&busy_before).map(|(now, before)| now - before).fold(0.0, f64::max);
        busy_before = busy;
        // With several threads, this task moves between them.
        let serving = if threads == 1 { thread } else { process / threads as f64 };
        let quota = platform::cpu_quota();
        let percent = |seconds: f64| (100.0 * seconds / elapsed).min(100.0) as u32;
        let mut load = percent(serving.max(process / quota.unwrap_or(cores)));
        // A thread that is never idle is saturated, however little CPU time it gets.
        if percent(busiest) >= caps::NEVER_IDLE_PERCENT {
            load = 100;
        }
        let Some(node) = node.upgrade() else { return };
        node.load_percent.store(load, Ordering::Relaxed);
        if let Some(member) = node.member() {
            let cpu = CpuUse {
                used_percent: percent(process),
                quota_percent: quota.map(|cores| (100.0 * cores) as u32),
                is_saturated: load >= caps::SATURATED_PERCENT,
            };
            member.fitness().record_cpu(cpu, Instant::now());
        }
    }
}
