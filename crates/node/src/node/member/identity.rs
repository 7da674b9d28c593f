//! Checks that the control state still lists this node, at the address that it advertises.

use quorate_core::NodeId;

use super::error::MemberError;
use crate::control::ControlState;
use crate::node::member_file::MemberFile;

/// Fails if the control state shows that node `me` was removed, whatever its disk still holds.
pub(in crate::node) fn ensure_not_removed(me: NodeId, state: &ControlState) -> Result<(), MemberError> {
    // A node that joined also replays states from before its ID was assigned, which do not list it.
    if state.last_node < me || state.nodes.contains_key(&me) {
        return Ok(());
    }
    Err(MemberError::Removed(me))
}

/// Checks that `advertise` is the address that the cluster recorded for this node. A different address suggests a
/// copied data directory.
pub(super) fn ensure_address_unchanged(
    me: NodeId,
    member_file: &MemberFile,
    state: &ControlState,
    advertise: &str,
) -> Result<(), MemberError> {
    let reported = member_file.members_with_ids().find(|(node, _)| *node == me).map(|(_, address)| address);
    match state.nodes.get(&me).map(|node| &node.address).or(reported) {
        Some(known) if known != advertise => {
            Err(MemberError::AddressMismatch { node: me, known: known.clone(), advertise: advertise.to_owned() })
        }
        _ => Ok(()),
    }
}
