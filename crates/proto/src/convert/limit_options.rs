//! The wire forms of [`LimitOptions`]: columns of a frame for checks, and fields of a message elsewhere.
//!
//! A column holds each value plus one, or 0 for none, and is empty while no check of the frame uses it. A check that
//! uses it sets its bit in `Frame.flags`, so that a node that does not know the column refuses the frame.

use std::ops::Range;

use quorate_core::{Floor, LimitOptions, Micros, caps};
use smallvec::{SmallVec, smallvec};

use super::Malformed;
use super::common::{check_optional_length, cost};
use crate::v1;

/// The options of each limit of one check.
pub(super) type OptionList = SmallVec<[LimitOptions; 1]>;

/// The column of one option.
struct Column {
    name: &'static str,
    flag: u32,
    values: fn(&v1::Frame) -> &Vec<u64>,
    values_mut: fn(&mut v1::Frame) -> &mut Vec<u64>,
    get: fn(&LimitOptions) -> Option<u64>,
    set: fn(&mut LimitOptions, u64),
    /// Whether a value is a number of units, and so has their bound. The shard checks a window, and a floor saturates.
    is_units: bool,
}

const COLUMNS: &[Column] = &[
    Column {
        name: "caller_limits",
        flag: 2,
        values: |frame| &frame.caller_limits,
        values_mut: |frame| &mut frame.caller_limits,
        get: |options| options.limit,
        set: |options, units| options.limit = Some(units),
        is_units: true,
    },
    Column {
        name: "caller_windows_us",
        flag: 4,
        values: |frame| &frame.caller_windows_us,
        values_mut: |frame| &mut frame.caller_windows_us,
        get: |options| options.window.map(window_to_wire),
        set: |options, us| options.window = Some(window_from_wire(us)),
        is_units: false,
    },
    Column {
        name: "leave_units",
        flag: 8,
        values: |frame| &frame.leave_units,
        values_mut: |frame| &mut frame.leave_units,
        get: |options| Some(options.floor.parts().0).filter(|units| *units > 0),
        set: |options, units| options.floor = options.floor.max(units.into()),
        is_units: false,
    },
    Column {
        name: "leave_ppm",
        flag: 16,
        values: |frame| &frame.leave_ppm,
        values_mut: |frame| &mut frame.leave_ppm,
        get: |options| Some(options.floor.parts().1.into()).filter(|ppm| *ppm > 0),
        set: |options, ppm| options.floor = options.floor.max(Floor::from_parts(0, ppm.try_into().unwrap_or(u32::MAX))),
        is_units: false,
    },
];

/// The highest valid element of `Frame.flags`: the bit for a peek, and one for each column.
pub(super) const MAX_FLAGS: u32 = (2 << COLUMNS.len()) - 1;

pub(super) fn window_to_wire(window: Micros) -> u64 {
    window.0.max(0).unsigned_abs()
}

/// Converts a caller's window. The shard refuses one that is out of range.
pub(super) fn window_from_wire(us: u64) -> Micros {
    Micros(us.min(caps::LONGEST_US as u64) as i64)
}

/// Writes the `options` of the frame's last check, whose limits start at index `first`. Returns the flags to set.
pub(super) fn write_columns(frame: &mut v1::Frame, first: usize, options: &[LimitOptions]) -> u32 {
    let limits = frame.policies.len();
    let mut flags = 0;
    for column in COLUMNS.iter().filter(|column| options.iter().any(|options| (column.get)(options).is_some())) {
        flags |= column.flag;
        let values = (column.values_mut)(frame);
        values.resize(limits, 0);
        for (value, options) in values[first..].iter_mut().zip(options) {
            *value = (column.get)(options).map_or(0, |value| value.saturating_add(1));
        }
    }
    flags
}

/// Extends the columns that are in use to all limits of the frame.
pub(super) fn pad_columns(frame: &mut v1::Frame) {
    let limits = frame.policies.len();
    for column in COLUMNS {
        let values = (column.values_mut)(frame);
        if !values.is_empty() {
            values.resize(limits, 0);
        }
    }
}

