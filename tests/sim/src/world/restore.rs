//! The last phase of a run that took a backup under idempotent load: destroys the cluster, restores the backup, and
//! resumes the workload. Callers repeat the requests from before the backup, and spend their handles again.
//!
//! The checkers then see one log per shard: the first cluster's up to the backup, followed by the restored one's.

use std::io::Write as _;
use std::sync::Arc;

use quorate_node::internals::backup::{self, Contents};
use quorate_node::internals::control::COMMANDS_VERSION;

use super::{PHASE_TIMEOUT_US, World};
use crate::check::cluster_view::Committed;
use crate::check::observations::Backup;
use crate::cluster::machine::Role;
use crate::common::coverage::{Coverage, Fault};
use crate::common::layout::address;
use crate::common::runtime::runtime;
use crate::environment::tap::Tap;
use crate::workload::history::History;

/// The time for which the restored cluster is under load, in microseconds.
const LOAD_US: i64 = 5_000_000;

impl World {
    /// Restores `backup` on the newest release and checks the new cluster. `committed` has the places of the first
    /// cluster's early grants.
    pub(super) fn restore(&mut self, backup: &Backup, committed: Committed) {
        if self.plan.idempotent_calls().is_none() {
            return;
        }
        self.shared.trace.line(format_args!("the cluster is lost, and restored from {:?}", backup.last_indexes));
        (self.task, self.release) = (None, COMMANDS_VERSION);
        self.actions.clear();
        for machine in &mut self.machines {
            machine.stop(true);
            machine.wipe();
            (machine.role, machine.release, machine.join) = (Role::Spare, COMMANDS_VERSION, String::new());
        }
        self.shared.observer.observations().rewind(backup, committed);
        if let Err(problem) = self.write_data_directories(&backup.bytes) {
            return self.violation("it comes back", &format!("the backup cannot be restored: {problem}"));
        }
        self.shared.coverage.count(Fault::Restored);
        self.forget_clients();
        for machine_id in 0..self.plan.nodes {
            self.machines[machine_id].role = Role::Node;
            self.start(machine_id);
        }
        let is_serving = |world: &World| {
            (0..world.plan.nodes).all(|machine| world.shared.nodes.get(machine).is_some_and(|node| node.is_serving()))
        };
        if !self.run_until(PHASE_TIMEOUT_US, is_serving) {
            return self.violation("it comes back", "the restored cluster did not become ready");
        }
        self.start_clients();
        self.run_for(LOAD_US);
        self.converge();
        // If the restore has repeated a split that came too late for the backup, no log has that split.
        if self.control_state().is_some_and(|state| state.shards.len() >= backup.last_indexes.len()) {
            return;
        }
        // A copy, so that the events in the first cluster's logs are not counted twice.
        let coverage = Coverage::default();
        coverage.merge(&self.shared.coverage);
        self.run_final_checks(&coverage);
    }

    /// Does what `quorated restore` does on each of the initial machines.
    fn write_data_directories(&self, bytes: &[u8]) -> Result<(), String> {
        let mut file = tempfile::NamedTempFile::new().map_err(|error| error.to_string())?;
        file.write_all(bytes).map_err(|error| error.to_string())?;
        let contents = Contents::read(&[file.path().to_owned()])?;
        let members: Vec<String> = (0..self.plan.nodes).map(address).collect();
        for (machine, me) in self.machines.iter().zip(members.clone()) {
            let plan =
                backup::RestoreOptions { members: members.clone(), me, token: "restored".into(), ..Default::default() };
            runtime(0).block_on(async {
                let disk = machine.disk().mount().map_err(|error| error.to_string())?;
                backup::restore(disk, &contents, &plan).await
            })?;
            machine.disk().kill();
        }
        Ok(())
    }

    /// Starts a new history. The calls to the first cluster have been checked.
    fn forget_clients(&mut self) {
        self.earlier_decisions = self.history.decided();
        self.history = History::new(self.shared.trace.clone());
        self.tap = Tap::recording(self.clients_started);
        self.stop = Arc::default();
        self.client_tasks.clear();
    }
}
