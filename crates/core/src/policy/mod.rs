//! Policies (named rate limiting rules) and sets of them.
//!
//! A policy that passes [`PolicyDef::validate`] can be evaluated indefinitely without overflow. An out-of-range policy
//! is rejected when it is applied, never later.

mod algorithm;
mod calendar;
mod calendar_fields;
mod change;
mod compatibility;
pub(crate) mod def;
pub mod fields;
pub mod file;
mod modes;
pub(crate) mod options;
mod override_fields;
mod overrides;
mod plans;
mod portion;
mod problem;
mod retention;
mod set;
mod setting;
mod subscription;
mod suggest;
mod sync;
mod validate;
mod values;
mod write;

pub use algorithm::AlgorithmDef;
pub(crate) use calendar::OwnPeriod;
pub use calendar::{Anchor, Calendar, InvalidAnchor, Period};
pub use change::PolicyChange;
pub use compatibility::page::combinations_page;
pub use def::PolicyDef;
pub use modes::{Mode, OnFull, OnUnavailable};
pub use overrides::Override;
pub use plans::{Assignment, PlanLimit};
pub use portion::Portion;
pub use problem::{FieldProblem, PolicyProblems};
pub use set::PolicyDefs;
pub use setting::SettingValue;
pub use subscription::{ChangeTime, PlanChange, ScheduledChange, Subscription};
pub use sync::{InvalidRevision, NextPlan, PlanSync, Revision};
