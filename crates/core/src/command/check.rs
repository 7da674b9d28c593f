//! One form for all commands that evaluate a check.
//!
//! [`ShardCommand::Check`] is the usual check, on which the fast paths match. [`ShardCommand::GeneralCheck`] is any other.
//! [`ShardCommand::from_check`] builds either, and a [`CheckCommand`] reads either.

use super::{Check, ShardCommand};
use crate::floor::Floor;
use crate::units::Micros;
use crate::version::ShardVersion;

/// A pattern for the commands that are a [`CheckCommand`].
macro_rules! any_check {
    () => {
        ShardCommand::Check(_) | ShardCommand::GeneralCheck { .. }
    };
}
pub(crate) use any_check;

/// The optional members of one limit of a call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LimitOptions {
    /// The caller's limit. Of several for one key, the smallest counts.
    pub limit: Option<u64>,
    /// The caller's window. Of several for one key, the longest counts.
    pub window: Option<Micros>,
    /// Of several for one key, the largest counts.
    pub floor: Floor,
    /// Whether a reservation charges the limit as a check does. Of several for one key, all must agree.
    pub is_fixed: bool,
}

impl LimitOptions {
    /// Returns whether no member is set.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.limit.is_none() && self.window.is_none() && !self.has_floor_or_fixed()
    }

    /// Returns whether the limit has a floor or is a fixed part.
    #[inline]
    pub fn has_floor_or_fixed(&self) -> bool {
        !self.floor.is_none() || self.is_fixed
    }
}

/// The way in which a granted check is charged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckKind {
    /// A check or a peek.
    Check,
    /// A reservation with this time to live.
    Reserve(Micros),
    /// A reservation that a client spends locally. Its limits have no options.
    Lease(Micros),
}

impl CheckKind {
    /// Returns the time to live of a reservation or a lease.
    #[inline]
    pub fn ttl(self) -> Option<Micros> {
        match self {
            CheckKind::Check => None,
            CheckKind::Reserve(ttl) | CheckKind::Lease(ttl) => Some(ttl),
        }
    }
}

/// A check, peek, reservation or lease.
#[derive(Clone, Copy, Debug)]
pub struct CheckCommand<'a> {
    check: &'a Check,
    kind: CheckKind,
    options: &'a [LimitOptions],
}

impl ShardCommand {
    /// Returns the command that evaluates `check`. `options` is empty, or has one element for each of the check's limits.
    ///
    /// # Panics
    /// Panics if a lease has options, or if there are more or fewer options than limits.
    pub fn from_check(check: Check, kind: CheckKind, options: &[LimitOptions]) -> ShardCommand {
        if options.iter().all(LimitOptions::is_empty) {
            return match kind {
                CheckKind::Check => Self::Check(check),
                _ => Self::GeneralCheck { check, kind, options: Vec::new() },
            };
        }
        assert!(!matches!(kind, CheckKind::Lease(_)), "a lease has no options");
        assert_eq!(options.len(), check.limits.len(), "each limit has its options");
        Self::GeneralCheck { check, kind, options: options.to_vec() }
    }

    /// Returns a reservation, whose charges can be settled for `ttl`: at most
    /// [`caps::RESERVATION`](crate::caps::RESERVATION).
    pub fn reserve(check: Check, ttl: Micros) -> ShardCommand {
        Self::from_check(check, CheckKind::Reserve(ttl), &[])
    }

    /// Returns a reservation that a client spends locally. It is refused for a key with an override.
    pub fn lease(check: Check, ttl: Micros) -> ShardCommand {
        Self::from_check(check, CheckKind::Lease(ttl), &[])
    }

    /// Returns the command as a check, if it is one. It does not look into an idempotent or named command.
    #[inline]
    pub fn as_check(&self) -> Option<CheckCommand<'_>> {
        match self {
            Self::Check(check) => Some(CheckCommand::plain(check)),
            Self::GeneralCheck { check, kind, options } => Some(CheckCommand { check, kind: *kind, options }),
            _ => None,
        }
    }

    /// Like [`as_check`](Self::as_check), for a command that matches [`any_check`].
    #[inline]
    pub(crate) fn expect_check(&self) -> CheckCommand<'_> {
        self.as_check().expect("`as_check` covers every variant of `any_check`")
    }

    /// Returns the command as a check or peek that a leader can answer before its commit, if it is one.
    #[inline]
    pub fn early_check(&self) -> Option<CheckCommand<'_>> {
        self.as_check().filter(CheckCommand::can_be_early)
    }
}

