//! The cluster of the upgrade test, its load of released and current clients, and the final audit.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::time::Duration;

use quorate_client::admin::Admin;
use quorate_client::limits::Limits;
use quorate_client::{Amounts, Client, Fallback, limit};
use quorate_core::{Index, NodeId, ShardId};
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep};

use super::released::{RELEASED_VERSION, Released, ReleasedClient};
use crate::harness::Cluster;
use crate::harness::binaries::binary;
use crate::harness::health::{agree, healthy};
use crate::harness::operator::{FEW_SHARDS, yearly};
use crate::harness::tool::{self, ProgramOutput};
use crate::load::background::{CheckResult, LIMIT, Load, POLICY, key_name, verify_limits};
use crate::load::ledger::Ledger;
use crate::wait::until;

/// The smallest snapshot threshold and log segment: a shard takes a snapshot about every thousand entries.
const FLAGS: [&str; 2] = ["--snapshot-log-bytes=1048576", "--log-segment-bytes=1048576"];
/// The policies of the released clients and of the tools' checks, and a limit that neither reaches.
const OLD_CLIENTS_POLICY: &str = "old-clients";
const TOOLS_POLICY: &str = "tools";
const HIGH_LIMIT: u64 = 1_000_000_000;
/// The policy of further released clients with an escrow, and the checks per second of each: enough to keep
/// its shard's escrow open.
const EARLY_POLICY: &str = "early";
const EARLY_RATE: u32 = 20;
/// The policy of the calls with idempotency keys and handles, and the units that each of them reserves.
const HANDLES_POLICY: &str = "handles";
const RESERVED: u64 = 10;
/// A policy of each algorithm, so that the snapshots hold every kind of state.
const STARTER_POLICIES: &str = include_str!("../../../../deploy/starter-policies.toml");
/// The pause after a restart that `docs/operations/nodes.md` prescribes.
const RESTART_PAUSE: Duration = Duration::from_secs(3);
/// Deadline of the checks that verify state, as opposed to those of the load.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A build of the programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Build {
    /// The release at which the cluster starts.
    Released,
    /// This source tree.
    Current,
}

/// The start and the load of a trial.
#[derive(Clone, Copy, Debug)]
pub struct TrialConfig {
    /// Checks per second of the current client, and also of all released clients together.
    pub rate: u32,
    /// Deadline of each check.
    pub deadline: Duration,
    /// Whether the cluster starts one version below the release's, as if its operator had never raised it.
    pub is_unraised: bool,
}

/// The audited checks of one build's clients.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    /// Number of checks.
    pub checks: u64,
    /// Number of checks that got no decision.
    pub failed: u64,
    /// Latency of the slowest check.
    pub slowest: Duration,
}

/// A cluster under load, whose nodes can run either build. It needs a multi-threaded runtime.
pub struct Trial {
    // The clients come first, so that they are dropped before the nodes.
    old_clients: Vec<ReleasedClient>,
    load: Load,
    client: Client,
    admin: Admin,
    operator: Operator,
    cluster: Cluster,
    builds: [Build; Trial::NODES],
    /// The number of times that a tool has been verified, each of which charges one unit.
    tool_runs: u64,
    /// The handle of each reservation so far. All but the last are settled with one unit.
    handles: Vec<String>,
}

/// Runs the tool of either build, and keeps its files.
struct Operator {
    released: Released,
    endpoints: Vec<String>,
    files: tempfile::TempDir,
}

impl Operator {
    fn run(&self, build: Build, node: usize, arguments: &[&str]) -> ProgramOutput {
        let options = ["--endpoints", &self.endpoints[node], "--output=json"];
        let arguments = options.iter().chain(arguments);
        block_in_place(|| match build {
            Build::Released => self.released.run("quorate", arguments),
            Build::Current => tool::run("quorate", arguments),
        })
    }

    fn succeed(&self, build: Build, node: usize, arguments: &[&str]) -> ProgramOutput {
        let output = self.run(build, node, arguments);
        assert_eq!(output.code, 0, "{build:?} `quorate {}` at node {}: {output:?}", arguments.join(" "), node + 1);
        output
    }

    fn path(&self, name: &str) -> String {
        self.files.path().join(name).display().to_string()
    }

    fn policy_file(&self, policies: &str) -> String {
        let path = self.path("policies.toml");
        fs::write(&path, policies).expect("a policy file can be written");
        path
    }

    fn apply(&self, build: Build, node: usize, policies: &str) {
        self.succeed(build, node, &["policy", "apply", "-f", &self.policy_file(policies)]);
    }

