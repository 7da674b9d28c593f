//! Drives a rate-limited service through a series of cluster outages, each followed by recovery.
//!
//! ```text
//!  healthy ─► killed ─► paused ─► majority paused ─► partitioned ─► slow     (with a recovery phase after each)
//! ```
//!
//! An outage phase lasts until every key of every policy has been answered often enough without the cluster. A recovery
//! phase lasts until the cluster has answered every key again and no circuit breaker is open. The `outage` test checks
//! the results, and the `outage` benchmark reports their timing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_client::admin::Admin;
use quorate_client::{Client, ErrorKind, PolicyDef};
use tokio::time::Instant;

use crate::faults::netns::Partition;
use crate::harness::Cluster;
use crate::harness::health::wait_for_leaders;
use crate::harness::operator::{apply, init_cluster};
use crate::harness::recorder::TestRecorder;
use crate::load::service::{Answer, Load, Pace};
use crate::wait::until;

/// Policy names: one policy for each `on_unavailable` mode, named after the mode.
pub const POLICIES: [&str; 3] = ["fail_closed", "fail_open", "local"];
/// The policy file. During an outage, this process gets a tenth of the `local` limit, rounded down: 2 of 25.
pub const POLICY_FILE: &str = r#"
[[policy]]
name = "fail_closed"
algorithm = "token_bucket"
capacity = 20
refill = "5/s"
on_unavailable = "fail_closed"
[[policy]]
name = "fail_open"
algorithm = "token_bucket"
capacity = 20
refill = "5/s"
on_unavailable = "fail_open"
[[policy]]
name = "local"
algorithm = "token_bucket"
capacity = 25
refill = "5/s"
on_unavailable = "local"
share = 0.1
"#;

const OPEN_BREAKERS: &str = "quorate_client_breakers_open";
/// Polling interval for events whose time is measured.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A kind of cluster outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// All nodes are killed at once, and later restart from their disks.
    Killed,
    /// All nodes are paused; their connections stay open.
    Paused,
    /// All nodes but one are paused.
    MajorityPaused,
    /// All nodes keep running with open connections, but no traffic reaches any of them.
    CutOff,
    /// All nodes repeatedly pause for three client deadlines and run for half of one.
    Slow,
}

impl Outage {
    /// All kinds of outage, in the order in which they run.
    pub const ALL: [Outage; 5] = [Outage::Killed, Outage::Paused, Outage::MajorityPaused, Outage::CutOff, Outage::Slow];

    /// Returns the outage's label in reports.
    pub fn name(self) -> &'static str {
        match self {
            Outage::Killed => "killed",
            Outage::Paused => "paused",
            Outage::MajorityPaused => "majority paused",
            Outage::CutOff => "partitioned",
            Outage::Slow => "slow",
        }
    }

    fn begin(self, cluster: &mut Cluster) {
        match self {
            Outage::Killed => (0..cluster.len()).for_each(|node| cluster.kill(node)),
            Outage::Paused | Outage::Slow => (0..cluster.len()).for_each(|node| cluster.pause(node)),
            Outage::MajorityPaused => (1..cluster.len()).for_each(|node| cluster.pause(node)),
            Outage::CutOff => (0..cluster.len()).for_each(|node| cluster.partition(node, Some(Partition::Both))),
        }
    }

    fn end(self, cluster: &mut Cluster) {
        match self {
            Outage::Killed => (0..cluster.len()).for_each(|node| cluster.restart(node)),
            Outage::CutOff => (0..cluster.len()).for_each(|node| cluster.partition(node, None)),
            Outage::Paused | Outage::MajorityPaused | Outage::Slow => {
                (0..cluster.len()).for_each(|node| cluster.resume(node));
            }
        }
    }
}

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct RunConfig {
    /// Number of shards, or `None` for the default.
    pub shards: Option<u32>,
    /// Request rate and number of keys.
    pub pace: Pace,
    /// Client deadline of each check.
    pub deadline: Duration,
    /// Minimum number of answers per key and policy in the initial healthy phase and in each outage phase.
    pub times: usize,
}

/// One phase of a run.
#[derive(Clone, Debug)]
pub struct Phase {
    /// The outage during this phase, or `None` in a healthy or recovery phase.
    pub outage: Option<Outage>,
    /// Start of the phase: just before the outage was injected, or just after it was removed.
    pub began: Instant,
    /// Time at which the circuit breakers of all shards in use were open, if that happened in this phase.
    pub all_open: Option<Instant>,
    /// In a recovery phase, the time at which the cluster reported a leader for every shard.
    pub recovered: Option<Instant>,
}

