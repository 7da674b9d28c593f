//! Paths and methods from release 0.1.0, kept so that existing callers compile. No code in this crate uses them.
//!
//! An alias whose old path is inside a module that still exists is in that module's own `compat`, so that no other
//! module imports this one.

mod services;
mod storage;

use std::io;
use std::path::Path;

pub use self::storage::*;
use crate::control::parts::Parts;
use crate::control::{ControlCommand, ControlState, SledControlStore};
use crate::node::Node;
#[doc(hidden)]
#[deprecated(note = "moved to `node::process`")]
pub use crate::node::process;

/// Re-exports each item under its released name, hidden from the docs. A hidden item counts as public API only if it
/// is also deprecated.
macro_rules! renamed {
    ($($($new:ident)::+ as $old:ident;)+) => {$(
        #[doc(hidden)]
        #[deprecated(note = "renamed or moved; use the item that this re-exports")]
        pub use $($new)::+ as $old;
    )+};
}

impl ControlCommand {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `required_version`")]
    pub fn needs(&self) -> u32 {
        self.required_version()
    }
}

impl ControlState {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `is_initialized`")]
    pub fn is_born(&self) -> bool {
        self.is_initialized()
    }
}

impl SledControlStore {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `read_copy`")]
    pub async fn look(path: &Path, aside: &Path) -> io::Result<Option<Parts>> {
        Self::read_copy(path, aside).await
    }
}

impl Node {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `transfer_leaderships`")]
    pub async fn hand_over(&self) {
        self.transfer_leaderships().await;
    }
}
