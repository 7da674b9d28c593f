//! *Nodes come and go*: a number is one node's for ever. A node that lost its disk has forgotten what it voted, and gets another.

use quorate_core::NodeId;

use super::Found;
use crate::net::Machine;
use crate::tap::Seen;

/// A node of that number runs on that machine, whose disk was emptied so often.
pub fn runs(seen: &mut Seen, node: NodeId, machine: Machine, wipes: u64) -> Found {
    let home = (machine, wipes);
    match *seen.homes.entry(node).or_insert(home) {
        known if known == home => Ok(()),
        known => Err(format!("{node} runs on the disk {home:?}, and ran on {known:?}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_on_another_disk_is_found() {
        let mut seen = Seen::default();
        assert_eq!(runs(&mut seen, NodeId(3), 2, 0), Ok(()));
        assert_eq!(runs(&mut seen, NodeId(3), 2, 0), Ok(()));
        assert!(runs(&mut seen, NodeId(3), 2, 1).is_err());
        assert!(runs(&mut seen, NodeId(3), 1, 0).is_err());
    }
}
