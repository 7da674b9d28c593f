//! The fixed layout of a simulated cluster: its machines, their addresses, and the number of shards.

/// The index of a machine.
pub type MachineId = usize;

/// The number of machines that can run a node. Their IDs are `0..NODE_MACHINES`.
pub const NODE_MACHINES: usize = 8;
/// The machine that runs all clients.
pub const CLIENT_MACHINE: MachineId = NODE_MACHINES;
/// The number of shards with which the cluster is created.
pub const SHARDS: u32 = 3;

/// Returns the address of the node on `machine`.
pub fn address(machine: MachineId) -> String {
    format!("n{}:7600", machine + 1)
}

/// Returns the machine that has `address`.
pub fn machine_of(address: &str) -> Option<MachineId> {
    address.strip_prefix('n')?.strip_suffix(":7600")?.parse::<usize>().ok()?.checked_sub(1)
}
