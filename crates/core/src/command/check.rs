//! One form for all commands that evaluate a check.
//!
//! [`ShardCommand`] has five variants for them, which programs match on and the log encodes differently. Other
//! code builds them with [`ShardCommand::from_check`], and reads them as a [`CheckCommand`]. Only the fast paths match on
//! the plain variant.

use super::{Check, ShardCommand};
use crate::floor::Floor;
use crate::units::Micros;
use crate::version::ShardVersion;

/// A pattern for the commands that are a [`CheckCommand`].
macro_rules! any_check {
    () => {
        ShardCommand::Check(_)
            | ShardCommand::Reserve { .. }
            | ShardCommand::Lease { .. }
            | ShardCommand::CheckWithLimits { .. }
            | ShardCommand::CheckWithOptions { .. }
    };
}
pub(crate) use any_check;

/// The optional members of one limit of a call. Not part of the stable API.
#[doc(hidden)]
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
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.limit.is_none() && self.window.is_none() && !self.needs_version_5()
    }

    #[inline]
    pub fn needs_version_5(&self) -> bool {
        !self.floor.is_none() || self.is_fixed
    }
}

/// The way in which a granted check is charged. Not part of the stable API.
#[doc(hidden)]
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

/// A check, peek, reservation or lease. Not part of the stable API.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct CheckCommand<'a> {
    check: &'a Check,
    kind: CheckKind,
    options: StoredOptions<'a>,
}

/// The form in which a command holds the options of its limits.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StoredOptions<'a> {
    None,
    /// `windows` is empty if no limit has one.
    Columns {
        limits: &'a [Option<u64>],
        windows: &'a [Option<Micros>],
    },
    Rows(&'a [LimitOptions]),
}

impl ShardCommand {
    /// Returns the command of the lowest version that evaluates `check`. `options` is empty, or has one element for each
    /// of the check's limits.
    ///
    /// # Panics
    /// Panics if a lease has options.
    #[doc(hidden)]
    pub fn from_check(check: Check, kind: CheckKind, options: &[LimitOptions]) -> ShardCommand {
        if options.iter().all(LimitOptions::is_empty) {
            return match kind {
                CheckKind::Check => Self::Check(check),
                CheckKind::Reserve(ttl) => Self::Reserve { check, ttl },
                CheckKind::Lease(ttl) => Self::Lease { check, ttl },
            };
        }
        assert!(!matches!(kind, CheckKind::Lease(_)), "a lease has no options");
        if options.iter().any(LimitOptions::needs_version_5) {
            return Self::CheckWithOptions { check, options: options.to_vec(), ttl: kind.ttl() };
        }
        let limits = options.iter().map(|options| options.limit).collect();
        let has_windows = options.iter().any(|options| options.window.is_some());
        let windows = if has_windows { options.iter().map(|options| options.window).collect() } else { Vec::new() };
        Self::CheckWithLimits { check, limits, windows, ttl: kind.ttl() }
    }

    /// Returns the command as a check, if it is one. It does not look into an idempotent or named command.
    #[doc(hidden)]
    #[inline]
    pub fn as_check(&self) -> Option<CheckCommand<'_>> {
        let (check, kind, options) = match self {
            Self::Check(check) => (check, CheckKind::Check, StoredOptions::None),
            Self::Reserve { check, ttl } => (check, CheckKind::Reserve(*ttl), StoredOptions::None),
            Self::Lease { check, ttl } => (check, CheckKind::Lease(*ttl), StoredOptions::None),
            Self::CheckWithLimits { check, limits, windows, ttl } => {
                (check, ttl.map_or(CheckKind::Check, CheckKind::Reserve), StoredOptions::Columns { limits, windows })
            }
            Self::CheckWithOptions { check, options, ttl } => {
                (check, ttl.map_or(CheckKind::Check, CheckKind::Reserve), StoredOptions::Rows(options))
            }
            _ => return None,
        };
        Some(CheckCommand { check, kind, options })
    }

    /// Like [`as_check`](Self::as_check), for a command that matches [`any_check`].
    #[inline]
    pub(crate) fn expect_check(&self) -> CheckCommand<'_> {
        self.as_check().expect("`as_check` covers every variant of `any_check`")
    }

    /// Returns the command as a check or peek that a leader can answer before its commit, if it is one.
    #[doc(hidden)]
    #[inline]
    pub fn early_check(&self) -> Option<CheckCommand<'_>> {
        self.as_check().filter(CheckCommand::can_be_early)
    }

    /// Returns the check and its caller-supplied limits, if this is a check or peek that a leader can answer before its
    /// commit. The limits are empty if the caller supplies none, and if the check has a floor.
    #[inline]
    pub fn as_early_check(&self) -> Option<(&Check, &[Option<u64>])> {
        let CheckCommand { check, options, .. } = self.early_check()?;
        Some((check, if let StoredOptions::Columns { limits, .. } = options { limits } else { &[] }))
    }
}

