//! Forwarders for methods that release 0.1.0 had under other names.

use crate::bench::url::target::{Target, Template};

impl Template {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `distinguishes_callers`")]
    pub fn tells_callers_apart(&self) -> bool {
        self.distinguishes_callers()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `for_caller`")]
    pub fn of(&self, caller: usize) -> Result<Target, String> {
        self.for_caller(caller)
    }
}
