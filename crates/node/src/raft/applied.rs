//! The result of applying a log entry, which is returned to the proposer on this node.

use crate::control::ControlAnswer;

/// The response to a proposal. Followers, and entries without a proposal, produce [`Applied::None`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Applied {
    /// No response: the entry is blank or a membership, or no caller is waiting.
    #[default]
    None,
    /// The response of a shard.
    Shard(quorate_core::Applied),
    /// The response of the control group.
    Control(ControlAnswer),
}