impl<'a> CheckCommand<'a> {
    /// Returns a check or peek without options.
    #[inline]
    pub(crate) fn plain(check: &'a Check) -> Self {
        CheckCommand { check, kind: CheckKind::Check, options: StoredOptions::None }
    }

    #[inline]
    pub fn check(&self) -> &'a Check {
        self.check
    }

    #[inline]
    pub fn kind(&self) -> CheckKind {
        self.kind
    }

    #[inline]
    pub fn has_options(&self) -> bool {
        !matches!(self.options, StoredOptions::None)
    }

    /// Returns the options of the limit at index `at`.
    pub fn options(&self, at: usize) -> LimitOptions {
        let mut options = LimitOptions::default();
        match self.options {
            StoredOptions::None => {}
            StoredOptions::Columns { limits, windows } => {
                options.limit = limits.get(at).copied().flatten();
                options.window = windows.get(at).copied().flatten();
            }
            StoredOptions::Rows(rows) => options = rows.get(at).copied().unwrap_or_default(),
        }
        options
    }

    /// Returns the options as the log must store them, even if they are not [well-formed](Self::is_well_formed).
    pub(crate) fn stored_options(&self) -> StoredOptions<'a> {
        self.options
    }

    /// Returns whether there are as many options as limits.
    #[inline]
    pub(crate) fn is_well_formed(&self) -> bool {
        let count = self.check.limits.len();
        match self.options {
            StoredOptions::None => true,
            StoredOptions::Columns { limits, windows } => limits.len() == count && [0, count].contains(&windows.len()),
            StoredOptions::Rows(rows) => rows.len() == count,
        }
    }

    /// Returns whether the command may be made idempotent, or be given the text of its keys.
    pub(super) fn can_be_wrapped(&self) -> bool {
        !matches!(self.kind, CheckKind::Lease(_))
    }

    #[inline]
    pub(crate) fn can_be_early(&self) -> bool {
        let has_windows = match self.options {
            StoredOptions::None => false,
            StoredOptions::Columns { windows, .. } => !windows.is_empty(),
            StoredOptions::Rows(rows) => rows.iter().any(|options| options.window.is_some()),
        };
        self.kind == CheckKind::Check && !has_windows && self.is_well_formed()
    }

    #[inline]
    pub(crate) fn min_version(&self) -> ShardVersion {
        match (self.options, self.kind) {
            (StoredOptions::None, CheckKind::Check | CheckKind::Reserve(_)) => ShardVersion::FIRST,
            (StoredOptions::None, CheckKind::Lease(_)) => ShardVersion::ESCROW,
            (StoredOptions::Columns { windows: [], .. }, _) => ShardVersion::ESCROW,
            (StoredOptions::Columns { .. }, _) => ShardVersion::SHARES,
            (StoredOptions::Rows(_), _) => ShardVersion::FLOORS,
        }
    }

    /// Returns an upper bound on the encoded size of the options.
    pub(super) fn max_options_bytes(&self) -> usize {
        match self.options {
            StoredOptions::None => 0,
            StoredOptions::Columns { limits, .. } => 22 * limits.len(),
            StoredOptions::Rows(rows) => 36 * rows.len(),
        }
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
            (CheckKind::Lease(Micros(5)), [none, none], ShardVersion::ESCROW, false),
            (CheckKind::Check, [none, limited], ShardVersion::ESCROW, true),
            (CheckKind::Reserve(Micros(5)), [limited, none], ShardVersion::ESCROW, false),
            (CheckKind::Check, [windowed, limited], ShardVersion::SHARES, false),
            (CheckKind::Check, [none, floored], ShardVersion::FLOORS, true),
            (CheckKind::Check, [windowed, floored], ShardVersion::FLOORS, false),
            (CheckKind::Reserve(Micros(5)), [fixed, floored], ShardVersion::FLOORS, false),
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
