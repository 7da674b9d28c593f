//! The commands' calls to a cluster, made through the client crate. Each call returns the data of a view, or a
//! [`Failure`](crate::exit::Failure) with the matching exit code.

mod bench;
mod checks;
mod clients;
mod errors;
mod hashed_keys;
mod keys;
mod operations;
mod plain_secrets;
mod probes;
mod reservations;
mod unusable;

pub(crate) use self::bench::ClusterChecker;
pub(crate) use self::checks::{block, check, reset};
pub(crate) use self::clients::{admin, admin_at, prefer_other_nodes, rotate_endpoints, with_all_nodes};
pub(crate) use self::hashed_keys::{hashed_key, is_known};
pub(crate) use self::keys::*;
pub(crate) use self::operations::{
    PolicyUpdate, cluster, cluster_init, keep_shared_plans, policy_apply, policy_remove,
};
pub(crate) use self::plain_secrets::{move_to_hash, plain_secret_advice};
pub(crate) use self::probes::probe;
pub(crate) use self::reservations::{refund, reserve, settle};
