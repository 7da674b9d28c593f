//! A policy, and the table of its fields. The table drives parsing, writing, listings and the encoding of options.

use super::SettingValue::{self, Count, Duration, Flag, Share, Text};
use super::calendar::WEEKDAYS;
use super::values::{Given, Rejection};
use super::{AlgorithmDef, Calendar, Mode, OnFull, OnUnavailable, Override, Period, PlanLimit, Portion};
use crate::caps;
use crate::ids::PolicyId;
use crate::units::{Cost, Micros};

/// A named rate limiting rule, with all its settings. `docs/policies.md` describes them.
///
/// ```
/// use quorate_core::{AlgorithmDef, Micros, PolicyDef, Portion};
/// let mut policy = PolicyDef::new("api", AlgorithmDef::FixedWindow { limit: 1_000, window: Micros(1_000_000) });
/// policy.escrow = Some(Portion::Ppm(10_000));
/// assert_eq!(policy.escrow_units(), 10);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyDef {
    /// The ID assigned by the control group, or 0 before one is assigned.
    pub id: PolicyId,
    /// The name: 1 to 128 bytes of ASCII letters, digits and `- _ . /`.
    pub name: String,
    /// The algorithm and its parameters.
    pub algorithm: AlgorithmDef,
    /// Whether the policy is enforced, only reported, or disabled.
    pub mode: Mode,
    /// The highest cost of one check. A more expensive check is rejected as invalid.
    pub max_cost: Option<Cost>,
    /// The client's fallback if the cluster is unavailable.
    pub on_unavailable: OnUnavailable,
    /// The handling of a new key if the table is full.
    pub on_full: OnFull,
    /// Free text for operators. It has no effect on decisions.
    pub description: String,
    /// The most units of one key that a leader may grant before they are committed.
    pub escrow: Option<Portion>,
    /// The most units of one key that one client may hold and spend locally.
    pub lease: Option<Portion>,
    /// Whether a check may have a caller-supplied limit.
    pub caller_limit: bool,
    /// Whether a call that starts a key's window or log may supply the window's length, up to the policy's.
    pub caller_window: bool,
    /// The time for which a key is locked out after a denial.
    pub block_for: Option<Micros>,
    /// Whether nodes include the policy's keys in their tracking of the busiest keys.
    pub track_keys: bool,
    /// Whether shards keep each key's text and the totals of its ended windows, so that usage can be listed.
    pub record_usage: bool,
    /// The time after its end for which a recorded window can still be corrected: at most a day. A cluster
    /// [fills in](Self::with_retention) the default.
    pub final_after: Option<Micros>,
    /// Whether keys may hold prepaid units, which they spend beyond their limit.
    pub credits: bool,
    /// The time after their end for which a key keeps its totals: at most 400 days. A cluster fills in the default.
    pub keep_usage: Option<Micros>,
    /// The numbers of the plans that name this policy, in the order of the plans' names.
    pub plans: Vec<PlanLimit>,
}

/// The default of each field.
pub(crate) const DEFAULTS: PolicyDef = PolicyDef {
    id: PolicyId(0),
    name: String::new(),
    algorithm: AlgorithmDef::FixedWindow { limit: 0, window: Micros(0) },
    mode: Mode::Enforce,
    max_cost: None,
    on_unavailable: OnUnavailable::FailClosed,
    on_full: OnFull::Refuse,
    description: String::new(),
    escrow: None,
    lease: None,
    caller_limit: false,
    caller_window: false,
    block_for: None,
    track_keys: true,
    record_usage: false,
    final_after: None,
    credits: false,
    keep_usage: None,
    plans: Vec::new(),
};

impl PolicyDef {
    /// Creates an enforced policy with all other settings at their defaults.
    pub fn new(name: impl Into<String>, algorithm: AlgorithmDef) -> Self {
        PolicyDef { name: name.into(), algorithm, ..DEFAULTS }
    }