impl<'a> CheckCommand<'a> {
    /// Returns a check or peek without options.
    #[inline]
    pub fn plain(check: &'a Check) -> Self {
        CheckCommand { check, kind: CheckKind::Check, options: &[] }
    }

    /// Returns the limits, and whether they are charged.
    #[inline]
    pub fn check(&self) -> &'a Check {
        self.check
    }

    /// Returns the way in which a grant is charged.
    #[inline]
    pub fn kind(&self) -> CheckKind {
        self.kind
    }

    /// Returns whether the limits have options.
    #[inline]
    pub fn has_options(&self) -> bool {
        !self.options.is_empty()
    }

    /// Returns the options of the limit at index `at`.
    pub fn options(&self, at: usize) -> LimitOptions {
        self.options.get(at).copied().unwrap_or_default()
    }

    /// Returns the options of each limit, or nothing if there are none.
    pub(crate) fn all_options(&self) -> &'a [LimitOptions] {
        self.options
    }

    /// Returns whether the command may be made idempotent, or be given the text of its keys.
    pub(super) fn can_be_wrapped(&self) -> bool {
        !matches!(self.kind, CheckKind::Lease(_))
    }

    #[inline]
    pub(crate) fn has_windows(&self) -> bool {
        self.options.iter().any(|options| options.window.is_some())
    }

    #[inline]
    pub(crate) fn can_be_early(&self) -> bool {
        self.kind == CheckKind::Check && !self.has_windows()
    }

    #[inline]
    pub(crate) fn min_version(&self) -> ShardVersion {
        match (self.options, self.kind) {
            ([], CheckKind::Check | CheckKind::Reserve(_)) => ShardVersion::FIRST,
            (options, _) if options.iter().any(LimitOptions::has_floor_or_fixed) => ShardVersion::V5,
            _ if self.has_windows() => ShardVersion::V4,
            _ => ShardVersion::V3,
        }
    }

    /// Returns an upper bound on the encoded size of the options.
    pub(super) fn max_options_bytes(&self) -> usize {
        36 * self.options.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CommandList, Cost, Fingerprint, Limit, PolicyId, ShardEntry, Stamp};

    #[test]
    fn check_takes_the_lowest_version_and_survives_the_log() {
        let limit = Limit { policy: PolicyId(1), key: Fingerprint::default(), cost: Cost::ONE };
        let check = Check { limits: [limit; 2].into_iter().collect(), ..Check::default() };
        let none = LimitOptions::default();
        let limited = LimitOptions { limit: Some(0), ..none };
        let windowed = LimitOptions { window: Some(Micros(1_000)), ..none };
        let floored = LimitOptions { floor: Floor::percent(30).max(8.into()), ..limited };
        let fixed = LimitOptions { is_fixed: true, ..windowed };
        for (kind, options, version, is_early) in [
            (CheckKind::Check, [none, none], ShardVersion::FIRST, true),
            (CheckKind::Reserve(Micros(5)), [none, none], ShardVersion::FIRST, false),
            (CheckKind::Lease(Micros(5)), [none, none], ShardVersion::V3, false),
            (CheckKind::Check, [none, limited], ShardVersion::V3, true),
            (CheckKind::Reserve(Micros(5)), [limited, none], ShardVersion::V3, false),
            (CheckKind::Check, [windowed, limited], ShardVersion::V4, false),
            (CheckKind::Check, [none, floored], ShardVersion::V5, true),
            (CheckKind::Check, [windowed, floored], ShardVersion::V5, false),
            (CheckKind::Reserve(Micros(5)), [fixed, floored], ShardVersion::V5, false),
        ] {
            let command = ShardCommand::from_check(check.clone(), kind, &options);
            assert_eq!((command.min_version(), command.early_check().is_some()), (version, is_early), "{command:?}");
            let read = command.expect_check();
            assert_eq!((read.check(), read.kind(), [0, 1].map(|at| read.options(at))), (&check, kind, options));
            let entry = ShardEntry::batch(version, Stamp(1), [CommandList::of([command])]);
            let mut bytes = Vec::new();
            entry.encode(&mut bytes);
            assert_eq!(ShardEntry::decode(&bytes), Ok(entry));
        }
    }
}
