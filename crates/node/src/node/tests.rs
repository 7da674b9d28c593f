//! Whole nodes on disks in memory, which call each other without a network.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;

use super::*;
use crate::clock::{Clock, Wall};
use crate::control::{COMMANDS_VERSION, ControlStore, MemoryControlStore, ShardInfo};
use crate::disk::MemoryDisk;
use crate::log::{Entry, EntryId, EntryKind, LogSettings};
use crate::raft::types::SnapshotMeta;
use crate::random::SystemRandom;
use crate::snapshot_files::SnapshotFiles;
use crate::transport::{Call, Directory, JoinError, Newcomers, Transport};

/// Far longer than anything takes.
const LONG: Duration = Duration::from_secs(60);

/// The nodes that run, by their addresses.
#[derive(Clone)]
struct Net {
    nodes: Arc<Mutex<BTreeMap<String, Arc<Node>>>>,
    began: Instant,
    /// A node that does not run yet, or not any more, has asked for votes.
    stood_early: Arc<AtomicBool>,
}

/// What outlives a node's process.
struct Machine {
    address: String,
    disk: MemoryDisk,
    store: MemoryControlStore,
    memory: u64,
}

/// Clocks that go with the runtime's time.
#[derive(Debug)]
struct Clocks(Instant);

/// A member's way to the others.
struct Way {
    me: NodeId,
    directory: Directory,
    net: Net,
}

impl Machine {
    fn new(number: u64) -> Machine {
        Machine {
            address: format!("n{number}:7600"),
            disk: MemoryDisk::new(number),
            store: MemoryControlStore::default(),
            memory: 1 << 30,
        }
    }
}

impl Net {
    fn new() -> Net {
        Net { nodes: Arc::default(), began: Instant::now(), stood_early: Arc::default() }
    }

    /// A cluster of so many nodes and two shards, each with so many replicas; 0: as many as usual.
    async fn cluster(nodes: u64, replicas: u32) -> (Net, Vec<Machine>) {
        let net = Net::new();
        let machines: Vec<Machine> = (1..=nodes).map(Machine::new).collect();
        for machine in &machines {
            net.start(machine).await;
        }
        let request = v1::ClusterInitRequest {
            nodes: machines.iter().map(|machine| machine.address.clone()).collect(),
            shards: 2,
            replicas,
            ..v1::ClusterInitRequest::default()
        };
        let founder = net.node(&machines[0]);
        let made = async {
            while founder.found(request.clone()).await.is_err() {
                tokio::time::sleep(caps::ADMIN_RETRY).await;
            }
        };
        tokio::time::timeout(LONG, made).await.expect("the cluster is made");
        (net, machines)
    }

    /// Starts a node on what its machine holds.
    async fn start(&self, machine: &Machine) {
        self.try_to_start(machine).await.unwrap();
    }

    async fn try_to_start(&self, machine: &Machine) -> Result<(), String> {
        let mut settings = Settings::in_dir("/");
        settings.advertise.clone_from(&machine.address);
        settings.log.segment_bytes = 128 << 10;
        let (net, store) = (self.clone(), machine.store.clone());
        let parts = Parts {
            clock: Arc::new(Clocks(self.began)),
            random: Arc::new(SystemRandom),
            disk: machine.disk.mount().unwrap(),
            store: Arc::new(move || {
                let store = store.clone();
                async move { Ok(Arc::new(store) as Arc<dyn ControlStore>) }.boxed()
            }),
            transport: Arc::new(move |me: Identity, directory| {
                Arc::new(Way { me: me.node, directory, net: net.clone() })
            }),
            newcomers: Arc::new(self.clone()),
            memory: machine.memory,
            commands_version: COMMANDS_VERSION,
        };
        let node = Node::start(settings, parts).await.map_err(|failure| failure.to_string())?;
        self.nodes.lock().unwrap().insert(machine.address.clone(), node);
        Ok(())
    }

    /// Ends the node there. It hands nothing over.
    async fn stop(&self, machine: &Machine) {
        let node = self.nodes.lock().unwrap().remove(&machine.address).unwrap();
        node.shutdown().await;
        machine.disk.kill();
    }

    /// The node that runs there.
    fn node(&self, machine: &Machine) -> Arc<Node> {
        self.find(&machine.address).unwrap()
    }

    fn find(&self, address: &str) -> Result<Arc<Node>, String> {
        self.nodes.lock().unwrap().get(address).cloned().ok_or_else(|| format!("{address}: nobody listens there"))
    }
}

