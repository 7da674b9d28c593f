//! The metrics of the node's process: its CPU time, its memory, its longest step and its dropped log lines.

use std::time::Duration;

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::{Registry, Unit};
use rustix::time::{ClockId, clock_gettime};

use super::render::gauge;
use crate::platform;

/// The resources that this process has used.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ProcessReading {
    /// User and system CPU time.
    pub(super) cpu: Duration,
    /// `None` if the system does not report it.
    pub(super) resident_bytes: Option<u64>,
    /// The memory that the process may use.
    pub(super) limit_bytes: u64,
}

impl ProcessReading {
    /// Measures this process, which may use `limit_bytes` of memory.
    pub(crate) fn now(limit_bytes: u64) -> ProcessReading {
        let cpu = clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default();
        ProcessReading { cpu, resident_bytes: platform::resident_bytes(), limit_bytes }
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        let cpu = ConstCounter::new(self.cpu.as_secs_f64());
        registry.register_with_unit("process_cpu", "User and system CPU time of the process", Unit::Seconds, cpu);
        if let Some(resident) = self.resident_bytes.map(gauge) {
            let help = "Resident memory of the process";
            registry.register_with_unit("process_resident_memory", help, Unit::Bytes, resident);
        }
        let help = "Memory of the machine, or the limit of the process's cgroup if that was lower at its start";
        registry.register_with_unit("memory_limit", help, Unit::Bytes, gauge(self.limit_bytes));
        let help = "Longest CPU time of the last one to two minutes in which the serving thread could take no new work";
        let longest = ConstGauge::new(super::longest_step::recent().as_secs_f64());
        registry.register_with_unit("longest_step", help, Unit::Seconds, longest);
        let dropped = ConstCounter::new(quorate_http::stderr::dropped_lines());
        registry.register("stderr_dropped_lines", "Log lines that standard error did not take", dropped);
    }
}
