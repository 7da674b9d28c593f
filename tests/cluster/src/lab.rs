//! Machines of one's own: network namespaces that a bridge joins, each with an address, for nodes that are to be cut off.
//!
//! ```text
//!  the program, 10.7.0.254 ─ bridge ─┬─ 10.7.0.1, namespace n1: quorated
//!                                    ├─ 10.7.0.2, namespace n2: quorated
//! ```
//!
//! The program begins anew inside a network, a table of mounts and a table of processes that are its own. So all of it goes with
//! the program, however that ends: there is nothing to clean up, and nothing of the machine's own network is touched.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

/// Set for the program that is inside.
const INSIDE: &str = "QUORATE_LAB";
/// What it takes, and where Debian has it.
const TOOLS: [(&str, &str); 5] =
    [("unshare", "util-linux"), ("mount", "mount"), ("ip", "iproute2"), ("nft", "nftables"), ("sysctl", "procps")];

/// Which way nothing comes through.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// Neither way.
    Both,
    /// Nothing reaches the node; what it sends arrives.
    Inwards,
    /// Nothing that the node sends arrives; it hears everything.
    Outwards,
}

impl Cut {
    /// Whether what is sent to the node is lost.
    pub fn is_deaf(self) -> bool {
        self != Cut::Outwards
    }

    /// Whether what the node sends is lost.
    pub fn is_mute(self) -> bool {
        self != Cut::Inwards
    }
}

/// Begins this program anew inside, where it goes on after this call; outside it never does.
///
/// # Errors
///
/// What is missing for it, and how to have it.
pub fn enter() -> Result<(), String> {
    if std::env::var_os(INSIDE).is_some() {
        return furnish();
    }
    let path = std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin";
    let found = |tool: &str| std::env::split_paths(&path).any(|directory| directory.join(tool).is_file());
    let missing: Vec<&str> = TOOLS.iter().filter(|(tool, _)| !found(tool)).map(|(_, package)| *package).collect();
    if !missing.is_empty() {
        return Err(format!("this needs more of Debian: apt-get install {}", missing.join(" ")));
    }
    let program = std::env::current_exe().map_err(|error| format!("cannot tell where this program is: {error}"))?;
    let mut unshare = Command::new("unshare");
    unshare.args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    if !rustix::process::geteuid().is_root() {
        unshare.arg("--map-root-user");
    }
    unshare.arg(program).args(std::env::args_os().skip(1)).env(INSIDE, "1").env("PATH", &path);
    Err(format!("unshare: {}", unshare.exec()))
}

/// The bridge, and a place for the names of namespaces.
fn furnish() -> Result<(), String> {
    run("mount -t tmpfs lab /run")?;
    run("ip link set lo up")?;
    run("ip link add lab type bridge")?;
    run("ip address add 10.7.0.254/24 dev lab")?;
    run("ip link set lab up")
}

/// A tmpfs of that many bytes on a directory that is there.
///
/// # Errors
///
/// It cannot be mounted.
pub fn small_disk(at: &Path, bytes: u64) -> Result<(), String> {
    run(&format!("mount -t tmpfs -o size={bytes} lab {}", at.display()))
}

/// Takes it away again, with all that is on it.
///
/// # Errors
///
/// It is in use, or there is none.
pub fn no_disk(at: &Path) -> Result<(), String> {
    run(&format!("umount {}", at.display()))
}

/// A namespace with an address.
#[derive(Debug)]
pub struct Machine {
    number: u8,
}

impl Machine {
    /// The machine of that number, from 1 on: as new, if it was there before.
    ///
    /// # Errors
    ///
    /// The system does not let it be made.
    pub fn new(number: u8) -> Result<Machine, String> {
        let machine = Machine { number };
        if !Path::new("/run/netns").join(machine.name()).exists() {
            let address = machine.address();
            run(&format!("ip netns add {machine}"))?;
            run(&format!("ip link add to-{machine} type veth peer name eth0 netns {machine}"))?;
            run(&format!("ip link set to-{machine} master lab up"))?;
            machine.run(&format!("ip address add {address}/24 dev eth0"))?;
            machine.run("ip link set eth0 up")?;
            machine.run("ip link set lo up")?;
            // What belongs to no connection that it knows is lost on such a machine, once it looks.
            machine.run("sysctl -q net.netfilter.nf_conntrack_tcp_loose=0")?;
        }
        machine.join()?;
        Ok(machine)
    }

    /// Where it is reached.
    pub fn address(&self) -> IpAddr {
        IpAddr::V4(Ipv4Addr::new(10, 7, 0, self.number))
    }

    /// A command that runs that program on it.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name()]).arg(program);
        command
    }

    /// Cuts it off from these addresses; from all, if there are none.
    ///
    /// # Errors
    ///
    /// The system does not let it be done.
    pub fn cut(&self, cut: Cut, from: &[IpAddr]) -> Result<(), String> {
        self.lose(cut, from, "")
    }

    /// Loses all that is sent, either way, on the connections that there are with these addresses, as when a firewall in between has
    /// forgotten them: each end holds them for open. New ones are made.
    ///
    /// # Errors
    ///
    /// The system does not let it be done.
    pub fn forget(&self, with: &[IpAddr]) -> Result<(), String> {
        self.lose(Cut::Both, with, "ct state invalid")
    }

    fn lose(&self, cut: Cut, peers: &[IpAddr], what: &str) -> Result<(), String> {
        let peers = peers.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let only = |side: &str| if peers.is_empty() { String::new() } else { format!("ip {side} {{ {peers} }}") };
        let mut rules = "flush ruleset; add table inet cut; ".to_owned();
        let ways = [("input", "iifname", "saddr", cut.is_deaf()), ("output", "oifname", "daddr", cut.is_mute())];
        for (hook, device, side, _) in ways.into_iter().filter(|(.., is_cut)| *is_cut) {
            rules += &format!("add chain inet cut {hook} {{ type filter hook {hook} priority 0; }}; ");
            rules += &format!("add rule inet cut {hook} {device} != lo {} {what} drop; ", only(side));
        }
        self.nft(&rules)
    }

    /// Joins it to all again.
    ///
    /// # Errors
    ///
    /// The system does not let it be done.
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

impl fmt::Display for Machine {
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
