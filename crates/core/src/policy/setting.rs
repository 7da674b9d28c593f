//! The value of one field of a policy, in the form in which files and listings show it.

use std::fmt;

use super::Portion;
use super::values::show_share;
use crate::units::{Micros, Rate};

/// The value of one field of a policy. It is displayed as in a policy file, without quotes.
///
/// ```
/// use quorate_core::{Micros, SettingValue};
/// assert_eq!(SettingValue::Duration(Micros(60_000_000)).to_string(), "1m");
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SettingValue {
    /// A whole number.
    Count(u64),
    /// A length of time.
    Duration(Micros),
    /// A number of units per period.
    Rate(Rate),
    /// A part of the limit.
    Portion(Portion),
    /// A fraction, in parts per million.
    Share(u32),
    /// A switch.
    Flag(bool),
    /// A keyword or free text.
    Text(String),
}

impl fmt::Display for SettingValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SettingValue::Count(count) => count.fmt(f),
            SettingValue::Duration(duration) => duration.fmt(f),
            SettingValue::Rate(rate) => rate.fmt(f),
            SettingValue::Portion(portion) => portion.fmt(f),
            SettingValue::Share(ppm) => show_share(*ppm).fmt(f),
            SettingValue::Flag(flag) => flag.fmt(f),
            SettingValue::Text(text) => text.fmt(f),
        }
    }
}
