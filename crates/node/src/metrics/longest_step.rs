//! Measures the longest step of the serving thread: the most CPU time that it has used without running a timer that was due.
//!
//! Every check on the node waits for such a step. CPU time leaves out the pauses that other processes cause. A busy node
//! samples so often that it overstates a step by at most that interval. An idle one may miss a step, which delays nobody.

use std::sync::Mutex;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::{Instant, sleep_until};

use crate::caps;
use crate::mutex::locked;

/// The longest steps of the running window and of the one before.
static LONGEST: Mutex<[Duration; 2]> = Mutex::new([Duration::ZERO; 2]);

/// Returns the longest step of the last one to two [windows](caps::LONGEST_STEP_WINDOW).
pub(super) fn recent() -> Duration {
    let [running, before] = *locked(&LONGEST);
    running.max(before)
}

/// Measures the steps of the current runtime, which has `threads` threads. Never returns.
///
/// `until_tick` lengthens a delay so that it ends with the timers of Raft, and an idle node does not wake for it.
pub(crate) async fn measure_steps(threads: usize, until_tick: fn(Duration) -> Duration) {
    // With several threads, this task moves between them.
    let clock = if threads == 1 { ClockId::ThreadCPUTime } else { ClockId::ProcessCPUTime };
    let cpu = || Duration::try_from(clock_gettime(clock)).unwrap_or_default();
    let mut window_start = Instant::now();
    let mut is_busy = false;
    loop {
        let (start, cpu_at_start) = (Instant::now(), cpu());
        let mut cpu_before = cpu_at_start;
        while start.elapsed() < caps::STEP_LOAD_INTERVAL {
            let delay = if is_busy { caps::STEP_SAMPLE_INTERVAL } else { until_tick(caps::STEP_SAMPLE_INTERVAL) };
            let due = Instant::now() + delay;
            sleep_until(due).await;
            let used = cpu();
            let step = (used - cpu_before).min(due.elapsed() + caps::STEP_SAMPLE_INTERVAL);
            cpu_before = used;
            let [running, _] = &mut *locked(&LONGEST);
            *running = step.max(*running);
        }
        is_busy = (cpu_before - cpu_at_start) * 100 >= start.elapsed() * caps::STEP_BUSY_PERCENT;
        if window_start.elapsed() >= caps::LONGEST_STEP_WINDOW {
            window_start = Instant::now();
            let mut longest = locked(&LONGEST);
            *longest = [Duration::ZERO, longest[0]];
        }
    }
}