/// The results of a completed run.
pub struct Run {
    /// The cluster, with all nodes running.
    pub cluster: Cluster,
    /// Admin client for status queries.
    pub admin: Admin,
    /// The policies that were checked.
    pub policies: Vec<PolicyDef>,
    /// The phases, indexed by [`Answer::phase`]. A request in flight when an outage began belongs to the outage phase.
    pub phases: Vec<Phase>,
    /// The result of every request.
    pub answers: Vec<Answer>,
    /// Number of requests that reached the inner service.
    pub served: u64,
    /// Time from before the first request until after the last response.
    pub took: Duration,
}

impl Run {
    /// Runs all phases on a new cluster.
    ///
    /// # Panics
    ///
    /// Panics if the cluster cannot be initialized, or if a phase does not end in time.
    pub async fn of(config: RunConfig) -> Run {
        let counted = TestRecorder::here();
        let mut cluster = Cluster::proxied(3).await.started();
        let admin = init_cluster(cluster.endpoints(), config.shards).await;
        let policies = apply(&admin, POLICY_FILE).await;
        let client = Client::builder().endpoints(cluster.endpoints()).deadline(config.deadline);
        let client = client.connect().await.expect("the cluster can be reached");
        until("the client knows the policies", || async {
            (client.policy_defs().iter().len() == POLICIES.len()).then_some(())
        })
        .await;

        let started = Instant::now();
        let load = Load::start(&client, &POLICIES, config.pace).expect("the header name is valid");
        let mut run = RunState { config, load: &load, counted, phases: Vec::new(), shards: 0 };
        run.healthy().await;
        for outage in Outage::ALL {
            run.outage(outage, &mut cluster).await;
            run.recover(outage, &mut cluster, &admin).await;
        }
        let phases = run.phases;
        let (mut answers, served) = load.end().await;
        let took = started.elapsed();
        for answer in &mut answers {
            let next = phases.get(answer.phase + 1).filter(|next| next.outage.is_some());
            answer.phase += usize::from(next.is_some_and(|next| answer.at() >= next.began));
        }
        // A busy machine may have tripped a breaker again; it closes without further requests.
        until("no breaker is open", || async { (counted.level(OPEN_BREAKERS) == 0.0).then_some(()) }).await;
        client.close().await;
        Run { cluster, admin, policies, phases, answers, served, took }
    }

    /// Returns the results of the requests in phase number `phase`.
    pub fn of_phase(&self, phase: usize) -> impl Iterator<Item = &Answer> {
        self.answers.iter().filter(move |answer| answer.phase == phase)
    }
}

/// The state of a run in progress.
struct RunState<'a> {
    config: RunConfig,
    load: &'a Load,
    counted: &'static TestRecorder,
    phases: Vec<Phase>,
    /// Number of shards that hold the checked keys. The client has one circuit breaker per shard.
    shards: usize,
}