pub(super) fn has_columns(frame: &v1::Frame) -> bool {
    COLUMNS.iter().any(|column| !(column.values)(frame).is_empty())
}

pub(super) fn check_column_lengths(frame: &v1::Frame) -> Result<(), Malformed> {
    let limits = frame.policies.len();
    COLUMNS.iter().try_for_each(|column| check_optional_length(column.name, (column.values)(frame).len(), limits))
}

/// Reads the options of the check number `at`, which has these `flags` and `limits`.
pub(super) fn read_columns(
    frame: &v1::Frame,
    at: usize,
    flags: u32,
    limits: Range<usize>,
) -> Result<OptionList, Malformed> {
    let mut all: OptionList = smallvec![LimitOptions::default(); limits.len()];
    for column @ Column { name, flag, .. } in COLUMNS {
        let values = (column.values)(frame).get(limits.clone()).unwrap_or_default();
        if values.iter().any(|plus_one| *plus_one != 0) != (flags & flag != 0) {
            return Err(Malformed::at("flags", at, format!("flag {flag} must be set exactly if the check has {name}")));
        }
        for (options, plus_one) in all.iter_mut().zip(values) {
            let Some(value) = plus_one.checked_sub(1) else { continue };
            if column.is_units {
                cost(name, at, value)?;
            }
            (column.set)(options, value);
        }
    }
    Ok(all)
}

impl v1::Frame {
    /// Appends the options of these `limits` of `from`.
    #[doc(hidden)]
    pub fn copy_options(&mut self, from: &v1::Frame, limits: Range<usize>) {
        for column in COLUMNS {
            (column.values_mut)(self).extend_from_slice((column.values)(from).get(limits.clone()).unwrap_or_default());
        }
    }
}

impl v1::Limit {
    pub(super) fn options(&self) -> Result<LimitOptions, Malformed> {
        cost("limits.caller_limit", 0, self.caller_limit())?;
        Ok(LimitOptions {
            limit: self.caller_limit,
            window: self.caller_window_us.map(window_from_wire),
            floor: Floor::from_parts(self.leave_units, self.leave_ppm),
            is_fixed: self.fixed,
        })
    }

    /// Adds the options that are set.
    pub(super) fn add_options(&mut self, LimitOptions { limit, window, floor, is_fixed }: LimitOptions) {
        self.caller_limit = limit.or(self.caller_limit);
        self.caller_window_us = window.map(window_to_wire).or(self.caller_window_us);
        (self.leave_units, self.leave_ppm) = floor.max(Floor::from_parts(self.leave_units, self.leave_ppm)).parts();
        self.fixed |= is_fixed;
    }

    pub(super) fn has_floor_or_fixed(&self) -> bool {
        self.leave_units > 0 || self.leave_ppm > 0 || self.fixed
    }
}

#[doc(hidden)]
impl v1::CallerLimit {
    pub fn new(policy: String, key: String, cost: Option<u64>, options: LimitOptions) -> Self {
        let LimitOptions { limit, window, floor, is_fixed: fixed } = options;
        let (leave_units, leave_ppm) = floor.parts();
        v1::CallerLimit {
            policy,
            key,
            cost,
            limit,
            window_us: window.map(window_to_wire),
            leave_units,
            leave_ppm,
            fixed,
        }
    }

    /// Returns the options, which are not validated yet.
    pub fn options(&self) -> LimitOptions {
        LimitOptions {
            limit: self.limit,
            window: self.window_us.map(window_from_wire),
            floor: Floor::from_parts(self.leave_units, self.leave_ppm),
            is_fixed: self.fixed,
        }
    }
}

#[doc(hidden)]
impl v1::LimitsAdjustRequest {
    /// Returns the options, which are not validated yet.
    pub fn options(&self) -> LimitOptions {
        LimitOptions { window: self.window_us.map(window_from_wire), ..LimitOptions::default() }
    }
}