impl Clock for Clocks {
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

impl fmt::Debug for Way {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Way of {}", self.me)
    }
}

#[async_trait]
impl Newcomers for Net {
    async fn identify(&self, address: &str) -> Result<v1::IdentifyResponse, String> {
        Ok(self.find(address)?.identify())
    }

    async fn assign(&self, address: &str, request: v1::AssignRequest) -> Result<(), String> {
        self.find(address)?.assign(request).await.map_err(|error| error.to_string())
    }

    async fn join(&self, address: &str, request: v1::JoinRequest) -> Result<v1::JoinResponse, JoinError> {
        let node = self.find(address).map_err(JoinError::NotNow)?;
        node.admit(request).await.map_err(|status| JoinError::told_by(address, &status))
    }
}

impl Way {
    fn handler(&self, to: NodeId) -> Result<Arc<dyn Handler>, CallError> {
        let node = self.directory.address(to).and_then(|address| self.net.find(&address).ok());
        let unreachable = || CallError::Unreachable { node: to, problem: "it does not run".to_owned() };
        node.and_then(|node| node.handler()).ok_or_else(unreachable)
    }
}

#[async_trait]
impl Transport for Way {
    fn call(&self, to: NodeId, call: Call, patience: Duration) -> BoxFuture<'static, Result<Bytes, CallError>> {
        if matches!(call.kind, Kind::PreVote | Kind::Vote) && self.handler(self.me).is_err() {
            self.net.stood_early.store(true, Ordering::Relaxed);
        }
        let answer = match self.handler(to) {
            Ok(handler) => handler.handle(call),
            Err(error) => return ready(Err(error)).boxed(),
        };
        let lost = move |_| CallError::Lost { node: to, problem: "no answer in time".to_owned() };
        async move {
            let answer = tokio::time::timeout(patience, answer).await.map_err(lost)?;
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

/// Waits until that is so.
async fn until(what: &str, is_so: impl Fn() -> bool) {
    let waited = async {
        while !is_so() {
            tokio::time::sleep(caps::ADMIN_RETRY).await;
        }
    };
    assert!(tokio::time::timeout(LONG, waited).await.is_ok(), "{what}");
}

#[tokio::test(start_paused = true)]
async fn whoever_hangs_up_leaves_a_node_on_its_way_into_its_cluster() {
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
        };
        assert!(node.assign(request).now_or_never().is_none(), "it takes its time");
    };
    hang_up(false);
    until("it holds its place", || node.identify().node_id == 1).await;
    hang_up(true);
    until("it has taken it up", || node.identify().began).await;
}

