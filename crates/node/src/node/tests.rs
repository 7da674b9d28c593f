//! Tests of whole nodes that use in-memory disks and call each other directly, without a network.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _, ready};
use quorate_core::{GroupId, Index, NodeId};
use quorate_proto::v1::peer_request::Kind;

use super::startup::clean_and_sync_directories;
use super::*;
use crate::clock::{Clock, Wall};
use crate::control::{COMMANDS_VERSION, ControlAnswer, ControlCommand, ControlStore, MemoryControlStore, ShardInfo};
use crate::disk::{Files, MemoryDisk};
use crate::log::{Entry, EntryId, EntryKind, LogSettings};
use crate::raft::snapshots::{self, SnapshotFiles};
use crate::raft::types::SnapshotMeta;
use crate::random::SystemRandom;
use crate::services::admin::Cluster as _;
use crate::settings::{FormingSettings, Settings};
use crate::transport::{Call, CallError, Directory, JoinError, JoinTransport, SnapshotOut, Transport};

/// A timeout far longer than any operation should take.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// An in-process network: the running nodes by address.
#[derive(Clone)]
pub(super) struct Net {
    nodes: Arc<Mutex<BTreeMap<String, Arc<Node>>>>,
    began: Instant,
    /// Set if a node requested votes while it was not reachable, before its start completed or after it stopped.
    campaigned_early: Arc<AtomicBool>,
}

/// The state that survives a restart of a node.
pub(super) struct Machine {
    pub(super) address: String,
    disk: MemoryDisk,
    store: MemoryControlStore,
    memory: u64,
    /// The newest cluster version that the installed build supports.
    pub(super) version: u32,
    /// The `join` setting.
    pub(super) join: String,
    pub(super) forming: FormingSettings,
}

/// A clock that follows tokio's (paused) time.
#[derive(Debug)]
struct RuntimeClock(Instant);

/// A member's transport, which calls the other nodes' handlers directly.
struct DirectTransport {
    me: NodeId,
    directory: Directory,
    net: Net,
}

impl Machine {
    pub(super) fn new(number: u64) -> Machine {
        Machine {
            address: format!("n{number}:7600"),
            disk: MemoryDisk::new(number),
            store: MemoryControlStore::default(),
            memory: 1 << 30,
            version: COMMANDS_VERSION,
            join: String::new(),
            forming: FormingSettings::default(),
        }
    }
}

impl Net {
    pub(super) fn new() -> Net {
        Net { nodes: Arc::default(), began: Instant::now(), campaigned_early: Arc::default() }
    }

    /// Creates a cluster with `nodes` nodes and two shards of `replicas` replicas each (0 for the default).
    async fn cluster(nodes: u64, replicas: u32) -> (Net, Vec<Machine>) {
        Net::cluster_on((1..=nodes).map(Machine::new).collect(), replicas).await
    }

