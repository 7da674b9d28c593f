//! Names from release 0.1.0, kept so that existing code compiles.

use crate::convert::FramePacker;

impl FramePacker {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `with_capacity`")]
    pub fn with_room(checks: usize, key_bytes: usize) -> FramePacker {
        FramePacker::with_capacity(checks, key_bytes)
    }
}
