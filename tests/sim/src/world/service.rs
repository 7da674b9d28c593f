//! Starts the [service](crate::workload::service), and injects the outage that outlasts its refunds.

use rand::RngExt as _;

use super::splits::DIRECTED_STRIKE_BASE;
use super::{CLIENT_COUNT, World};
use crate::common::coverage::Fault;
use crate::schedule::action::Action;
use crate::workload::application::Application;

/// The time for which the service runs on a healthy cluster before the long outage, in microseconds.
const HEALTHY_US: i64 = 6_000_000;
/// The duration of the long outage, in microseconds. The client retries a give-up for 30 s.
const LONG_OUTAGE_US: i64 = 32_000_000;

impl World {
    /// Starts the instances and a group of customers for each workload client.
    pub(super) fn start_service(&mut self) {
        let apps = [6, 7, 8].map(|offset| self.client(CLIENT_COUNT + offset));
        let groups = self.client_count();
        let (seed, shared) = (self.random.random(), self.shared.clone());
        self.client_tasks.push(self.clients.spawn(async move {
            let ledger = Application::run_service(apps, groups, seed, shared.trace).await;
            shared.observer.observations().ledger = ledger;
        }));
    }

    /// Kills all nodes for longer than a client retries a give-up.
    pub(super) fn outlast_refunds(&mut self) {
        if !self.begin_strike(DIRECTED_STRIKE_BASE) {
            return;
        }
        self.run_for(HEALTHY_US);
        self.shared.coverage.count(Fault::AllKilled);
        self.shared.observer.observations().long_outage_at = Some(self.now);
        let nodes = self.node_machines();
        for &machine_id in &nodes {
            self.machines[machine_id].stop(false);
        }
        self.run_for(LONG_OUTAGE_US);
        nodes.into_iter().for_each(|machine_id| self.apply_action(Action::Start(machine_id)));
    }
}