    /// Like [`cluster`](Self::cluster), on the given machines.
    pub(super) async fn cluster_on(machines: Vec<Machine>, replicas: u32) -> (Net, Vec<Machine>) {
        let net = Net::new();
        for machine in &machines {
            net.start(machine).await;
        }
        let request = v1::ClusterInitRequest {
            nodes: machines.iter().map(|machine| machine.address.clone()).collect(),
            shards: 2,
            replicas,
            ..v1::ClusterInitRequest::default()
        };
        let coordinator = net.node(&machines[0]);
        let made = async {
            while coordinator.found(request.clone()).await.is_err() {
                tokio::time::sleep(caps::ADMIN_RETRY_DELAY).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, made).await.expect("bootstrap timed out");
        (net, machines)
    }

    /// Starts a node from the machine's stored state.
    pub(super) async fn start(&self, machine: &Machine) {
        self.try_to_start(machine).await.unwrap();
    }

    pub(super) async fn try_to_start(&self, machine: &Machine) -> Result<(), String> {
        let mut settings = Settings::in_dir("/");
        settings.advertise.clone_from(&machine.address);
        settings.join.clone_from(&machine.join);
        settings.log.segment_bytes = 128 << 10;
        let (net, store) = (self.clone(), machine.store.clone());
        let env = Environment {
            clock: Arc::new(RuntimeClock(self.began)),
            random: Arc::new(SystemRandom),
            disk: machine.disk.mount().unwrap(),
            store: Arc::new(move || {
                let store = store.clone();
                async move { Ok(Arc::new(store) as Arc<dyn ControlStore>) }.boxed()
            }),
            transport: Arc::new(move |me: Identity, directory| {
                Arc::new(DirectTransport { me: me.node, directory, net: net.clone() })
            }),
            newcomers: Arc::new(self.clone()),
            memory: machine.memory,
            commands_version: machine.version,
        };
        let settings =
            Settings { forming: machine.forming.clone(), auto_split: false, spread_leaders: true, ..settings };
        let node = Node::start(settings, env, NodeTls::default()).await;
        self.route(&machine.address, node.map_err(|failure| failure.to_string())?);
        Ok(())
    }

    /// Makes `address` lead to `node`.
    pub(super) fn route(&self, address: &str, node: Arc<Node>) {
        self.nodes.lock().unwrap().insert(address.to_owned(), node);
    }

    /// Makes `address` lead nowhere, and returns its node, which can still call others.
    pub(super) fn unroute(&self, address: &str) -> Arc<Node> {
        self.nodes.lock().unwrap().remove(address).unwrap()
    }

    /// Stops the machine's node without transferring its leaderships.
    pub(super) async fn stop(&self, machine: &Machine) {
        self.unroute(&machine.address).shutdown().await;
        machine.disk.kill();
    }

    /// Returns the node that runs on `machine`.
    pub(super) fn node(&self, machine: &Machine) -> Arc<Node> {
        self.find(&machine.address).unwrap()
    }

    fn find(&self, address: &str) -> Result<Arc<Node>, String> {
        self.nodes.lock().unwrap().get(address).cloned().ok_or_else(|| format!("{address}: connection refused"))
    }
}

impl Clock for RuntimeClock {
    fn monotonic(&self) -> Monotonic {
        Monotonic(self.0.elapsed().as_micros() as i64)
    }

    fn wall(&self) -> Wall {
        Wall(1_700_000_000_000_000 + self.monotonic().0)
    }
}

impl fmt::Debug for Net {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Net")
    }
}

impl fmt::Debug for DirectTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DirectTransport({})", self.me)
    }
}

#[async_trait]
impl JoinTransport for Net {
    async fn identify(&self, address: &str) -> Result<v1::IdentifyResponse, String> {
        Ok(self.find(address)?.identify())
    }

    async fn announce(&self, address: &str, announcement: v1::Announcement) {
        self.find(address).into_iter().for_each(|node| node.announced(&announcement));
    }

    async fn assign(&self, address: &str, request: v1::AssignRequest) -> Result<(), String> {
        self.find(address)?.assign(request).await.map_err(|error| error.to_string())
    }

    async fn join(&self, address: &str, request: v1::JoinRequest) -> Result<v1::JoinResponse, JoinError> {
        let node = self.find(address).map_err(JoinError::NotNow)?;
        node.admit(request).await.map_err(|status| JoinError::from_status(address, &status))
    }
}

impl DirectTransport {
    fn handler(&self, to: NodeId) -> Result<Arc<dyn Handler>, CallError> {
        let node = self.directory.address(to).and_then(|address| self.net.find(&address).ok());
        let unreachable = || CallError::Unreachable { node: to, problem: "the node is not running".to_owned() };
        node.and_then(|node| node.handler()).ok_or_else(unreachable)
    }
}

