//! Network namespaces joined by a bridge, so that each node has its own address and can be partitioned.
//!
//! ```text
//!  the program, 10.7.0.254 ─ bridge ─┬─ 10.7.0.1, namespace n1: quorated
//!                                    ├─ 10.7.0.2, namespace n2: quorated
//! ```
//!
//! The program re-executes itself in private network, mount and PID namespaces. Everything disappears when it exits, so
//! there is nothing to clean up and the host's network is never touched.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

/// Environment variable that is set for the re-executed program inside the namespaces.
const INSIDE: &str = "QUORATE_LAB";
/// Required tools, each with the Debian package that provides it.
const TOOLS: [(&str, &str); 5] =
    [("unshare", "util-linux"), ("mount", "mount"), ("ip", "iproute2"), ("nft", "nftables"), ("sysctl", "procps")];

/// The direction in which a partition drops a node's traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Partition {
    /// Both inbound and outbound traffic is dropped.
    Both,
    /// Traffic to the node is dropped; its outbound traffic arrives.
    Inbound,
    /// Traffic from the node is dropped; it still receives everything.
    Outbound,
}

impl Partition {
    /// Returns true if traffic to the node is dropped.
    pub fn drops_inbound(self) -> bool {
        self != Partition::Outbound
    }

    /// Returns true if traffic from the node is dropped.
    pub fn drops_outbound(self) -> bool {
        self != Partition::Inbound
    }
}

/// Re-executes this program inside private namespaces. Returns `Ok` only in the re-executed process.
///
/// # Errors
///
/// Returns an error that names the missing tools or the command that failed.
pub fn enter() -> Result<(), String> {
    if std::env::var_os(INSIDE).is_some() {
        return set_up_bridge();
    }
    let path = std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin";
    let found = |tool: &str| std::env::split_paths(&path).any(|directory| directory.join(tool).is_file());
    let missing: Vec<&str> = TOOLS.iter().filter(|(tool, _)| !found(tool)).map(|(_, package)| *package).collect();
    if !missing.is_empty() {
        return Err(format!("required tools are missing; on Debian, run: apt-get install {}", missing.join(" ")));
    }
    let program = std::env::current_exe().map_err(|error| format!("cannot find this executable: {error}"))?;
    let mut unshare = Command::new("unshare");
    unshare.args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    if !rustix::process::geteuid().is_root() {
        unshare.arg("--map-root-user");
    }
    unshare.arg(program).args(std::env::args_os().skip(1)).env(INSIDE, "1").env("PATH", &path);
    Err(format!("unshare: {}", unshare.exec()))
}

/// Creates the bridge, and a private `/run` in which `ip netns` can register namespaces.
fn set_up_bridge() -> Result<(), String> {
    run("mount -t tmpfs lab /run")?;
    run("ip link set lo up")?;
    run("ip link add lab type bridge")?;
    run("ip address add 10.7.0.254/24 dev lab")?;
    run("ip link set lab up")
}

/// Mounts a tmpfs of `bytes` bytes on the existing directory `at`.
///
/// # Errors
///
/// Returns an error if the mount fails.
pub fn mount_small_disk(at: &Path, bytes: u64) -> Result<(), String> {
    run(&format!("mount -t tmpfs -o size={bytes} lab {}", at.display()))
}

/// Unmounts the tmpfs at `at`, discarding its contents.
///
/// # Errors
///
/// Returns an error if the file system is busy or not mounted.
pub fn unmount(at: &Path) -> Result<(), String> {
    run(&format!("umount {}", at.display()))
}

/// A network namespace with one IP address, standing in for a machine.
#[derive(Debug)]
pub struct Namespace {
    number: u8,
}

impl Namespace {
    /// Creates namespace `number`, counting from 1. If it already exists, heals its partitions.
    ///
    /// # Errors
    ///
    /// Returns an error if a setup command fails.
    pub fn new(number: u8) -> Result<Namespace, String> {
        let machine = Namespace { number };
        if !Path::new("/run/netns").join(machine.name()).exists() {
            let address = machine.address();
            run(&format!("ip netns add {machine}"))?;
            run(&format!("ip link add to-{machine} type veth peer name eth0 netns {machine}"))?;
            run(&format!("ip link set to-{machine} master lab up"))?;
            machine.run(&format!("ip address add {address}/24 dev eth0"))?;
            machine.run("ip link set eth0 up")?;
            machine.run("ip link set lo up")?;
            // Treat packets of untracked connections as invalid, which `make_half_open` relies on.
            machine.run("sysctl -q net.netfilter.nf_conntrack_tcp_loose=0")?;
        }
        machine.join()?;
        Ok(machine)
    }

    /// Returns the namespace's IP address.
    pub fn address(&self) -> IpAddr {
        IpAddr::V4(Ipv4Addr::new(10, 7, 0, self.number))
    }

    /// Returns a command that runs `program` in the namespace.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name()]).arg(program);
        command
    }

    /// Drops traffic between this namespace and the addresses in `from`, or all addresses if `from` is empty.
    ///
    /// # Errors
    ///
    /// Returns an error if `nft` fails.
    pub fn partition(&self, partition: Partition, from: &[IpAddr]) -> Result<(), String> {
        self.lose(partition, from, "")
    }

    /// Drops all traffic on existing connections with these addresses, like a firewall that has lost its state. Both
    /// ends still consider the connections open. New connections work.
    ///
    /// # Errors
    ///
    /// Returns an error if `nft` fails.
    pub fn make_half_open(&self, with: &[IpAddr]) -> Result<(), String> {
        self.lose(Partition::Both, with, "ct state invalid")
    }

    fn lose(&self, partition: Partition, peers: &[IpAddr], what: &str) -> Result<(), String> {
        let peers = peers.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let only = |side: &str| if peers.is_empty() { String::new() } else { format!("ip {side} {{ {peers} }}") };
        let mut rules = "flush ruleset; add table inet cut; ".to_owned();
        let ways = [
            ("input", "iifname", "saddr", partition.drops_inbound()),
            ("output", "oifname", "daddr", partition.drops_outbound()),
        ];
        for (hook, device, side, _) in ways.into_iter().filter(|(.., is_cut)| *is_cut) {
            rules += &format!("add chain inet cut {hook} {{ type filter hook {hook} priority 0; }}; ");
            rules += &format!("add rule inet cut {hook} {device} != lo {} {what} drop; ", only(side));
        }
        self.nft(&rules)
    }

    /// Removes all packet filter rules, healing any partition.
    ///
    /// # Errors
    ///
    /// Returns an error if `nft` fails.
    pub fn join(&self) -> Result<(), String> {
        self.nft("flush ruleset")
    }

    fn nft(&self, rules: &str) -> Result<(), String> {
        ran(Command::new("ip").args(["netns", "exec", &self.name(), "nft", rules]))
    }

    fn run(&self, command: &str) -> Result<(), String> {
        run(&format!("ip netns exec {self} {command}"))
    }

    fn name(&self) -> String {
        format!("n{}", self.number)
    }
}

impl fmt::Display for Namespace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name())
    }
}

fn run(command: &str) -> Result<(), String> {
    let mut words = command.split(' ');
    ran(Command::new(words.next().unwrap_or_default()).args(words))
}

fn ran(command: &mut Command) -> Result<(), String> {
    let said = format!("{command:?}");
    let output = command.output().map_err(|error| format!("{said}: {error}"))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(format!("{said}: {}", String::from_utf8_lossy(&output.stderr).trim())),
    }
}
