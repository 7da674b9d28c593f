//! The error for a rejected control command.

/// The reason why the control group rejected a command. The state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ControlRefusal {
    /// The command is invalid in any state.
    #[error("{0}")]
    Invalid(String),
    /// The command names a node, shard or policy that does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The command conflicts with the current state.
    #[error("{0}")]
    Conflict(String),
}