#[async_trait]
impl Transport for DirectTransport {
    fn call(&self, to: NodeId, call: Call, timeout: Duration) -> BoxFuture<'static, Result<Bytes, CallError>> {
        if matches!(call.kind, Kind::PreVote | Kind::Vote) && self.handler(self.me).is_err() {
            self.net.campaigned_early.store(true, Ordering::Relaxed);
        }
        let answer = match self.handler(to) {
            Ok(handler) => handler.handle(call),
            Err(error) => return ready(Err(error)).boxed(),
        };
        let lost = move |_| CallError::Lost { node: to, problem: "timed out".to_owned() };
        async move {
            let answer = tokio::time::timeout(timeout, answer).await.map_err(lost)?;
            answer.map_err(|problem| CallError::Remote { node: to, problem })
        }
        .boxed()
    }

    async fn send_snapshot(&self, to: NodeId, snapshot: SnapshotOut) -> Result<Bytes, CallError> {
        let installed = self.handler(to)?.install(snapshot).await;
        installed.map_err(|problem| CallError::Remote { node: to, problem })
    }

    async fn fetch_snapshot(
        &self,
        from: NodeId,
        group: GroupId,
        at_least: Index,
    ) -> Result<Option<SnapshotOut>, CallError> {
        let found = self.handler(from)?.snapshot(group, at_least).await;
        found.map_err(|problem| CallError::Remote { node: from, problem })
    }
}

/// Polls until the condition holds. Panics with `what` on a timeout.
pub(super) async fn until(what: &str, condition: impl Fn() -> bool) {
    let waited = async {
        while !condition() {
            tokio::time::sleep(caps::ADMIN_RETRY_DELAY).await;
        }
    };
    assert!(tokio::time::timeout(TEST_TIMEOUT, waited).await.is_ok(), "timed out waiting until {what}");
}

#[tokio::test(start_paused = true)]
async fn assignment_completes_after_the_caller_disconnects() {
    let (net, machine) = (Net::new(), Machine::new(1));
    net.start(&machine).await;
    let node = net.node(&machine);
    let latency = Duration::from_millis(10);
    machine.disk.alter_faults(|faults| faults.latency = Some((latency, latency)));
    let hang_up = |begin| {
        let request = v1::AssignRequest {
            cluster_id: vec![7; 16].into(),
            cluster_name: "quorate".into(),
            node_id: 1,
            nodes: vec![machine.address.clone()],
            begin,
            process: 0,
        };
        assert!(node.assign(request).now_or_never().is_none(), "the call must still be pending when it is dropped");
    };
    hang_up(false);
    until("the node is reserved", || node.identify().node_id == 1).await;
    hang_up(true);
    until("the node is activated", || node.identify().began).await;
}

#[tokio::test(start_paused = true)]
async fn join_with_an_oversized_address_or_zone_is_rejected() {
    let (net, machines) = Net::cluster(1, 0).await;
    let zeros = "0".repeat(caps::CONTROL_PART_BYTES);
    for (address, zone) in [(format!("n2:{zeros}7600"), String::new()), ("n2:7600".to_owned(), zeros)] {
        let request = v1::JoinRequest { address, zone, ..v1::JoinRequest::default() };
        let refused = net.node(&machines[0]).admit(request).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::InvalidArgument, "{refused}");
    }
}

#[tokio::test(start_paused = true)]
async fn control_store_of_another_cluster_is_rejected() {
    let stopped = async || {
        let (net, mut machines) = Net::cluster(1, 0).await;
        let (machine, node) = (machines.remove(0), net.find("n1:7600").unwrap());
        let cluster = node.state().unwrap().cluster();
        net.stop(&machine).await;
        (net, machine, cluster)
    };
    let ((_, earlier, other), (net, machine, own)) = (stopped().await, stopped().await);
    let mixed = Machine { store: earlier.store, disk: machine.disk.fork(2), ..Machine::new(1) };
    let refusal = net.try_to_start(&mixed).await.unwrap_err();
    assert!(
        refusal.contains(&format!("belongs to cluster {other}, but this node belongs to cluster {own}; remove")),
        "{refusal}"
    );

    let emptied = Machine { store: MemoryControlStore::default(), ..machine };
    net.start(&emptied).await;
    until("the control store is rebuilt", || net.node(&emptied).state().is_some_and(|state| state.cluster() == own))
        .await;
}

