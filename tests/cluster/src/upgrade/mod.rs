//! Upgrades a released cluster under load, with released and current clients and tools: `just test-upgrade`.
//!
//! [`steps`] is the scenario. `trial` runs the cluster and its load, and `released` provides the released programs.
//! The released and the current `quorate` command are verified after every step and every restart. At the end, no check
//! may have failed, and each key's state must match the grants that its client received.

mod released;
mod trial;

pub use self::released::{OldClient, Release, Released};
pub use self::trial::{Build, Totals, Trial, TrialConfig};
use crate::harness::operator::yearly;
use crate::harness::tool::ProgramOutput;
use crate::wait::until_ok;

/// The policy that has an escrow, and its limit.
const ESCROW_POLICY: &str = "escrowed";
const ESCROW_LIMIT: u64 = 1_000;

/// One step of the scenario.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// Restarts the nodes in turn with the given build. Each version reads snapshots that the other wrote.
    Restart(Build),
    /// Verifies that the cluster is still at the release's version.
    VersionIsUnchanged,
    /// Verifies that `cluster status` counts exactly the clients of release 0.1.0 as old.
    OldClientsAreCounted,
    /// Runs `quorate cluster upgrade`.
    RaiseVersion,
    /// Verifies that a released node cannot join.
    OldNodeCannotJoin,
    /// Verifies that a released node refuses to restore a backup.
    OldNodeCannotRestore,
    /// Verifies that a policy with an escrow is refused with the remedy, and is not stored.
    EscrowIsRefused,
    /// Applies a policy with an escrow.
    ApplyEscrow,
    /// Verifies that the released client and tool can use that policy, but cannot remove its escrow.
    EscrowServesOldClients,
}

/// Returns the scenario that starts with a cluster of `release`.
pub fn steps(release: Release) -> &'static [Step] {
    match release {
        Release::V0_1_0 => FROM_0_1_0,
        _ if has_newest_version(release) => AT_THE_SAME_VERSION,
        _ => FROM_LATER_RELEASES,
    }
}

fn has_newest_version(release: Release) -> bool {
    release.cluster_version() == quorate_node::control::COMMANDS_VERSION
}

/// There is no version to raise, so the release can always come back.
const AT_THE_SAME_VERSION: &[Step] = &[
    Step::VersionIsUnchanged,
    Step::Restart(Build::Current),
    Step::OldClientsAreCounted,
    Step::RaiseVersion,
    Step::VersionIsUnchanged,
    Step::Restart(Build::Released),
    Step::VersionIsUnchanged,
    Step::Restart(Build::Current),
    Step::OldClientsAreCounted,
];

const FROM_0_1_0: &[Step] = &[
    Step::VersionIsUnchanged,
    Step::EscrowIsRefused,
    Step::Restart(Build::Current),
    Step::OldClientsAreCounted,
    Step::EscrowIsRefused,
    Step::VersionIsUnchanged,
    Step::Restart(Build::Released),
    Step::VersionIsUnchanged,
    Step::Restart(Build::Current),
    Step::RaiseVersion,
    Step::ApplyEscrow,
    Step::EscrowServesOldClients,
    Step::OldNodeCannotJoin,
    Step::OldNodeCannotRestore,
    Step::Restart(Build::Current),
    Step::OldClientsAreCounted,
    Step::EscrowServesOldClients,
];

/// This release has escrows, handles and idempotency keys, so its [`Trial`] uses them throughout.
const FROM_LATER_RELEASES: &[Step] = &[
    Step::VersionIsUnchanged,
    Step::Restart(Build::Current),
    Step::OldClientsAreCounted,
    Step::VersionIsUnchanged,
    Step::Restart(Build::Released),
    Step::VersionIsUnchanged,
    Step::Restart(Build::Current),
    Step::RaiseVersion,
    Step::OldNodeCannotJoin,
    Step::OldNodeCannotRestore,
    Step::Restart(Build::Current),
    Step::OldClientsAreCounted,
];