#[tokio::test(start_paused = true)]
async fn what_the_control_store_could_not_hold_of_a_node_is_not_agreed_on() {
    let (net, machines) = Net::cluster(1, 0).await;
    let zeros = "0".repeat(caps::CONTROL_PART);
    for (address, zone) in [(format!("n2:{zeros}7600"), String::new()), ("n2:7600".to_owned(), zeros)] {
        let request = v1::JoinRequest { address, zone, ..v1::JoinRequest::default() };
        let refused = net.node(&machines[0]).admit(request).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::InvalidArgument, "{refused}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_control_store_of_an_earlier_cluster_at_the_same_address_is_refused() {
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
    assert!(refusal.contains(&format!("is of cluster {other}, and this node of cluster {own}; remove")), "{refusal}");

    let emptied = Machine { store: MemoryControlStore::default(), ..machine };
    net.start(&emptied).await;
    until("it is rebuilt", || net.node(&emptied).state().is_some_and(|state| state.cluster() == own)).await;
}

#[tokio::test(start_paused = true)]
async fn what_is_left_of_a_replica_that_was_leaving_when_its_node_ended_is_taken_away() {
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
    let snapshots = format!("{}/g{}-", snapshot_files::DIR, other.0);
    let has_snapshot = || machine.disk.paths().iter().any(|path| path.starts_with(&snapshots));
    until("nothing is left", || log.group(other).marks().is_empty() && !has_snapshot()).await;
    assert!(!log.group(own).marks().is_empty(), "what it holds stays");
}

#[tokio::test(start_paused = true)]
async fn where_all_disks_are_nearly_full_leaders_stay_and_lost_ones_are_replaced() {
    let (net, machines) = Net::cluster(3, 0).await;
    for machine in &machines {
        let used = machine.disk.used();
        machine.disk.alter_faults(|faults| faults.capacity = Some(used + used / 20));
    }
    let status = |machine: &Machine| net.node(machine).status();
    let says_so = |machine: &Machine| status(machine).warnings.iter().any(|warning| warning.contains("nearly full"));
    until("each says so", || machines.iter().all(&says_so)).await;
    // Each hands over once what it leads.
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
    until("others lead", || left.iter().all(|machine| status(machine).replicas.iter().all(is_led))).await;
}

#[tokio::test(start_paused = true)]
async fn nobody_waits_for_an_election_while_every_node_is_restarted() {
    let (net, machines) = Net::cluster(3, 0).await;
    let statuses = || net.nodes.lock().unwrap().values().map(|node| node.status()).collect::<Vec<_>>();
    let led = || {
        let by = |node: v1::NodeStatus| node.replicas.into_iter().filter(move |replica| replica.leader == node.id);
        statuses().into_iter().flat_map(by).collect::<Vec<_>>()
    };
    // The control group, and two shards.
    let groups = 3;
    for machine in &machines {
        let keep_up = || led().iter().filter(|replica| replica.lagging.is_empty()).count() == groups;
        until("all is well", || keep_up() && statuses().iter().all(|status| status.warnings.is_empty())).await;
        let began = Instant::now();
        net.node(machine).hand_over().await;
        net.stop(machine).await;
        assert_eq!(led().len(), groups, "others lead once {} is gone", machine.address);
        assert!(began.elapsed() < Settings::in_dir("/").raft.election_min, "that took {:?}", began.elapsed());
        net.start(machine).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_died_before_it_voted_is_not_needed_to_know_what_time_it_is() {
    let (net, machines) = Net::cluster(1, 0).await;
    let (founder, second) = (&machines[0], NodeId(2));
    let add = ControlCommand::AddNode { address: "n2:7600".to_owned(), zone: String::new() };
    assert_eq!(net.node(founder).propose(add).await, Ok(ControlAnswer::Node(second)));
    assert_eq!(net.node(founder).propose(ControlCommand::NodeArrived(second)).await, Ok(ControlAnswer::Done));
    net.stop(founder).await;
    net.start(founder).await;
    let is_trusted = || {
        let member = net.node(founder).member();
        member.is_some_and(|member| member.clock().status().estimate.trusted)
    };
    until("its own clock is enough", is_trusted).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_stands_for_no_election_before_others_can_call_it() {
    let (net, machines) = Net::cluster(3, 0).await;
    let is_led = |machine: &Machine| {
        let replicas = net.node(machine).status().replicas;
        replicas.len() == 3 && replicas.iter().all(|replica| replica.leader != 0)
    };
    until("each holds all shards", || machines.iter().all(&is_led)).await;
    for machine in &machines {
        net.stop(machine).await;
    }
    net.stood_early.store(false, Ordering::Relaxed);
    // That one takes longer to start than its groups wait for a leader.
    let latency = Duration::from_secs(1);
    machines[0].disk.alter_faults(|faults| faults.latency = Some((latency, latency)));
    futures::join!(net.start(&machines[0]), net.start(&machines[1]));
    assert!(!net.stood_early.load(Ordering::Relaxed));
    machines[0].disk.alter_faults(|faults| faults.latency = None);
    until("the two go on", || machines[..2].iter().all(&is_led)).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_with_other_memory_than_the_rest_says_so() {
    let (net, mut machines) = Net::cluster(3, 0).await;
    let status = |machine: &Machine| net.node(machine).status();
    let says_so = |machine: &Machine| status(machine).advice.iter().any(|advice| advice.contains("memory.state_bytes"));
    let is_bounded = |machine: &Machine| status(machine).replicas[1..].iter().all(|replica| replica.stamp_us > 0);
    until("each shard goes by its leader's bounds", || machines.iter().all(is_bounded)).await;
    assert!(!machines.iter().any(says_so));
    net.stop(&machines[2]).await;
    machines[2].memory *= 2;
    net.start(&machines[2]).await;
    until("it says so", || says_so(&machines[2])).await;
}

#[tokio::test]
async fn what_was_to_become_a_snapshot_is_cleared_away_before_anything_needs_room() {
    let memory = MemoryDisk::new(1);
    let disk = memory.mount().unwrap();
    let write = |files: &dyn Files| {
        files.make_dir(snapshot_files::DIR)?;
        let mut names = ["g1.part", "g1-2-3.snap"].iter();
        names.try_for_each(|name| files.create(&format!("{}/{name}", snapshot_files::DIR)).map(drop))
    };
    disk.run(write).await.unwrap();
    settle_names(&disk).await.unwrap();
    assert_eq!(memory.paths(), ["snapshots/g1-2-3.snap"]);
}