    /// Fills the data directories from the backup in the previous version's fixture. The release keeps that version.
    fn restore_previous_version(&self, cluster: &Cluster) {
        let archive = format!("{}/../fixtures/version-{}.tar.gz", env!("CARGO_MANIFEST_DIR"), RELEASED_VERSION - 1);
        let unpacked = Command::new("tar").args(["-xzf", &archive, "-C"]).arg(self.files.path()).status();
        assert!(unpacked.is_ok_and(|status| status.success()), "{archive} cannot be unpacked");
        let (backup, members) = (self.path("cluster.backup"), self.endpoints.join(","));
        for (node, address) in self.endpoints.iter().enumerate() {
            let directory = cluster.data_directory(node).display().to_string();
            let arguments = ["restore", &backup, "--data-dir", &directory, "--token=upgrade-test"];
            let arguments = arguments.into_iter().chain(["--members", &members, "--advertise", address]);
            let restored = self.released.run("quorated", arguments);
            assert_eq!(restored.code, 0, "{restored:?}");
        }
    }
}

impl Trial {
    /// Number of nodes in the cluster.
    pub const NODES: usize = 3;

    /// Creates a cluster with the released programs, and starts the current client and released clients for each shard.
    ///
    /// # Panics
    ///
    /// Panics if the cluster cannot be created.
    pub async fn start(released: Released, config: TrialConfig) -> Trial {
        // The last node only tries to join.
        let mut cluster = Cluster::planned(Self::NODES + 1).with_flags(&FLAGS);
        let endpoints = cluster.endpoints()[..Self::NODES].to_vec();
        let (nodes, shards) = (endpoints.join(","), format!("--shards={FEW_SHARDS}"));
        let admin = Admin::new(endpoints.clone()).expect("endpoints are addresses");
        let client = Client::builder().endpoints(endpoints.clone()).deadline(config.deadline);
        let operator = Operator { released, endpoints, files: tempfile::tempdir().expect("a directory can be made") };
        if config.is_unraised {
            operator.restore_previous_version(&cluster);
        }
        for node in 0..Self::NODES {
            cluster.set_program(node, operator.released.program("quorated"));
            cluster.restart(node);
        }
        let init = ["cluster", "init", "--nodes", &nodes, &shards];
        let ready = if config.is_unraised { &["cluster", "health"] } else { &init[..] };
        until("the cluster is ready", || async { (operator.run(Build::Released, 0, ready).code == 0).then_some(()) })
            .await;
        operator.apply(Build::Released, 0, STARTER_POLICIES);
        let policies = [(POLICY, LIMIT), (OLD_CLIENTS_POLICY, HIGH_LIMIT), (HANDLES_POLICY, HIGH_LIMIT)];
        operator.apply(Build::Released, 0, &policies.map(|(name, limit)| yearly(name, limit)).concat());
        operator.apply(Build::Released, 0, &(yearly(EARLY_POLICY, HIGH_LIMIT) + "escrow = 100\n"));
        healthy(&admin).await;

        let client = client.remember_denials(Duration::ZERO).connect().await.expect("the cluster can be reached");
        let start_old_client = |(shard, (policy, rate))| {
            let mut prefixes = (0..).map(|number| format!("old-{number}-"));
            let prefix = prefixes.find(|prefix| client.shard_of(&format!("{prefix}1")) == Some(ShardId(shard)));
            let prefix = prefix.expect("some key belongs to the shard");
            operator.released.start_client(&nodes, policy, &prefix, rate, config.deadline)
        };
        let shard_count = client.topology().shards.len() as u32;
        let old_loads = [(OLD_CLIENTS_POLICY, config.rate.div_ceil(shard_count)), (EARLY_POLICY, EARLY_RATE)];
        let old_loads = old_loads.into_iter().flat_map(|load| (1..=shard_count).map(move |shard| (shard, load)));
        let old_clients = old_loads.map(start_old_client).collect();
        let (load, builds) = (Load::start(&client, config.rate), [Build::Released; Self::NODES]);
        Trial { old_clients, load, client, admin, operator, cluster, builds, tool_runs: 0, handles: Vec::new() }
    }

    /// Runs the tool of `build` with JSON output, and with `node` as its only endpoint.
    pub fn tool(&self, build: Build, node: usize, arguments: &[&str]) -> ProgramOutput {
        self.operator.run(build, node, arguments)
    }

    /// Like [`tool`](Self::tool), for a command that must succeed.
    ///
    /// # Panics
    ///
    /// Panics if the exit code is not 0.
    pub fn succeed(&self, build: Build, node: usize, arguments: &[&str]) -> ProgramOutput {
        self.operator.succeed(build, node, arguments)
    }

    /// Returns the current tool's `cluster status`.
    pub fn status(&self) -> serde_json::Value {
        self.tool(Build::Current, 0, &["cluster", "status"]).json()
    }

    /// Returns whether some node runs `build`.
    pub fn has_node_of(&self, build: Build) -> bool {
        self.builds.contains(&build)
    }

