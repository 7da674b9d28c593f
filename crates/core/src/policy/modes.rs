//! The choices of a policy: its mode, and its handling of an outage and of a full table.

/// The enforcement mode of a policy.
///
/// ```
/// assert_eq!(quorate_core::Mode::default(), quorate_core::Mode::Enforce);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// The policy denies checks that exceed the limit.
    #[default]
    Enforce,
    /// The policy is evaluated and reported, but never denies a check.
    Shadow,
    /// The policy is not evaluated.
    Disabled,
}

/// The client's fallback if the cluster does not respond in time.
///
/// ```
/// assert_eq!(quorate_core::OnUnavailable::default(), quorate_core::OnUnavailable::FailClosed);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnUnavailable {
    /// Grant the check and mark the decision as degraded.
    FailOpen,
    /// Fail the check with an error, which is distinct from a denial.
    #[default]
    FailClosed,
    /// Decide in the client process, against its share of the limit, and mark the decision as degraded.
    Local {
        /// The share in parts per million, 1 to 1,000,000. `None` divides the limit equally among the live clients.
        share_ppm: Option<u32>,
    },
}

/// The handling of a new key if the shard's table is full and no key of a shadow-mode or disabled policy can be
/// evicted.
///
/// ```
/// assert_eq!(quorate_core::OnFull::default(), quorate_core::OnFull::Refuse);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnFull {
    /// Fail the check with the error `table_full`.
    #[default]
    Refuse,
    /// Sample a few keys, evict the one closest to full recovery, and mark the decision as degraded.
    Evict,
}

impl Mode {
    pub(super) const ALL: &[Mode] = &[Mode::Enforce, Mode::Shadow, Mode::Disabled];

    /// Returns the mode's name in a policy file.
    pub fn name(self) -> &'static str {
        match self {
            Mode::Enforce => "enforce",
            Mode::Shadow => "shadow",
            Mode::Disabled => "disabled",
        }
    }
}

impl OnUnavailable {
    pub(super) const ALL: &[OnUnavailable] = &[Self::FailOpen, Self::FailClosed, Self::Local { share_ppm: None }];

    /// Returns the fallback's name in a policy file.
    pub fn name(self) -> &'static str {
        match self {
            OnUnavailable::FailOpen => "fail_open",
            OnUnavailable::FailClosed => "fail_closed",
            OnUnavailable::Local { .. } => "local",
        }
    }
}

impl OnFull {
    pub(super) const ALL: &[OnFull] = &[OnFull::Refuse, OnFull::Evict];

    /// Returns the choice's name in a policy file.
    pub fn name(self) -> &'static str {
        match self {
            OnFull::Refuse => "refuse",
            OnFull::Evict => "evict",
        }
    }
}
