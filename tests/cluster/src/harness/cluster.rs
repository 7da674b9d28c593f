//! A test cluster of `quorated` processes.

use std::fs::{self, File};
use std::future::ready;
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::chown;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal};

use crate::faults::faulty_node::Fault;
use crate::faults::netns::{self, Namespace, Partition};
use crate::faults::proxy::Proxy;
use crate::harness::binaries::{binary, without_quorate_env};
use crate::harness::permits;
use crate::harness::pki::Pki;
use crate::harness::ports::three_ports;
use crate::random::SeededRng;
use crate::wait::until;

/// Listen port of a node that runs in its own network namespace.
const NAMESPACE_PORT: u16 = 7600;
const SPREAD_LEADERS: &str = "--spread-leaders=true";

/// Node processes, each with a data directory and an address. Dropping the cluster kills them all.
pub struct Cluster {
    directory: tempfile::TempDir,
    nodes: Vec<Node>,
    program: &'static str,
    flags: Vec<String>,
    /// True if each data directory is a separate small file system.
    small_disks: bool,
    /// Generates the seed of each node's simulated power loss. `None` if power loss is not simulated.
    power: Option<SeededRng>,
    /// The CA of the nodes' certificates. `None` if they have none.
    pub(super) pki: Option<Pki>,
}

struct Node {
    listen: SocketAddr,
    process: Option<Child>,
    route: Route,
    /// The executable that runs in place of the cluster's program, such as another release.
    program: Option<PathBuf>,
}

/// The network path to a node, which determines how the node can be partitioned.
enum Route {
    /// Directly on loopback. The node cannot be partitioned.
    Direct,
    /// Through a TCP proxy on loopback.
    Proxy(Proxy),
    /// In its own network namespace.
    Namespace(Namespace),
}

impl Node {
    fn here(port: u16, route: Route) -> Node {
        Node { listen: (Ipv4Addr::LOCALHOST, port).into(), process: None, route, program: None }
    }

    fn reached_at(&self) -> SocketAddr {
        match &self.route {
            Route::Proxy(link) => (Ipv4Addr::LOCALHOST, link.port()).into(),
            Route::Direct | Route::Namespace(_) => self.listen,
        }
    }

    fn command(&self, program: &str) -> Command {
        let program = self.program.clone().unwrap_or_else(|| binary(program));
        match &self.route {
            Route::Namespace(machine) => without_quorate_env(machine.command(&program)),
            Route::Direct | Route::Proxy(_) => without_quorate_env(Command::new(program)),
        }
    }
}

impl Cluster {
    /// Starts `nodes` processes that do not belong to a cluster yet.
    pub fn start(nodes: usize) -> Cluster {
        Self::start_with(nodes, &[])
    }

    /// Chooses loopback ports for `nodes` nodes, without starting them or creating their data directories.
    pub fn planned(nodes: usize) -> Cluster {
        Self::of((0..nodes).map(|_| Node::here(three_ports(), Route::Direct)).collect())
    }

    /// Like [`planned`](Self::planned), on the given loopback ports.
    pub fn on_ports(ports: &[u16]) -> Cluster {
        Self::of(ports.iter().map(|port| Node::here(*port, Route::Direct)).collect())
    }

    /// Like [`planned`](Self::planned), with each node in its own network namespace. Call [`netns::enter`] first.
    ///
    /// # Panics
    ///
    /// Panics if a namespace cannot be created.
    pub fn in_namespaces(nodes: u8) -> Cluster {
        let node = |number| {
            let machine = Namespace::new(number).expect("`netns::enter` was called");
            Node {
                listen: SocketAddr::new(machine.address(), NAMESPACE_PORT),
                process: None,
                route: Route::Namespace(machine),
                program: None,
            }
        };
        Self::of((1..=nodes).map(node).collect())
    }

    fn of(nodes: Vec<Node>) -> Cluster {
        permits::acquire();
        let directory = tempfile::tempdir().expect("a temporary directory can be made");
        Cluster { directory, nodes, program: "quorated", flags: Vec::new(), small_disks: false, power: None, pki: None }
    }

    /// Adds `flags` to every node that is started from now on.
    #[must_use]
    pub fn with_flags(mut self, flags: &[&str]) -> Cluster {
        self.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
        self
    }

    /// Sets `spread_leaders` on every node that is started from now on.
    #[must_use]
    pub fn with_spread_leaders(self) -> Cluster {
        self.with_flags(&[SPREAD_LEADERS])
    }

