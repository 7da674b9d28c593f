//! Some `quorated` processes that make one cluster.

use std::fs::{self, File};
use std::future::ready;
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::chown;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal};

use crate::binaries::{alone, binary};
use crate::draw::Draw;
use crate::frail::Trouble;
use crate::lab::{self, Cut, Machine};
use crate::link::Link;
use crate::until;

/// Where a node listens that has an address of its own.
const LAB_PORT: u16 = 7600;

/// Nodes as processes, each with a directory and an address; all killed when this is dropped.
pub struct Cluster {
    directory: tempfile::TempDir,
    nodes: Vec<Node>,
    program: &'static str,
    flags: Vec<String>,
    /// Whether each data directory is a disk of its own.
    small_disks: bool,
    /// What the seeds of disks are drawn from that lose what was not synced.
    power: Option<Draw>,
}

struct Node {
    listen: SocketAddr,
    process: Option<Child>,
    way: Way,
}

/// How a node is reached, and can be cut off.
enum Way {
    /// As it is.
    Direct,
    /// Through a link on this machine.
    Link(Link),
    /// On a machine of its own.
    Machine(Machine),
}

impl Node {
    fn here(port: u16, way: Way) -> Node {
        Node { listen: (Ipv4Addr::LOCALHOST, port).into(), process: None, way }
    }

    fn reached_at(&self) -> SocketAddr {
        match &self.way {
            Way::Link(link) => (Ipv4Addr::LOCALHOST, link.port()).into(),
            Way::Direct | Way::Machine(_) => self.listen,
        }
    }

    fn command(&self, program: &str) -> Command {
        match &self.way {
            Way::Machine(machine) => alone(machine.command(&binary(program))),
            Way::Direct | Way::Link(_) => alone(Command::new(binary(program))),
        }
    }
}

impl Cluster {
    /// Starts so many processes; they belong to no cluster yet.
    pub fn start(nodes: usize) -> Cluster {
        Self::start_with(nodes, &[])
    }

    /// Chooses where so many nodes will be, and starts none: their directories do not exist yet.
    pub fn planned(nodes: usize) -> Cluster {
        Self::of(free_ports(nodes).iter().map(|held| Node::here(port(held), Way::Direct)).collect())
    }

    /// The same, each on a machine of its own: see [`lab::enter`].
    ///
    /// # Panics
    ///
    /// When they cannot be made.
    pub fn in_lab(nodes: u8) -> Cluster {
        let node = |number| {
            let machine = Machine::new(number).expect("the program is in the lab");
            Node { listen: SocketAddr::new(machine.address(), LAB_PORT), process: None, way: Way::Machine(machine) }
        };
        Self::of((1..=nodes).map(node).collect())
    }

    fn of(nodes: Vec<Node>) -> Cluster {
        let directory = tempfile::tempdir().expect("a temporary directory can be made");
        Cluster { directory, nodes, program: "quorated", flags: Vec::new(), small_disks: false, power: None }
    }

    /// The same, with more flags for each node that is started from now on.
    #[must_use]
    pub fn with_flags(mut self, flags: &[&str]) -> Cluster {
        self.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
        self
    }

    /// The same, with disks and clocks that fail when they are [told](Self::suffer) to.
    #[must_use]
    pub fn frail(mut self) -> Cluster {
        self.program = "frail-node";
        self
    }

    /// The same, on machines that lose power whenever a process is killed: what was not synced is lost, or torn, as the seed has it. Not
    /// so the control database, which is sled's and has its own way to the disk.
    #[must_use]
    pub fn losing_power(mut self, seed: u64) -> Cluster {
        self.power = Some(Draw(seed));
        self.frail()
    }

    /// The same, with a disk of that many bytes for each node: see [`lab::enter`].
    ///
    /// # Panics
    ///
    /// When they cannot be had.
    #[must_use]
    pub fn on_small_disks(mut self, bytes: u64) -> Cluster {
        self.small_disks = true;
        for node in 0..self.nodes.len() {
            let disk = self.data_directory(node);
            fs::create_dir(&disk).expect("a directory can be made");
            lab::small_disk(&disk, bytes).expect("the program is in the lab");
        }
        self
    }

    /// The same, with more flags for each.
    pub fn start_with(nodes: usize, flags: &[&str]) -> Cluster {
        Cluster::planned(nodes).with_flags(flags).started()
    }