    /// Returns the policy with this ID.
    #[must_use]
    pub fn with_id(self, id: PolicyId) -> Self {
        PolicyDef { id, ..self }
    }

    /// Returns `final_after`. A stored policy that lacks it has an hour with `credits`, and otherwise 0.
    pub fn closing_time(&self) -> Micros {
        self.final_after.unwrap_or(if self.credits { caps::RESERVATION } else { Micros(0) })
    }

    /// Returns whether the policy has `credits`, and `value` would give a key a window other than that of its total.
    #[doc(hidden)]
    pub fn excludes_override(&self, value: &Override) -> bool {
        self.credits && (value.window.is_some() || (value.anchor.is_some() && value.until.is_some()))
    }

    /// Returns the escrow of a key without an override in units, or 0 if there is none.
    pub fn escrow_units(&self) -> u64 {
        self.escrow.map_or(0, |escrow| escrow.of(self.algorithm.size()))
    }

    /// Returns the escrow in parts per million if it refers to the limit of each check, as it does with `caller_limit`.
    pub(crate) fn caller_escrow_ppm(&self) -> Option<u32> {
        match self.escrow {
            Some(Portion::Ppm(ppm @ 1..)) if self.caller_limit => Some(ppm),
            _ => None,
        }
    }

    /// Returns whether a leader can grant any check early.
    pub(crate) fn has_escrow(&self) -> bool {
        self.escrow_units() > 0 || self.caller_escrow_ppm().is_some()
    }

    /// Returns the largest lease in units, or 0 if leases are off.
    pub fn lease_units(&self) -> u64 {
        self.lease.map_or(0, |lease| lease.of(self.algorithm.size()))
    }

    /// Returns every field of a policy file but `name`, in the order in which they are written. A field that is not
    /// set, or that belongs to another algorithm, has no value.
    pub fn settings(&self) -> impl Iterator<Item = (&'static str, Option<SettingValue>)> {
        FIELDS.iter().map(|row| (row.name, (row.show)(self)))
    }

    /// Returns the options that differ from their defaults, apart from those that are parameters of an algorithm.
    pub fn options(&self) -> impl Iterator<Item = (&'static str, SettingValue)> {
        self.written(Row::is_option).map(|(row, value)| (row.name, value))
    }

    /// Returns those of the `selected` fields that a policy file must have to define this policy.
    pub(super) fn written(&self, selected: fn(&Row) -> bool) -> impl Iterator<Item = (&'static Row, SettingValue)> {
        let plain = PolicyDef::new("", self.algorithm.clone());
        FIELDS.iter().filter(move |row| selected(row)).filter_map(move |row| {
            let value = (row.show)(self)?;
            (matches!(row.role, Role::Parameter) || (row.show)(&plain).as_ref() != Some(&value)).then_some((row, value))
        })
    }
}

