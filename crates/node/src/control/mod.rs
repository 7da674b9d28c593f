//! The control group: a Raft group that spans all nodes and replicates the cluster's metadata.
//!
//! Its state holds the nodes, the shards with their hash ranges and replicas, the policies with their history, the
//! secrets, the tokens, the revoked certificates and the audit log. Every node watches this state to start and stop its
//! replicas, install new policies in the shards that it leads, and update its clients. The state changes only through a
//! [`ControlCommand`] passed to [`ControlState::apply`], which is deterministic.
//!
//! [`placement`] plans splits and the moves of replicas and leaderships, and `voters` selects the control group's voters. The
//! cluster version determines which [`Feature`]s may be used.

pub(crate) mod audit;
pub(crate) mod backups;
pub(crate) mod command;
mod erasures;
pub(crate) mod majority;
mod membership;
pub(crate) mod outlook;
pub(crate) mod parts;
pub(crate) mod placement;
pub(crate) mod policies;
mod refusal;
mod revisions;
pub(crate) mod revocations;
pub(crate) mod scope;
mod splits;
pub(crate) mod state;
pub(crate) mod store;
pub(crate) mod tokens;
mod topology;
mod version;
mod voters;

pub use command::{COMMANDS_VERSION, ControlCommand, Genesis, PutPolicies};
pub(crate) use policies::{Change, ChangeKind};
pub(crate) use splits::Split;
pub(crate) use state::ControlRefusal;
pub use state::{ControlAnswer, ControlState, MembershipState, NodeInfo, ShardInfo};
pub(crate) use store::{CONTROL_DIR, SledControlStore, StoreError};
pub use store::{ControlStore, MemoryControlStore};
pub(crate) use tokens::Token;
pub(crate) use version::Feature;
pub use version::SERVING_VERSION;
