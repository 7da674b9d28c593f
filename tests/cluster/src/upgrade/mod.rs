//! Upgrades a released cluster under load, with released and current clients and tools: `just test-upgrade`.
//!
//! [`steps`] is the scenario. `trial` runs the cluster and its load, and `released` provides the released programs.
//! The released and the current `quorate` command are verified after every step and every restart. At the end, no check
//! may have failed, and each key's state must match the grants that its client received.

mod released;
mod trial;

use quorate_node::internals::control::COMMANDS_VERSION;

use self::released::RELEASED_VERSION;
pub use self::released::Released;
pub use self::trial::{Build, Totals, Trial, TrialConfig};

/// Whether this build has a cluster version that the release lacks.
const HAS_NEW_VERSION: bool = COMMANDS_VERSION > RELEASED_VERSION;

/// One step of the scenario.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// Restarts the nodes in turn with the given build. Each version reads snapshots that the other wrote.
    Restart(Build),
    /// Verifies that the cluster is at the given version.
    VersionIs(u32),
    /// Runs `quorate cluster upgrade`.
    RaiseVersion,
    /// Verifies that a released node cannot join.
    OldNodeCannotJoin,
    /// Verifies that a released node refuses to restore a backup.
    OldNodeCannotRestore,
}

/// Returns the scenario: an upgrade, a rollback, the upgrade again, and the raise.
pub fn steps(config: TrialConfig) -> Vec<Step> {
    let mut steps = vec![
        Step::VersionIs(RELEASED_VERSION - u32::from(config.is_unraised)),
        Step::Restart(Build::Current),
        Step::VersionIs(RELEASED_VERSION),
        Step::Restart(Build::Released),
        Step::VersionIs(RELEASED_VERSION),
        Step::Restart(Build::Current),
        Step::RaiseVersion,
    ];
    if HAS_NEW_VERSION {
        steps.extend([Step::OldNodeCannotJoin, Step::OldNodeCannotRestore, Step::Restart(Build::Current)]);
    }
    steps
}

impl Step {
    /// Runs the step, and then verifies both tools.
    ///
    /// # Panics
    ///
    /// Panics if the cluster or a tool does not behave as the step expects.
    pub async fn run(self, trial: &mut Trial) {
        match self {
            Step::Restart(build) => restart(trial, build).await,
            Step::VersionIs(version) => assert_eq!(trial.status()["cluster_version"], version),
            Step::RaiseVersion => raise_version(trial),
            Step::OldNodeCannotJoin => old_node_cannot_join(trial).await,
            Step::OldNodeCannotRestore => old_node_cannot_restore(trial),
        }
        trial.verify_tools(0).await;
    }
}

async fn restart(trial: &mut Trial, build: Build) {
    for node in 0..Trial::NODES {
        trial.stop(node).await;
        if node == 0 {
            // The other nodes write snapshots with their present build. This node then receives those over the
            // network, and the others read them from disk when they restart.
            trial.wait_until_log_is_purged().await;
        }
        trial.start_node(node, build).await;
        trial.verify_tools(node).await;
        // Without a current node, the newest version that the nodes support is the one that a cluster already has.
        if HAS_NEW_VERSION && trial.has_node_of(Build::Released) && trial.has_node_of(Build::Current) {
            let refused = trial.tool(Build::Current, node, &["cluster", "upgrade", "--yes"]);
            assert_eq!(refused.code, 7, "the version must not rise while a released node runs: {refused:?}");
        }
    }
}

fn raise_version(trial: &Trial) {
    let raised = trial.succeed(Build::Current, 0, &["cluster", "upgrade", "--yes"]).json();
    assert_eq!(raised["previous_version"], RELEASED_VERSION);
    assert_eq!(raised["cluster_version"], COMMANDS_VERSION);
    assert_eq!(trial.status()["cluster_version"], COMMANDS_VERSION);
}

async fn old_node_cannot_join(trial: &mut Trial) {
    let (code, log) = trial.join_until_exit(Build::Released).await;
    assert!(code == Some(1) && log.contains("the cluster is at version"), "exit code {code:?}: {log}");
    let status = trial.status();
    assert_eq!(status["nodes"].as_array().map(Vec::len), Some(Trial::NODES), "{status}");
}

fn old_node_cannot_restore(trial: &Trial) {
    let refused = trial.restore_with_released_node();
    assert!(refused.code == 1 && refused.stderr.contains("newer"), "{refused:?}");
}
