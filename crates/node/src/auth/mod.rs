//! Authentication and authorization: who is calling, what they may do, and the record of what they changed.
//!
//! ```text
//!  call ─► Gate: certificate or token ─► Principal ─► rules: may it make this call? ─► handler, with an Access
//!                                                                                        ├► permit: per policy
//!          a stream ends when its token does ◄───────────────────────────────────────────┤
//!                                                                                        └► audit
//! ```
//!
//! Invariants:
//! - `rules` is the only place that maps calls and operations to roles. A principal is refused anything else.
//! - A handler refuses a policy outside the caller's [`Scope`] before it looks the policy up, and leaves such policies
//!   out of its lists.
//! - A caller is refused only if this node is certain. A token that it may not have received yet is an outage.
//! - A token's text is never stored, logged or put into an error.
//! - The node that receives a call authorizes and audits it. It then forwards the call under its own certificate.
//! - The gate reads this node's control state, which may be behind. A handler that changes anything but a client's
//!   counters first catches up with the control group, and checks the caller again.

mod access;
mod advice;
mod audit;
mod body;
mod context;
mod gate;
mod insecure;
mod principal;
mod rules;
pub(crate) mod secret;
mod sessions;
#[cfg(test)]
mod tests;

pub(crate) use self::advice::{CREDENTIALS_REFUSED, SEVERAL_PRINCIPALS};
pub(crate) use crate::control::scope::Scope;
pub(crate) use access::Access;
pub(crate) use audit::{Action, block_detail, give_back_detail, log_entry, logs_keys, reset_detail};
pub(crate) use gate::{AuthMode, Gate};
pub(crate) use rules::Permission;
pub(crate) use sessions::SessionCipher;