    /// Stops a node with SIGTERM.
    ///
    /// # Panics
    ///
    /// Panics if it does not exit with code 0.
    pub async fn stop(&mut self, node: usize) {
        assert!(self.cluster.stopped(node).await, "node {} did not shut down cleanly", node + 1);
    }

    /// Starts a node with `build`, and waits until the cluster is healthy.
    pub async fn start_node(&mut self, node: usize, build: Build) {
        self.set_build(node, build);
        self.builds[node] = build;
        self.cluster.restart(node);
        sleep(RESTART_PAUSE).await;
        healthy(&self.admin).await;
    }

    /// Starts an empty node of `build` that tries to join, and waits for it to exit. Returns its exit code and its log.
    pub async fn join_until_exit(&mut self, build: Build) -> (Option<i32>, String) {
        self.set_build(Self::NODES, build);
        self.cluster.join(Self::NODES, &self.operator.endpoints);
        (self.cluster.ended(Self::NODES).await, self.cluster.log(Self::NODES))
    }

    /// Takes a backup, and restores it into an empty directory with the released `quorated`.
    pub fn restore_with_released_node(&self) -> ProgramOutput {
        let (backup, directory) = (self.operator.path("restored.backup"), self.operator.path("restored"));
        self.succeed(Build::Released, 0, &["snapshot", "save", &backup, "--force"]);
        let address = &self.cluster.endpoints()[Self::NODES];
        let arguments = ["restore", &backup, "--data-dir", &directory, "--token=upgrade-test", "--replicas=1"];
        let arguments = arguments.into_iter().chain(["--members", address, "--advertise", address]);
        block_in_place(|| self.operator.released.run("quorated", arguments))
    }

    fn set_build(&mut self, node: usize, build: Build) {
        let program = match build {
            Build::Released => self.operator.released.program("quorated"),
            Build::Current => binary("quorated"),
        };
        self.cluster.set_program(node, program);
    }

    /// Waits until the running replicas have purged all entries that exist now, so that a stopped node will need a
    /// snapshot. A replica purges the entries that its second-newest snapshot covers.
    pub async fn wait_until_log_is_purged(&self) {
        let mut covered = self.replica_indexes(|replica| replica.last_index).await;
        for _ in 0..2 {
            covered = until("every running replica takes a snapshot", || async {
                sleep(Duration::from_millis(250)).await;
                let now = self.replica_indexes(|replica| replica.snapshot_index).await;
                covered.iter().all(|(replica, before)| now.get(replica) > Some(before)).then_some(now)
            })
            .await;
        }
        sleep(2 * quorate_node::internals::caps::SNAPSHOT_CHECK_INTERVAL).await;
    }

    /// Returns an index of each shard replica that is running.
    async fn replica_indexes(
        &self,
        index: impl Fn(&quorate_client::admin::ReplicaStatus) -> Index,
    ) -> BTreeMap<(ShardId, NodeId), Index> {
        let status = self.admin.status().await.expect("the cluster reports its status");
        let is_running = |id| status.nodes.iter().any(|node| node.id == id && node.reachable);
        let replicas = status.shards.iter().flat_map(|shard| &shard.replicas).filter(|one| is_running(one.node));
        replicas.map(|replica| ((replica.shard, replica.node), index(replica))).collect()
    }

    /// Verifies the everyday commands of both tools through `node`.
    ///
    /// # Panics
    ///
    /// Panics if a command fails or returns a wrong result.
    pub async fn verify_tools(&mut self, node: usize) {
        let backup = self.operator.path("backup");
        for (build, other) in [(Build::Released, Build::Current), (Build::Current, Build::Released)] {
            let status = self.settled(build, node, &["cluster", "status"]).await.json();
            assert_eq!(status["nodes"].as_array().map(Vec::len), Some(Self::NODES), "{status}");
            self.settled(build, node, &["cluster", "health"]).await;

            // The limit and the usage both grow by one, which shows that the policy is in force and no charge is lost.
            self.tool_runs += 1;
            self.operator.apply(build, node, &yearly(TOOLS_POLICY, HIGH_LIMIT + self.tool_runs));
            let decision = self.succeed(build, node, &["check", TOOLS_POLICY, "key"]).json();
            assert_eq!(decision["limits"][0]["remaining"], HIGH_LIMIT, "{build:?}: {decision}");

            self.succeed(build, node, &["snapshot", "save", &backup, "--force"]);
            self.succeed(other, node, &["snapshot", "inspect", &backup]);
        }
        for policy in self.client.policy_defs().iter().filter(|policy| policy.name != TOOLS_POLICY) {
            let check = self.client.check(&policy.name, format!("fresh-{}", self.tool_runs)).deadline(AUDIT_TIMEOUT);
            let decision = check.on_unavailable(Fallback::FailClosed).await;
            assert!(decision.as_ref().is_ok_and(|decision| decision.allowed), "{}: {decision:?}", policy.name);
        }
        self.verify_handles(node).await;
    }