#[tokio::test(start_paused = true)]
async fn leftover_data_of_a_moved_replica_is_deleted_on_restart() {
    let (net, machines) = Net::cluster(2, 1).await;
    let machine = &machines[1];
    let (identity, state) = (net.node(machine).identity().unwrap(), net.node(machine).state().unwrap());
    let (own, others): (Vec<&ShardInfo>, Vec<&ShardInfo>) =
        state.shards.iter().partition(|shard| shard.replicas.contains(&identity.node));
    let (own, other) = (GroupId::from(own[0].id), GroupId::from(others[0].id));
    net.stop(machine).await;
    {
        let disk = machine.disk.mount().unwrap();
        let log = Log::open(disk.clone(), identity, LogSettings::default()).await.unwrap();
        let entry = Entry { id: EntryId::new(1, 0), kind: EntryKind::Blank, payload: Bytes::new() };
        log.group(other).append(vec![entry], Box::new(|_| {})).await.unwrap();
        log.close().await;
        let files = SnapshotFiles::new(disk, identity.cluster, other);
        files.create(SnapshotMeta::default(), |_| Ok(())).await.unwrap();
        machine.disk.kill();
    }
    net.start(machine).await;
    let log = net.node(machine).log().unwrap();
    let snapshots = format!("{}/g{}-", snapshots::DIR, other.0);
    let has_snapshot = || machine.disk.paths().iter().any(|path| path.starts_with(&snapshots));
    until("the moved replica's log and snapshot are deleted", || {
        log.group(other).marks().is_empty() && !has_snapshot()
    })
    .await;
    assert!(!log.group(own).marks().is_empty(), "the node's own replica must be kept");
}

