//! Policies (named rate limiting rules) and sets of them.
//!
//! A policy that passes [`PolicyDef::validate`] can be evaluated indefinitely without overflow. An out-of-range policy
//! is rejected when it is applied, never later.

mod algorithm;
pub(crate) mod amendment;
mod calendar;
mod calendar_fields;
mod compatibility;
mod def;
pub mod fields;
pub mod file;
mod modes;
mod override_fields;
mod overrides;
mod plans;
mod portion;
mod problem;
mod set;
mod setting;
pub(crate) mod stored;
mod subscription;
mod suggest;
mod sync;
mod validate;
mod values;
mod write;

pub use algorithm::AlgorithmDef;
pub use calendar::{Anchor, Calendar, InvalidAnchor, Period};
pub use compatibility::page::combinations_page;
pub use def::PolicyDef;
pub use modes::{Mode, OnFull, OnUnavailable};
pub use overrides::Override;
pub use plans::{Assignment, PlanLimit};
pub use portion::Portion;
pub use problem::{FieldProblem, PolicyProblems};
pub use set::PolicyDefs;
pub use setting::SettingValue;
#[allow(deprecated)]
#[doc(hidden)]
pub use stored::{Algorithm, Policy, PolicyCatalog, PolicyOptions, PolicySet, PolicySpec};
pub use subscription::{ChangeTime, PlanChange, ScheduledChange, Subscription};
pub use sync::{InvalidRevision, NextPlan, PlanSync, Revision};
