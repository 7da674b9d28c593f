//! The API of earlier releases, as a facade over the current one.

#![allow(deprecated, missing_docs)]

use std::path::Path;

use quorate_core::policy::file;
use quorate_core::{Policy, PolicyDef, PolicySpec};

use crate::bench::url::target::{Target, Template};
use crate::policies::{PolicyFileError, read_with};
use crate::views::policy::{ChangeView, OptionsView, PolicySetView, PolicyView};

#[doc(hidden)]
#[deprecated(note = "use `read_file`")]
pub fn read(file: &Path) -> Result<Vec<Policy>, PolicyFileError> {
    read_with(file::parse, file)
}

#[doc(hidden)]
#[deprecated(note = "use `read_file`")]
pub fn read_specs(file: &Path) -> Result<Vec<PolicySpec>, PolicyFileError> {
    read_with(file::parse_specs, file)
}

fn def(policy: &(impl Clone + Into<PolicyDef>)) -> PolicyDef {
    policy.clone().into()
}

impl From<&Policy> for PolicyView {
    fn from(policy: &Policy) -> Self {
        Self::from(&def(policy))
    }
}

impl From<&PolicySpec> for PolicyView {
    fn from(spec: &PolicySpec) -> Self {
        Self::from(&def(spec))
    }
}

impl From<&PolicySpec> for OptionsView {
    fn from(spec: &PolicySpec) -> Self {
        Self::from(&def(spec))
    }
}

impl PolicySetView {
    #[doc(hidden)]
    #[deprecated(note = "use `of`")]
    pub fn new<'a>(version: u64, policies: impl IntoIterator<Item = &'a Policy>) -> PolicySetView {
        PolicySetView::of(version, &policies.into_iter().map(def).collect::<Vec<_>>())
    }

    #[doc(hidden)]
    #[deprecated(note = "use `of`")]
    pub fn of_specs(version: u64, specs: &[PolicySpec]) -> PolicySetView {
        PolicySetView::of(version, &specs.iter().map(def).collect::<Vec<_>>())
    }
}

impl ChangeView {
    #[doc(hidden)]
    #[deprecated(note = "use `of`")]
    pub fn new(name: String, change: &'static str, old_and_new: Option<(&Policy, &Policy)>) -> ChangeView {
        let defs = old_and_new.map(|(old, new)| (def(old), def(new)));
        ChangeView::of(name, change, defs.as_ref().map(|(old, new)| (old, new)))
    }

    #[doc(hidden)]
    #[deprecated(note = "use `of`")]
    pub fn of_specs(name: String, change: &'static str, old_and_new: Option<(&PolicySpec, &PolicySpec)>) -> ChangeView {
        let defs = old_and_new.map(|(old, new)| (def(old), def(new)));
        ChangeView::of(name, change, defs.as_ref().map(|(old, new)| (old, new)))
    }
}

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