#[tokio::test(start_paused = true)]
async fn leaders_stay_and_fail_over_when_all_disks_are_nearly_full() {
    let (net, machines) = Net::cluster(3, 0).await;
    for machine in &machines {
        let used = machine.disk.used();
        machine.disk.alter_faults(|faults| faults.capacity = Some(used + used / 20));
    }
    let status = |machine: &Machine| net.node(machine).status();
    let reports_it = |machine: &Machine| {
        let status = status(machine);
        status.warnings.iter().any(|warning| warning.contains("nearly full"))
            && status.warning_details.iter().any(|warning| warning.code == "disk_nearly_full")
    };
    until("every node warns that its disk is nearly full", || machines.iter().all(&reports_it)).await;
    // Each node transfers its leaderships once; wait for that to finish.
    tokio::time::sleep(Duration::from_secs(10)).await;
    let terms = || {
        let replicas = status(&machines[0]).replicas;
        replicas.iter().map(|replica| (replica.shard, replica.term)).collect::<BTreeMap<_, _>>()
    };
    let before = terms();
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(terms(), before);

    let leader = status(&machines[0]).replicas[0].leader;
    let leads = |machine: &&Machine| net.node(machine).identity().is_some_and(|identity| identity.node.0 == leader);
    let (lost, left): (Vec<&Machine>, Vec<&Machine>) = machines.iter().partition(leads);
    net.stop(lost[0]).await;
    let is_led = |replica: &v1::ReplicaStatus| replica.leader != 0 && replica.leader != leader;
    until("the remaining nodes lead all groups", || {
        left.iter().all(|machine| status(machine).replicas.iter().all(is_led))
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn rolling_restart_needs_no_election_timeout() {
    let (net, machines) = Net::cluster(3, 0).await;
    let statuses = || net.nodes.lock().unwrap().values().map(|node| node.status()).collect::<Vec<_>>();
    let led = || {
        let by = |node: v1::NodeStatus| node.replicas.into_iter().filter(move |replica| replica.leader == node.id);
        statuses().into_iter().flat_map(by).collect::<Vec<_>>()
    };
    // The control group and two shards.
    let groups = 3;
    for machine in &machines {
        let keep_up = || led().iter().filter(|replica| replica.lagging.is_empty()).count() == groups;
        until("the cluster is healthy", || keep_up() && statuses().iter().all(|status| status.warnings.is_empty()))
            .await;
        let began = Instant::now();
        net.node(machine).transfer_leaderships().await;
        net.stop(machine).await;
        assert_eq!(led().len(), groups, "every group must have a leader after {} stops", machine.address);
        assert!(began.elapsed() < Settings::in_dir("/").raft.election_min, "the shutdown took {:?}", began.elapsed());
        net.start(machine).await;
    }
}

#[tokio::test(start_paused = true)]
async fn cluster_clock_does_not_need_a_node_that_never_became_a_voter() {
    let (net, machines) = Net::cluster(1, 0).await;
    let (coordinator, second) = (&machines[0], NodeId(2));
    let add = ControlCommand::AddNode { address: "n2:7600".to_owned(), zone: String::new() };
    assert_eq!(net.node(coordinator).propose(add).await, Ok(ControlAnswer::Node(second)));
    assert_eq!(net.node(coordinator).propose(ControlCommand::NodeArrived(second)).await, Ok(ControlAnswer::Done));
    net.stop(coordinator).await;
    net.start(coordinator).await;
    let is_trusted = || {
        let member = net.node(coordinator).member();
        member.is_some_and(|member| member.clock().status().estimate.trusted)
    };
    until("the only voter trusts its own clock", is_trusted).await;
}

#[tokio::test(start_paused = true)]
async fn node_starts_no_election_before_it_is_reachable() {
    let (net, machines) = Net::cluster(3, 0).await;
    let is_led = |machine: &Machine| {
        let replicas = net.node(machine).status().replicas;
        replicas.len() == 3 && replicas.iter().all(|replica| replica.leader != 0)
    };
    until("every node sees a leader for every group", || machines.iter().all(&is_led)).await;
    for machine in &machines {
        net.stop(machine).await;
    }
    net.campaigned_early.store(false, Ordering::Relaxed);
    // Make the first node's startup take longer than its groups' election timeout.
    let latency = Duration::from_secs(1);
    machines[0].disk.alter_faults(|faults| faults.latency = Some((latency, latency)));
    futures::join!(net.start(&machines[0]), net.start(&machines[1]));
    assert!(!net.campaigned_early.load(Ordering::Relaxed));
    machines[0].disk.alter_faults(|faults| faults.latency = None);
    until("the two restarted nodes have elected leaders", || machines[..2].iter().all(&is_led)).await;
}

#[tokio::test(start_paused = true)]
async fn node_with_a_different_memory_budget_reports_advice() {
    let (net, mut machines) = Net::cluster(3, 0).await;
    let status = |machine: &Machine| net.node(machine).status();
    let reports_it =
        |machine: &Machine| status(machine).advice.iter().any(|advice| advice.contains("memory.state_bytes"));
    let is_bounded = |machine: &Machine| status(machine).replicas[1..].iter().all(|replica| replica.stamp_us > 0);
    until("every shard has applied its leader's bounds", || machines.iter().all(is_bounded)).await;
    assert!(!machines.iter().any(reports_it));
    net.stop(&machines[2]).await;
    machines[2].memory *= 2;
    net.start(&machines[2]).await;
    until("the node reports the memory advice", || reports_it(&machines[2])).await;
}

#[tokio::test]
async fn startup_deletes_unfinished_snapshots() {
    let memory = MemoryDisk::new(1);
    let disk = memory.mount().unwrap();
    let write = |files: &dyn Files| {
        files.make_dir(snapshots::DIR)?;
        let mut names = ["g1.part", "g1-2-3.snap"].iter();
        names.try_for_each(|name| files.create(&format!("{}/{name}", snapshots::DIR)).map(drop))
    };
    disk.run(write).await.unwrap();
    clean_and_sync_directories(&disk).await.unwrap();
    assert_eq!(memory.paths(), ["snapshots/g1-2-3.snap"]);
}