    /// Repeats and settles the last reservation through `node`, and makes the next one. So every idempotency key and
    /// handle outlives a restart or a change of the version, and many pass from one build to the other.
    async fn verify_handles(&mut self, node: usize) {
        let limits = Client::builder().endpoints([&self.operator.endpoints[node]]).limits();
        let limits: Limits = limits.expect("the endpoint is an address").deadline(AUDIT_TIMEOUT);
        let reserve = async |number: usize| {
            let keyed = limits.clone().idempotency_key(format!("reservation-{number}"));
            let spec = limit(HANDLES_POLICY, "key").cost(RESERVED);
            keyed.reserve(spec, Some(Duration::from_secs(3_600))).await.expect("a reservation is answered")
        };
        let count = self.handles.len();
        if let Some(last) = self.handles.last() {
            let repeated = reserve(count - 1).await.handle.expect("the repeat is granted");
            assert_eq!(repeated.text, *last, "a repeat gets the first answer");
        }
        // The handle before the last is already spent, and must change nothing.
        for handle in &self.handles[count.saturating_sub(2)..] {
            assert_eq!(limits.settle(handle, Amounts::list(&[1])).await.expect("a settlement is answered").changed, 1);
        }
        let next = reserve(count).await;
        assert_eq!(next.decision.remaining, HIGH_LIMIT - count as u64 - RESERVED, "each reservation is settled once");
        self.handles.push(next.handle.expect("the reservation is granted").text);
    }

    /// Runs a command that reports the cluster's health, and repeats it while it reports a problem: a shard has no
    /// leader for a moment whenever the rebalancer transfers its leadership.
    async fn settled(&self, build: Build, node: usize, arguments: &[&str]) -> ProgramOutput {
        const PROBLEM_FOUND: i32 = 9;
        let began = Instant::now();
        loop {
            let output = self.tool(build, node, arguments);
            if output.code != PROBLEM_FOUND || began.elapsed() > RESTART_PAUSE {
                assert_eq!(output.code, 0, "{build:?} `quorate {}`: {output:?}", arguments.join(" "));
                return output;
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Stops the load and audits every key. Returns the totals of the released clients and of the current one.
    ///
    /// # Panics
    ///
    /// Panics if a charge was lost or doubled, or if the replicas differ.
    pub async fn finish(mut self) -> [(Build, Totals); 2] {
        let reports: Vec<_> = block_in_place(|| self.old_clients.iter_mut().map(ReleasedClient::finish).collect());
        let checks = self.load.end().await;

        let mut released = Totals::default();
        for (ReleasedClient { policy, key, .. }, report) in self.old_clients.iter().zip(&reports) {
            let number = |pointer| report.pointer(pointer).and_then(serde_json::Value::as_u64).expect("a number");
            let (granted, failed) = (number("/granted"), number("/failed"));
            let used = async |key: &str| {
                let peek = self.client.peek(policy, key).deadline(AUDIT_TIMEOUT).await;
                HIGH_LIMIT - peek.expect("a peek is answered").remaining
            };
            // The hash tag puts the unused key on the same shard.
            let (charged, forfeited) = (used(key).await, used(&format!("{{{key}}}unused")).await);
            // A failed check may have been charged. A transfer forfeits an escrow that takes too long to close.
            let most = granted + failed + forfeited;
            assert!(
                (granted..=most).contains(&charged),
                "{key} has {charged} charges, {forfeited} forfeited: {report}"
            );
            assert!(granted > 0 && number("/denied") == 0, "{key}: {report}");
            released.checks += granted + failed;
            released.failed += failed;
            released.slowest = released.slowest.max(Duration::from_micros(number("/latency_us/max")));
        }

        let (mut current, mut ledger) = (Totals::default(), Ledger::default());
        for check in &checks {
            match check.said {
                CheckResult::Granted(place) => ledger.add(place, key_name(check.key)),
                CheckResult::Denied => {}
                CheckResult::Failed(..) => current.failed += 1,
            }
            current.checks += 1;
            current.slowest = current.slowest.max(check.took);
        }
        verify_limits(&self.client, &checks).await.unwrap_or_else(|problem| panic!("{problem}"));
        agree(&self.admin).await;
        for node in 0..Self::NODES {
            assert!(self.cluster.stopped(node).await, "node {} did not shut down cleanly", node + 1);
            ledger.assert_in_log_or_purged(&self.cluster.data_directory(node));
        }
        [(Build::Released, released), (Build::Current, current)]
    }
}