    /// The same, with a link before each node that can be cut. Needs a tokio runtime for as long as the cluster runs.
    ///
    /// # Panics
    ///
    /// When no link can be made.
    pub async fn linked(nodes: usize) -> Cluster {
        // Held until the links have ports of their own.
        let (held, mut linked) = (free_ports(nodes), Vec::new());
        for port in held.iter().map(port) {
            linked.push(Node::here(port, Way::Link(Link::to(port).await.expect("a link can be made"))));
        }
        Self::of(linked)
    }

    /// Starts all of them.
    pub fn started(mut self) -> Cluster {
        for node in 0..self.nodes.len() {
            self.restart(node);
        }
        self
    }

    /// How many nodes there are, running or not.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// `host:port` of every node.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.reached_at().to_string()).collect()
    }

    /// A node's data directory.
    pub fn data_directory(&self, node: usize) -> PathBuf {
        self.directory.path().join(format!("n{}", node + 1))
    }

    /// Makes a node's data directory, and gives it to the [user of a service](service_user). Returns whose it is.
    ///
    /// # Panics
    ///
    /// When it cannot be made.
    pub fn give_directory(&self, node: usize) -> u32 {
        let (directory, owner) = (self.data_directory(node), service_user());
        fs::create_dir(&directory).expect("a directory can be made");
        chown(&directory, Some(owner), None).expect("root can give it away");
        owner
    }

    /// What a node has printed so far.
    pub fn log(&self, node: usize) -> String {
        fs::read_to_string(self.log_path(node)).unwrap_or_default()
    }

    /// Kills a node as a machine would die: no goodbye. Returns when it is gone.
    pub fn kill(&mut self, node: usize) {
        if let Some(mut process) = self.nodes[node].process.take() {
            process.kill().expect("a process that was started can be killed");
            process.wait().expect("a killed process ends");
        }
    }

    /// Asks a node to stop and waits until it has; returns whether it ended with exit code 0.
    pub fn stop(&mut self, node: usize) -> bool {
        let Some(mut process) = self.nodes[node].process.take() else { return true };
        let pid = Pid::from_child(&process);
        rustix::process::kill_process(pid, Signal::TERM).expect("a running process takes signals");
        process.wait().expect("a stopped process ends").success()
    }

    /// The same for whoever has other things to do meanwhile.
    ///
    /// # Panics
    ///
    /// When it does not end.
    pub async fn stopped(&mut self, node: usize) -> bool {
        self.signal(node, Signal::TERM);
        self.ended(node).await == Some(0)
    }

    /// Waits until the process of a node has ended by itself; returns its exit code, unless a signal ended it.
    ///
    /// # Panics
    ///
    /// When it does not.
    pub async fn ended(&mut self, node: usize) -> Option<i32> {
        let Some(process) = &mut self.nodes[node].process else { return Some(0) };
        let look = || ready(process.try_wait().expect("a process that was started can be looked at"));
        let status = until("a node ends", look).await;
        self.nodes[node].process = None;
        status.code()
    }

    /// Stops a node where it stands, as a machine would that hangs: its connections stay open, and nothing is answered.
    pub fn pause(&self, node: usize) {
        self.signal(node, Signal::STOP);
    }

    /// Lets a paused node go on.
    pub fn resume(&self, node: usize) {
        self.signal(node, Signal::CONT);
    }

    /// Waits until one of these nodes has killed itself, as [`Trouble::Die`] says. Meanwhile `act` is done again and again.
    ///
    /// # Panics
    ///
    /// When none does, or one ends otherwise.
    pub async fn died<F: Future<Output = ()>>(&mut self, nodes: &[usize], mut act: impl FnMut() -> F) -> usize {
        let dead = until("a node dies in a write", || {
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
        let ended = self.nodes[dead].process.take().map(|mut process| process.wait().expect("it has ended"));
        let signal = ended.and_then(|status| status.signal());
        assert_eq!(signal, Some(Signal::KILL.as_raw()), "it ended by itself: {}", self.log(dead));
        dead
    }

    /// Cuts a node off from everybody, or joins it again: connections stay open, and nothing comes through, or only one way.
    ///
    /// Through a link, what it sends over connections that it made itself still leaves, and is answered.
    ///
    /// # Panics
    ///
    /// When it has neither a link nor a machine of its own.
    pub fn cut(&self, node: usize, cut: Option<Cut>) {
        match (&self.nodes[node].way, cut) {
            (Way::Link(link), _) => link.cut(cut),
            (Way::Machine(machine), Some(cut)) => machine.cut(cut, &[]).expect("a machine can be cut off"),
            (Way::Machine(machine), None) => machine.join().expect("a machine can be joined again"),
            (Way::Direct, _) => panic!("the cluster was started without links"),
        }
    }

    /// The machine of a node, and the address of another's.
    ///
    /// # Panics
    ///
    /// When they have none of their own.
    pub fn machines(&self, node: usize, other: usize) -> (&Machine, IpAddr) {
        let Way::Machine(machine) = &self.nodes[node].way else { panic!("the cluster is not in the lab") };
        (machine, self.nodes[other].listen.ip())
    }

    /// Has something go wrong on the machine of a frail node.
    ///
    /// # Panics
    ///
    /// When it does not run, or is not [frail](Self::frail).
    pub fn suffer(&mut self, node: usize, trouble: Trouble) {
        let process = self.nodes[node].process.as_mut().expect("the node runs");
        writeln!(process.stdin.as_mut().expect("its input is piped"), "{trouble}").expect("a frail node listens");
    }

    /// Whether a node's process runs.
    ///
    /// # Panics
    ///
    /// When the system does not tell.
    pub fn runs(&mut self, node: usize) -> bool {
        let process = self.nodes[node].process.as_mut();
        process
            .is_some_and(|process| process.try_wait().expect("a process that was started can be looked at").is_none())
    }

    fn signal(&self, node: usize, signal: Signal) {
        if let Some(process) = &self.nodes[node].process {
            rustix::process::kill_process(Pid::from_child(process), signal).expect("a running process takes signals");
        }
    }

    /// Starts a node on whatever its directory holds.
    pub fn restart(&mut self, node: usize) {
        self.start_node(node, &[]);
    }

    /// The same on a machine where something goes wrong from the start.
    pub fn restart_to(&mut self, node: usize, trouble: Trouble) {
        self.start_node(node, &["--suffer".to_owned(), trouble.to_string()]);
    }

    /// Starts a node that joins the cluster of these members.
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
        let process = command
            .arg("--data-dir")
            .arg(self.data_directory(node))
            .args(["--listen", &listen.to_string(), "--advertise", &reached_at.to_string()])
            .args(&self.flags)
            .args(flags)
            .stdin(Stdio::piped())
            .stdout(log)
            .stderr(errors)
            .spawn()
            .expect("quorated can be started");
        self.nodes[node].process = Some(process);
    }

    /// The process of a node that runs.
    pub fn pid(&self, node: usize) -> Option<u32> {
        self.nodes[node].process.as_ref().map(Child::id)
    }

    /// The most memory that the process of a node has held so far, in bytes.
    ///
    /// # Panics
    ///
    /// When it does not run.
    pub fn peak_memory(&self, node: usize) -> u64 {
        let pid = self.pid(node).expect("the node runs");
        let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("a running process has a status");
        let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB")?.trim().parse().ok());
        kib.map(|kib: u64| kib << 10).expect("the system tells the peak of a process")
    }

    /// How many connections a node has that others made to it, as the system counts them.
    ///
    /// # Panics
    ///
    /// When the system does not tell.
    pub fn connections(&self, node: usize) -> usize {
        const ESTABLISHED: &str = "01";
        let own = format!(":{:04X}", self.nodes[node].listen.port());
        let table = fs::read_to_string("/proc/net/tcp").expect("the system tells its connections");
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
                // What stays is seen by nobody else, and goes with the program.
                let _ = lab::no_disk(&self.data_directory(node));
            }
        }
        if std::thread::panicking() {
            // For whoever wants to look into them.
            self.directory.disable_cleanup(std::env::var_os("QUORATE_KEEP").is_some());
            for node in 0..self.nodes.len() {
                report(&self.log_path(node));
            }
        }
    }
}

/// Shows the end of a failed test's log, which goes with its directory.
#[allow(clippy::print_stderr)]
fn report(path: &Path) {
    const LINES: usize = 40;
    let text = fs::read_to_string(path).unwrap_or_default();
    let from = text.lines().count().saturating_sub(LINES);
    eprintln!("---- {}", path.display());
    text.lines().skip(from).for_each(|line| eprintln!("{line}"));
}

/// The user that a service's node runs as, where root tests: only root can be another. For others it is their own.
pub fn service_user() -> u32 {
    const SERVICE: u32 = 61_234;
    let me = rustix::process::geteuid();
    if me.is_root() { SERVICE } else { me.as_raw() }
}

/// Ports that nobody else listens on for as long as these are held, so that they differ.
fn free_ports(count: usize) -> Vec<TcpListener> {
    (0..count).map(|_| TcpListener::bind("127.0.0.1:0").expect("the system has a free port")).collect()
}

fn port(held: &TcpListener) -> u16 {
    held.local_addr().expect("a bound listener has an address").port()
}