type Show = fn(&PolicyDef) -> Option<SettingValue>;
pub(super) type Read = fn(Given<'_>, &mut PolicyDef) -> Result<(), Rejection>;

/// One field of a policy file.
pub(super) struct Row {
    pub(super) name: &'static str,
    pub(super) show: Show,
    pub(super) role: Role,
}

/// The kind of a field, with the function that sets it.
pub(super) enum Role {
    /// The algorithm or one of its parameters, which are read together.
    Parameter,
    /// A [basic](PolicyDef::basic) field.
    Basic(Read),
    /// An option that is one field of [`PolicyDef`].
    Option(OptionField),
    /// The plans, which a file has in tables of their own.
    Plans,
}

/// The storage of an option.
#[derive(Clone, Copy)]
pub(crate) struct OptionField {
    /// The option's permanent number in `codec::options`.
    pub(crate) number: u8,
    /// The first shard version that has the option.
    pub(crate) since: u32,
    pub(crate) slot: Slot,
}

/// An option's field, by its type.
#[derive(Clone, Copy)]
pub(crate) enum Slot {
    Flag(Accessor<bool>),
    Duration(Accessor<Option<Micros>>),
    Portion(Accessor<Option<Portion>>),
}

#[derive(Clone, Copy)]
pub(crate) struct Accessor<T> {
    pub(crate) get: fn(&PolicyDef) -> T,
    pub(crate) set: fn(&mut PolicyDef, T),
}

impl Slot {
    fn show(self, policy: &PolicyDef) -> Option<SettingValue> {
        match self {
            Slot::Flag(field) => Some(Flag((field.get)(policy))),
            Slot::Duration(field) => (field.get)(policy).map(Duration),
            Slot::Portion(field) => (field.get)(policy).filter(|it| !it.is_zero()).map(SettingValue::Portion),
        }
    }

    /// Sets the field from a policy file, in which 0 means none.
    pub(super) fn read(self, given: Given<'_>, policy: &mut PolicyDef) -> Result<(), Rejection> {
        match self {
            Slot::Flag(field) => (field.set)(policy, given.boolean()?),
            Slot::Duration(field) => (field.set)(policy, Some(given.duration()?).filter(|it| it.0 != 0)),
            Slot::Portion(field) => (field.set)(policy, Some(given.portion()?).filter(|it| !it.is_zero())),
        }
        Ok(())
    }

    pub(super) fn reset(self, policy: &mut PolicyDef) {
        match self {
            Slot::Flag(field) => (field.set)(policy, (field.get)(&DEFAULTS)),
            Slot::Duration(field) => (field.set)(policy, None),
            Slot::Portion(field) => (field.set)(policy, None),
        }
    }
}

/// Returns the storage of each option that is one field of [`PolicyDef`].
pub(crate) fn option_fields() -> impl Iterator<Item = OptionField> {
    FIELDS.iter().filter_map(|row| if let Role::Option(field) = row.role { Some(field) } else { None })
}

/// Expands to the [`Row`] of an option.
macro_rules! option {
    ($field:ident: $slot:ident, number $number:literal, since $since:literal) => {{
        const SLOT: Slot = Slot::$slot(Accessor { get: |policy| policy.$field, set: |policy, it| policy.$field = it });
        let role = Role::Option(OptionField { number: $number, since: $since, slot: SLOT });
        Row { name: stringify!($field), show: |policy| SLOT.show(policy), role }
    }};
}

impl Row {
    pub(super) fn is_option(&self) -> bool {
        matches!(self.role, Role::Option(_) | Role::Plans)
    }

    const fn parameter(name: &'static str, show: Show) -> Row {
        Row { name, show, role: Role::Parameter }
    }
}

/// The algorithms' names.
pub(super) const ALGORITHMS: [&str; 6] =
    ["fixed_window", "sliding_log", "sliding_counter", "token_bucket", "leaky_bucket", "concurrency"];

/// The value of `align` for windows that start at a key's first use.
pub(super) const FIRST_USE: &str = "first_use";

/// The setting that shows a policy's plans. A file has them in tables of their own.
pub(super) const PLANS: &str = "plans";

pub(super) const FIELDS: &[Row] = &[
    Row::parameter("algorithm", |policy| text(policy.algorithm.name())),
    Row::parameter("limit", |policy| units(policy, "limit")),
    Row::parameter("window", |policy| match &policy.algorithm {
        AlgorithmDef::CalendarWindow { .. } | AlgorithmDef::Concurrency { .. } => None,
        algorithm => algorithm.window().map(Duration),
    }),
    Row::parameter("align", |policy| text(FIRST_USE).filter(|_| policy.algorithm.is_first_use())),
    Row::parameter("calendar", |policy| text(policy.algorithm.calendar()?.period().name())),
    Row::parameter("timezone", |policy| text(policy.algorithm.calendar()?.timezone())),
    Row::parameter("starts_on", |policy| policy.algorithm.calendar().and_then(starts_on)),
    Row::parameter("anchor", |policy| Some(Text(policy.algorithm.calendar()?.anchor()?.to_string()))),
    Row::parameter("ttl", |policy| {
        policy.algorithm.window().filter(|_| policy.algorithm.is_concurrency()).map(Duration)
    }),
    Row::parameter("capacity", |policy| units(policy, "capacity")),
    Row::parameter("queue", |policy| units(policy, "queue")),
    Row::parameter("refill", |policy| units(policy, "capacity").and(policy.algorithm.rate()).map(SettingValue::Rate)),
    Row::parameter("rate", |policy| units(policy, "queue").and(policy.algorithm.rate()).map(SettingValue::Rate)),
    option!(escrow: Portion, number 0, since 3),
    option!(lease: Portion, number 1, since 3),
    option!(caller_limit: Flag, number 3, since 3),
    option!(caller_window: Flag, number 11, since 4),
    option!(block_for: Duration, number 4, since 3),
    option!(track_keys: Flag, number 6, since 3),
    option!(record_usage: Flag, number 7, since 4),
    option!(final_after: Duration, number 12, since 5),
    option!(keep_usage: Duration, number 14, since 6),
    option!(credits: Flag, number 13, since 6),
    Row { name: PLANS, show: plans, role: Role::Plans },
    Row {
        name: "mode",
        show: |policy| text(policy.mode.name()),
        role: Role::Basic(|given, policy| given.choice(Mode::ALL, Mode::name).map(|it| policy.mode = it)),
    },
    Row {
        name: "max_cost",
        show: |policy| Some(Count(policy.max_cost?.get())),
        role: Role::Basic(|given, policy| given.cost().map(|it| policy.max_cost = Some(it))),
    },
    Row {
        name: "on_unavailable",
        show: |policy| text(policy.on_unavailable.name()),
        role: Role::Basic(|given, policy| {
            given.choice(OnUnavailable::ALL, OnUnavailable::name).map(|it| policy.on_unavailable = it)
        }),
    },
    Row {
        name: "share",
        show: |policy| match policy.on_unavailable {
            OnUnavailable::Local { share_ppm } => share_ppm.map(Share),
            _ => None,
        },
        role: Role::Basic(|given, policy| {
            given.share_ppm().map(|it| policy.on_unavailable = OnUnavailable::Local { share_ppm: Some(it) })
        }),
    },
    Row {
        name: "on_full",
        show: |policy| text(policy.on_full.name()),
        role: Role::Basic(|given, policy| given.choice(OnFull::ALL, OnFull::name).map(|it| policy.on_full = it)),
    },
    Row {
        name: "description",
        show: |policy| text(&policy.description).filter(|_| !policy.description.is_empty()),
        role: Role::Basic(|given, policy| given.text().map(|it| policy.description = it.to_owned())),
    },
];

fn text(text: &str) -> Option<SettingValue> {
    Some(Text(text.to_owned()))
}

fn units(policy: &PolicyDef, name: &str) -> Option<SettingValue> {
    let (own_name, units) = policy.algorithm.units();
    (own_name == name).then_some(Count(units))
}

fn plans(policy: &PolicyDef) -> Option<SettingValue> {
    let describe = |PlanLimit { plan, numbers }: &PlanLimit| {
        let numbers = Vec::from_iter(numbers.settings().into_iter().map(|(name, value)| format!("{name} = {value}")));
        if numbers.is_empty() { plan.clone() } else { format!("{plan} ({})", numbers.join(", ")) }
    };
    (!policy.plans.is_empty()).then(|| Text(policy.plans.iter().map(describe).collect::<Vec<_>>().join(", ")))
}

fn starts_on(calendar: &Calendar) -> Option<SettingValue> {
    match calendar.period() {
        _ if calendar.anchor().is_some() => None,
        Period::Week { starts_on } => text(WEEKDAYS[usize::from(starts_on) - 1]),
        Period::Month { starts_on } => Some(Count(starts_on.into())),
        Period::Day | Period::Quarter | Period::Year => None,
    }
}
