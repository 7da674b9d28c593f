//! Names from release 0.1.0, kept so that code written against it still compiles.

#[doc(hidden)]
#[deprecated(note = "renamed to `Micros`")]
pub use quorate_core::Micros as Span;

use crate::builder::ClientBuilder;
#[doc(hidden)]
#[deprecated(note = "renamed to `InFlightGuard`")]
pub use crate::local::in_flight::InFlightGuard as Place;
#[doc(hidden)]
#[deprecated(note = "renamed to `InFlightLimit`")]
pub use crate::local::in_flight::InFlightLimit as Ceiling;
#[doc(hidden)]
#[deprecated(note = "renamed to `CheckSpec`")]
pub use crate::types::check_spec::CheckSpec as Question;

impl ClientBuilder {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `identify_as_node`")]
    pub fn of_node(self) -> Self {
        self.identify_as_node()
    }
}