    pub(super) fn spreads_leaders(&self) -> bool {
        self.flags.iter().any(|flag| flag == SPREAD_LEADERS)
    }

    /// Gives certificates to every node that is started from now on, so that it requires TLS and authentication.
    #[must_use]
    pub fn with_tls(mut self) -> Cluster {
        self.pki = Some(Pki::new());
        self
    }

    /// Runs `node` from the executable at `program`, from its next start on.
    pub fn set_program(&mut self, node: usize, program: impl Into<PathBuf>) {
        self.nodes[node].program = Some(program.into());
    }

    /// Runs the nodes as `faulty-node`, so that disk and clock faults can be [injected](Self::inject).
    #[must_use]
    pub fn faulty(mut self) -> Cluster {
        self.program = "faulty-node";
        self
    }

    /// Simulates a power loss whenever a node is killed: unsynced writes are lost or torn, as `seed` decides. The
    /// control database is not affected, because sled does its own I/O.
    #[must_use]
    pub fn losing_power(mut self, seed: u64) -> Cluster {
        self.power = Some(SeededRng(seed));
        self.faulty()
    }

    /// Mounts a file system of `bytes` bytes as each node's data directory. Call [`netns::enter`] first.
    ///
    /// # Panics
    ///
    /// Panics if a file system cannot be mounted.
    #[must_use]
    pub fn on_small_disks(mut self, bytes: u64) -> Cluster {
        self.small_disks = true;
        for node in 0..self.nodes.len() {
            let disk = self.data_directory(node);
            fs::create_dir(&disk).expect("a directory can be made");
            netns::mount_small_disk(&disk, bytes).expect("`netns::enter` was called");
        }
        self
    }

    /// Like [`start`](Self::start), passing `flags` to every node.
    pub fn start_with(nodes: usize, flags: &[&str]) -> Cluster {
        Cluster::planned(nodes).with_flags(flags).started()
    }

    /// Like [`planned`](Self::planned), with a proxy in front of each node so that it can be partitioned. The tokio
    /// runtime must outlive the cluster.
    ///
    /// # Panics
    ///
    /// Panics if a proxy cannot be started.
    pub async fn proxied(nodes: usize) -> Cluster {
        let mut proxied = Vec::new();
        for port in (0..nodes).map(|_| three_ports()) {
            proxied.push(Node::here(port, Route::Proxy(Proxy::to(port).await.expect("a proxy can be started"))));
        }
        Self::of(proxied)
    }

    /// Starts all nodes.
    pub fn started(mut self) -> Cluster {
        for node in 0..self.nodes.len() {
            self.restart(node);
        }
        self
    }