impl RunState<'_> {
    fn enter(&mut self, outage: Option<Outage>) {
        self.load.phase(self.phases.len());
        self.phases.push(Phase { outage, began: Instant::now(), all_open: None, recovered: None });
    }

    fn last(&mut self) -> &mut Phase {
        self.phases.last_mut().expect("a phase was entered")
    }

    async fn healthy(&mut self) {
        self.enter(None);
        until("the cluster answers every key", || async {
            self.every_key(self.config.times, Answer::is_from_cluster).then_some(())
        })
        .await;
        self.shards = self.load.inspect(|answers| {
            let shards = answers.iter().filter(|answer| answer.is_from_cluster()).filter_map(Answer::decided);
            shards.map(|decided| decided.receipt.shard).collect::<BTreeSet<_>>().len()
        });
    }

    async fn outage(&mut self, outage: Outage, cluster: &mut Cluster) {
        self.enter(Some(outage));
        outage.begin(cluster);
        let this = &*self;
        let enough = || this.every_key(this.config.times, Answer::is_without_cluster);
        let fault_duration = async {
            until("every key is answered without the cluster", || async {
                if outage == Outage::Slow {
                    slowly(cluster, this.config.deadline).await;
                }
                enough().then_some(())
            })
            .await;
        };
        let mut all_open = None;
        tokio::select! {
            () = fault_duration => {}
            () = async {
                all_open = Some(this.all_open().await);
                std::future::pending().await
            } => {}
        }
        self.last().all_open = all_open;
    }

    async fn recover(&mut self, outage: Outage, cluster: &mut Cluster, admin: &Admin) {
        outage.end(cluster);
        self.enter(None);
        let recovered = async {
            wait_for_leaders(admin).await;
            Instant::now()
        };
        let answered = until("the cluster answers every key again, and no breaker is open", || async {
            let answered = self.every_key(1, Answer::is_from_cluster);
            (answered && self.counted.level(OPEN_BREAKERS) == 0.0).then_some(())
        });
        let (recovered, ()) = tokio::join!(recovered, answered);
        self.last().recovered = Some(recovered);
    }

    /// Returns true if every key of every policy has at least `times` answers in this phase that match `sort`.
    fn every_key(&self, times: usize, sort: impl Fn(&Answer) -> bool) -> bool {
        let phase = self.phases.len() - 1;
        self.load.inspect(|answers| {
            let mut counts = BTreeMap::<(usize, usize), usize>::new();
            for answer in answers.iter().filter(|answer| answer.phase == phase && sort(answer)) {
                *counts.entry((answer.policy, answer.key)).or_default() += 1;
            }
            counts.len() == POLICIES.len() * self.config.pace.keys && counts.values().all(|count| *count >= times)
        })
    }

    /// Waits until the circuit breakers of all shards in use are open, and returns that time.
    async fn all_open(&self) -> Instant {
        while self.counted.level(OPEN_BREAKERS) < self.shards as f64 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Instant::now()
    }
}

/// Keeps the nodes paused for three deadlines, runs them for half a deadline, and pauses them again.
async fn slowly(cluster: &Cluster, deadline: Duration) {
    tokio::time::sleep(3 * deadline).await;
    (0..cluster.len()).for_each(|node| cluster.resume(node));
    tokio::time::sleep(deadline / 2).await;
    (0..cluster.len()).for_each(|node| cluster.pause(node));
}

/// The client's metrics for a run, each as a map from label set to count.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// `quorate_client_decisions_total`.
    pub decisions: BTreeMap<String, u64>,
    /// `quorate_client_errors_total`.
    pub errors: BTreeMap<String, u64>,
    /// `quorate_client_degraded_total`.
    pub degraded: BTreeMap<String, u64>,
    /// Number of samples recorded in `quorate_client_check_seconds`.
    pub checks: BTreeMap<String, u64>,
}

impl Counts {
    /// Returns the metrics that the client recorded.
    pub fn counted() -> Counts {
        let of = |name: &str| TestRecorder::here().of(&format!("quorate_client_{name}"));
        Counts {
            decisions: of("decisions_total"),
            errors: of("errors_total"),
            degraded: of("degraded_total"),
            checks: of("check_seconds"),
        }
    }

    /// Returns the metrics that the client should have recorded for `answers`.
    pub fn of(answers: &[Answer]) -> Counts {
        let mut counts = Counts::default();
        for answer in answers {
            counts.add(answer);
        }
        counts
    }

    fn add(&mut self, answer: &Answer) {
        let policy = POLICIES[answer.policy];
        let one_more = |counts: &mut BTreeMap<String, u64>, labels: String| *counts.entry(labels).or_default() += 1;
        match &answer.said {
            crate::load::service::CheckResult::Decided(decided) => {
                let (by, outcome) = (decided.decided_by, if decided.allowed { "allowed" } else { "denied" });
                one_more(&mut self.decisions, format!("by={by} outcome={outcome} policy={policy}"));
                one_more(&mut self.checks, format!("by={by}"));
                if decided.degraded {
                    let reason = decided.cause().map_or("none", |cause| cause.kind().as_str());
                    one_more(&mut self.degraded, format!("by={by} policy={policy} reason={reason}"));
                }
            }
            crate::load::service::CheckResult::Nothing(kind) => self.add_error(policy, *kind),
            crate::load::service::CheckResult::Unmarked => {}
        }
    }

    fn add_error(&mut self, policy: &str, kind: ErrorKind) {
        *self.errors.entry(format!("kind={kind} policy={policy}")).or_default() += 1;
        *self.checks.entry("by=none".to_owned()).or_default() += 1;
    }
}