impl Step {
    /// Runs the step, and then verifies both tools.
    ///
    /// # Panics
    ///
    /// Panics if the cluster or a tool does not behave as the step expects.
    pub async fn run(self, trial: &mut Trial) {
        match self {
            Step::Restart(build) => restart(trial, build).await,
            Step::VersionIsUnchanged => {
                assert_eq!(trial.status()["cluster_version"], trial.release().cluster_version())
            }
            Step::OldClientsAreCounted => old_clients_are_counted(trial).await,
            Step::RaiseVersion => raise_version(trial),
            Step::OldNodeCannotJoin => old_node_cannot_join(trial).await,
            Step::OldNodeCannotRestore => old_node_cannot_restore(trial),
            Step::EscrowIsRefused => escrow_is_refused(trial),
            Step::ApplyEscrow => {
                let applied = apply_escrow(trial);
                assert_eq!(applied.code, 0, "{applied:?}");
            }
            Step::EscrowServesOldClients => escrow_serves_old_clients(trial),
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
        if trial.has_node_of(Build::Released)
            && !has_newest_version(trial.release())
            && (trial.has_node_of(Build::Current) || trial.release() == Release::V0_1_0)
        {
            let refused = trial.tool(Build::Current, node, &["cluster", "upgrade", "--yes"]);
            assert_eq!(refused.code, 7, "the version must not rise while a released node runs: {refused:?}");
        }
    }
}

async fn old_clients_are_counted(trial: &Trial) {
    until_ok("the status counts the released clients", || async {
        let counted = &trial.status()["old_clients"];
        if *counted == trial.old_clients() { Ok(()) } else { Err(format!("it counts {counted}")) }
    })
    .await;
}

fn raise_version(trial: &Trial) {
    let newest = quorate_node::control::COMMANDS_VERSION;
    let raised = trial.succeed(Build::Current, 0, &["cluster", "upgrade", "--yes"]).json();
    assert_eq!(raised["previous_version"], trial.release().cluster_version());
    assert_eq!(raised["cluster_version"], newest);
    assert_eq!(trial.status()["cluster_version"], newest);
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

fn apply_escrow(trial: &Trial) -> ProgramOutput {
    let policy = yearly(ESCROW_POLICY, ESCROW_LIMIT) + "escrow = \"2%\"\non_unavailable = \"local\"\n";
    trial.apply(Build::Current, &policy)
}

fn escrow_is_refused(trial: &Trial) {
    let refused = apply_escrow(trial);
    assert!(refused.code == 7 && refused.stderr.contains("escrow needs cluster version 3"), "{refused:?}");
    let missing = trial.tool(Build::Current, 0, &["policy", "get", ESCROW_POLICY]);
    assert_eq!(missing.code, 6, "the policy must not be stored without its escrow: {missing:?}");
}

fn escrow_serves_old_clients(trial: &Trial) {
    let policy = |build| trial.succeed(build, 0, &["policy", "get", ESCROW_POLICY]).json()["policies"][0].take();
    let seen = policy(Build::Released);
    assert!(seen["limit"] == ESCROW_LIMIT && seen["on_unavailable"] == "local" && seen["description"] == "", "{seen}");

    // The released tool checks through the released client.
    let check = || {
        let decision = trial.succeed(Build::Released, 0, &["check", ESCROW_POLICY, "key"]).json();
        decision["limits"][0]["remaining"].as_u64().expect("a number")
    };
    let remaining = [check(), check(), check()];
    assert!(remaining.is_sorted_by(|earlier, later| earlier > later), "each check must be charged: {remaining:?}");

    let refused = trial.apply(Build::Released, &yearly(ESCROW_POLICY, ESCROW_LIMIT + 1));
    assert!(refused.code == 7 && refused.stderr.contains("uses escrow"), "{refused:?}");
    let kept = policy(Build::Current);
    assert!(kept["limit"] == ESCROW_LIMIT && kept["escrow"] == "2%", "{kept}");
}