    /// Returns the number of nodes, running or not.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns true if the cluster has no nodes.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Returns the advertised `host:port` of every node.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.reached_at().to_string()).collect()
    }

    /// Returns a node's data directory.
    pub fn data_directory(&self, node: usize) -> PathBuf {
        self.directory.path().join(format!("n{}", node + 1))
    }

    /// Creates a node's data directory, owned by the [service user](service_user). Returns that user's ID.
    ///
    /// # Panics
    ///
    /// Panics if the directory cannot be created.
    pub fn give_directory(&self, node: usize) -> u32 {
        let (directory, owner) = (self.data_directory(node), service_user());
        fs::create_dir(&directory).expect("a directory can be made");
        chown(&directory, Some(owner), None).expect("the directory's owner can be set");
        owner
    }

    /// Returns everything that a node has written to stdout and stderr.
    pub fn log(&self, node: usize) -> String {
        fs::read_to_string(self.log_path(node)).unwrap_or_default()
    }

    /// Kills a node with SIGKILL and waits for it to exit.
    pub fn kill(&mut self, node: usize) {
        if let Some(mut process) = self.nodes[node].process.take() {
            process.kill().expect("a process that was started can be killed");
            process.wait().expect("a killed process ends");
        }
    }

    /// Sends SIGTERM to a node and blocks until it exits. Returns true if the exit code is 0.
    pub fn stop(&mut self, node: usize) -> bool {
        let Some(mut process) = self.nodes[node].process.take() else { return true };
        let pid = Pid::from_child(&process);
        rustix::process::kill_process(pid, Signal::TERM).expect("a running process takes signals");
        process.wait().expect("a stopped process ends").success()
    }

    /// Like [`stop`](Self::stop), without blocking the runtime.
    ///
    /// # Panics
    ///
    /// Panics if the node does not exit in time.
    pub async fn stopped(&mut self, node: usize) -> bool {
        self.signal(node, Signal::TERM);
        self.ended(node).await == Some(0)
    }

    /// Waits for a node to exit. Returns its exit code, or `None` if a signal killed it.
    ///
    /// # Panics
    ///
    /// Panics if the node does not exit in time.
    pub async fn ended(&mut self, node: usize) -> Option<i32> {
        let Some(process) = &mut self.nodes[node].process else { return Some(0) };
        let look = || ready(process.try_wait().expect("the process can be polled"));
        let status = until("the node exits", look).await;
        self.nodes[node].process = None;
        status.code()
    }

    /// Pauses a node with SIGSTOP. Its connections stay open, but it answers nothing.
    pub fn pause(&self, node: usize) {
        self.signal(node, Signal::STOP);
    }

    /// Resumes a paused node.
    pub fn resume(&self, node: usize) {
        self.signal(node, Signal::CONT);
    }

    /// Waits until one of `nodes` has killed itself because of [`Fault::Crash`], and returns it. Calls `act` repeatedly
    /// while waiting.
    ///
    /// # Panics
    ///
    /// Panics if no node crashes in time, or if one exits in another way.
    pub async fn wait_for_crash<F: Future<Output = ()>>(
        &mut self,
        nodes: &[usize],
        mut act: impl FnMut() -> F,
    ) -> usize {
        let dead = until("a node crashes during a write", || {
            let dead = nodes.iter().copied().find(|node| !self.runs(*node));
            let acted = dead.is_none().then(&mut act);
            async move {
                if let Some(act) = acted {
                    act.await;
                }
                dead
            }
        })
        .await;
        let ended = self.nodes[dead].process.take().map(|mut process| process.wait().expect("the node has exited"));
        let signal = ended.and_then(|status| status.signal());
        assert_eq!(
            signal,
            Some(Signal::KILL.as_raw()),
            "the node exited before the injected crash: {}",
            self.log(dead)
        );
        dead
    }

    /// Partitions a node from all others in one or both directions, or heals the partition if `partition` is `None`.
    /// Connections stay open while their data is dropped.
    ///
    /// A proxy only affects inbound connections: the node's outbound connections keep working.
    ///
    /// # Panics
    ///
    /// Panics if the node has neither a proxy nor its own network namespace.
    pub fn partition(&self, node: usize, partition: Option<Partition>) {
        match (&self.nodes[node].route, partition) {
            (Route::Proxy(link), _) => link.partition(partition),
            (Route::Namespace(machine), Some(partition)) => {
                machine.partition(partition, &[]).expect("the partition can be set up")
            }
            (Route::Namespace(machine), None) => machine.join().expect("the partition can be healed"),
            (Route::Direct, _) => panic!("the cluster was started without proxies"),
        }
    }

    /// Returns the network namespace of `node` and the IP address of `other`.
    ///
    /// # Panics
    ///
    /// Panics if the nodes do not run in network namespaces.
    pub fn machines(&self, node: usize, other: usize) -> (&Namespace, IpAddr) {
        let Route::Namespace(machine) = &self.nodes[node].route else {
            panic!("the cluster does not run in network namespaces")
        };
        (machine, self.nodes[other].listen.ip())
    }

    /// Injects a fault into a running node.
    ///
    /// # Panics
    ///
    /// Panics if the node is not running, or if the cluster is not [faulty](Self::faulty).
    pub fn inject(&mut self, node: usize, fault: Fault) {
        let process = self.nodes[node].process.as_mut().expect("the node runs");
        writeln!(process.stdin.as_mut().expect("the node's stdin is piped"), "{fault}")
            .expect("a faulty node reads its stdin");
    }

    /// Returns true if a node's process is running.
    ///
    /// # Panics
    ///
    /// Panics if the process cannot be polled.
    pub fn runs(&mut self, node: usize) -> bool {
        let process = self.nodes[node].process.as_mut();
        process.is_some_and(|process| process.try_wait().expect("the process can be polled").is_none())
    }

    /// Sends `signal` to a node if it is running.
    ///
    /// # Panics
    ///
    /// Panics if the signal cannot be sent.
    pub fn signal(&self, node: usize, signal: Signal) {
        if let Some(process) = &self.nodes[node].process {
            rustix::process::kill_process(Pid::from_child(process), signal).expect("a running process takes signals");
        }
    }

    /// Starts a node on its existing data directory, killing it first if it is running.
    pub fn restart(&mut self, node: usize) {
        self.start_node(node, &[]);
    }

    /// Like [`restart`](Self::restart), with `fault` active from the start.
    pub fn restart_with(&mut self, node: usize, fault: Fault) {
        self.start_node(node, &["--fault".to_owned(), fault.to_string()]);
    }

    /// Like [`restart`](Self::restart), passing `flags` this time only.
    pub fn restart_with_flags(&mut self, node: usize, flags: &[String]) {
        self.start_node(node, flags);
    }

    /// Starts a node that joins the cluster through the addresses in `members`.
    pub fn join(&mut self, node: usize, members: &[String]) {
        self.start_node(node, &["--join".to_owned(), members.join(",")]);
    }

    fn start_node(&mut self, node: usize, flags: &[String]) {
        self.kill(node);
        let log =
            File::options().create(true).append(true).open(self.log_path(node)).expect("the log file can be opened");
        let errors = log.try_clone().expect("a file handle can be cloned");
        let (listen, reached_at) = (self.nodes[node].listen, self.nodes[node].reached_at());
        let mut command = self.nodes[node].command(self.program);
        if let Some(seeds) = &mut self.power {
            command.args(["--power", &seeds.below(u64::MAX).to_string()]);
        }
        if !listen.ip().is_loopback() {
            command.arg("--insecure");
        }
        // The given TLS files replace those of the cluster.
        let pki = self.pki.as_ref().filter(|_| !flags.iter().any(|flag| flag == "--tls-ca"));
        let process = command
            .arg("--data-dir")
            .arg(self.data_directory(node))
            .args(["--listen", &listen.to_string(), "--advertise", &reached_at.to_string()])
            .args(pki.into_iter().flat_map(|pki| pki.node_flags(node)))
            .args(&self.flags)
            .args(flags)
            .stdin(Stdio::piped())
            .stdout(log)
            .stderr(errors)
            .spawn()
            .expect("quorated can be started");
        self.nodes[node].process = Some(process);
    }

    /// Returns the process ID of a running node.
    pub fn pid(&self, node: usize) -> Option<u32> {
        self.nodes[node].process.as_ref().map(Child::id)
    }

    /// Returns a node's peak resident memory in bytes.
    ///
    /// # Panics
    ///
    /// Panics if the node is not running.
    pub fn peak_memory(&self, node: usize) -> u64 {
        let pid = self.pid(node).expect("the node runs");
        let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("a running process has a status");
        let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB")?.trim().parse().ok());
        kib.map(|kib: u64| kib << 10).expect("the process status has a VmHWM line")
    }

    /// Returns the number of established inbound TCP connections of a node, according to the kernel.
    ///
    /// # Panics
    ///
    /// Panics if `/proc/net/tcp` cannot be read.
    pub fn connections(&self, node: usize) -> usize {
        const ESTABLISHED: &str = "01";
        let own = format!(":{:04X}", self.nodes[node].listen.port());
        let table = fs::read_to_string("/proc/net/tcp").expect("/proc/net/tcp can be read");
        let is_own = |line: &&str| {
            let mut fields = line.split_whitespace().skip(1);
            fields.next().is_some_and(|local| local.ends_with(&own)) && fields.nth(1) == Some(ESTABLISHED)
        };
        table.lines().filter(is_own).count()
    }

    fn log_path(&self, node: usize) -> PathBuf {
        self.directory.path().join(format!("n{}.log", node + 1))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in 0..self.nodes.len() {
            self.kill(node);
            if self.small_disks {
                // A failed unmount is harmless: the mount is private to this process and disappears with it.
                let _ = netns::unmount(&self.data_directory(node));
            }
        }
        if std::thread::panicking() {
            // With `QUORATE_KEEP` set, keep the data directories of a failed test for inspection.
            self.directory.disable_cleanup(std::env::var_os("QUORATE_KEEP").is_some());
            for node in 0..self.nodes.len() {
                report(&self.log_path(node));
            }
        }
    }
}

/// Prints the last lines of a node's log, which is deleted with the test's directory.
#[allow(clippy::print_stderr)]
fn report(path: &Path) {
    const LINES: usize = 40;
    let text = fs::read_to_string(path).unwrap_or_default();
    let from = text.lines().count().saturating_sub(LINES);
    eprintln!("---- {}", path.display());
    text.lines().skip(from).for_each(|line| eprintln!("{line}"));
}

/// Returns the user ID that stands in for a service account: an unprivileged ID if the tests run as root, and the
/// current user otherwise.
pub fn service_user() -> u32 {
    const SERVICE: u32 = 61_234;
    let me = rustix::process::geteuid();
    if me.is_root() { SERVICE } else { me.as_raw() }
}
