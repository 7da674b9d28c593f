//! Runs the theme `slow`, in which so many nodes have one fault that no choice of leaders helps.
//!
//! Checker `names the cause`: once most checks have failed for 30 s, a node's status names the injected cause, and none
//! names another. No status has such advice before the fault. It ends within 15 s after it on leaders, and 35 s elsewhere.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::mpsc;
use std::time::Duration;

use quorate_node::internals::services::Cluster;
use quorate_proto::v1::NodeStatus;

use super::World;
use crate::check::stays_up;
use crate::environment::net::Impairment;
use crate::schedule::action::Action;
use crate::schedule::scenarios::both_directions;

/// The least duration of the fault, in microseconds. Health does not report a short one.
const SHORTEST_FAULT_US: i64 = 8_000_000;
/// The time after the fault in which the advice must end, in microseconds.
const RECOVERY_US: i64 = 35_000_000;
/// The same for the advice of a leader, which sees timely checks.
const LEADER_RECOVERY_US: i64 = 15_000_000;
/// The time in which a node that is often paused gives its status, in microseconds.
const STATUS_US: i64 = 500_000;
const PREFIX: &str = "deadlines_missed_";

fn leads_shard(status: &NodeStatus) -> bool {
    status.replicas.iter().any(|replica| replica.shard != 0 && replica.leader == status.id)
}

impl World {
    /// Injects the seed's fault as strike 1.
    pub(super) fn run_slow(&mut self) {
        self.run_for(2_000_000);
        self.expect_causes(&[], "before the fault");
        if !self.begin_strike(1) {
            return;
        }
        let duration = self.plan.fault_duration.max(SHORTEST_FAULT_US);
        let window = self.now..self.now + duration;
        let cause = self.slow_down(duration + STATUS_US);
        self.run_for(duration);
        if self.most_failed(&window) {
            self.expect_causes(&[cause], "after most checks have failed");
        } else {
            self.violation("names the cause", "most checks were decided, so the fault tests nothing");
        }
        let recovered_at = self.now + RECOVERY_US;
        let timely_at = self.now + LEADER_RECOVERY_US;
        while !self.causes(leads_shard).is_empty() {
            if self.now >= timely_at {
                return self.violation("names the cause", "a leader keeps its advice although its checks are timely");
            }
        }
        while !self.causes(|_| true).is_empty() && self.now < recovered_at {}
        self.expect_causes(&[], "after the fault");
    }

    /// Schedules a fault of all nodes, or of a majority, and returns the cause that health must name.
    fn slow_down(&mut self, duration: i64) -> &'static str {
        let (all, seed) = (self.node_machines(), self.options.seed);
        // The spared node is in every shard's minority.
        let sick = &all[usize::from(seed / 3 % 2 == 1)..];
        let mut actions = Vec::new();
        let cause = match seed % 3 {
            0 => {
                actions.extend(sick.iter().map(|it| (0, Action::DelayDisk(*it, Duration::from_millis(60)))));
                actions.extend(sick.iter().map(|it| (duration, Action::HealDisk(*it))));
                "disk"
            }
            1 => {
                let pauses = |it| (0..duration).step_by(300_000).map(move |at| (at, Action::Pause(it, 270_000)));
                actions.extend(sick.iter().copied().flat_map(pauses));
                "cpu"
            }
            _ => {
                let links = Vec::from_iter(all.iter().flat_map(|one| both_directions(*one, 0..*one)));
                actions.push((0, Action::Impair(links.clone(), Some(Impairment::Delay(40_000)))));
                actions.push((duration, Action::Impair(links, None)));
                "network"
            }
        };
        self.shared.trace.line(format_args!("the machines {sick:?} become slow: {cause}"));
        actions.into_iter().for_each(|(after, action)| self.schedule(after, action));
        cause
    }

    fn most_failed(&self, window: &Range<i64>) -> bool {
        let ops = self.history.ops();
        let ended = Vec::from_iter(ops.iter().filter(|op| window.contains(&op.started_at) && op.ended_at.is_some()));
        ended.iter().filter(|op| stays_up::is_decided(op)).count() * 2 < ended.len()
    }

    /// Returns the causes of missed deadlines that the `selected` nodes name. A node reads its clock only in its runtime.
    fn causes(&mut self, selected: fn(&NodeStatus) -> bool) -> BTreeSet<String> {
        let (report, reports) = mpsc::channel();
        for machine in self.node_machines() {
            let (Some(node), report) = (self.shared.nodes.get(machine), report.clone()) else { continue };
            self.machines[machine].spawn(async move { drop(report.send(Cluster::status(&*node))) });
        }
        self.run_for(STATUS_US);
        let advice = reports.try_iter().filter(selected).flat_map(|status| status.advice_details);
        advice.filter_map(|advice| advice.code.strip_prefix(PREFIX).map(str::to_owned)).collect()
    }

    fn expect_causes(&mut self, expected: &[&str], when: &str) {
        let causes = self.causes(|_| true);
        if !causes.iter().eq(expected) {
            self.violation("names the cause", &format!("{when}, health names {causes:?} instead of {expected:?}"));
        }
    }
}
