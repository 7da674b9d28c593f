//! Fuzzes the parsers that accept several spellings of one value. Every input goes to all of them.
//!
//! A value must survive being written and read again, and an error must be bounded.

use std::fmt::{Debug, Display};

use quorate_client::address;
use quorate_core::text::number::{parse_bytes, parse_cost, parse_whole};
use quorate_core::{Anchor, Micros, Rate};
use quorate_gateway::fuzzing::path_readings;

use super::{MAX_DIAGNOSTIC_BYTES, Target};

pub(super) const TARGET: Target = Target { name: "spelling", run, seeds, load: None };

fn run(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else { return };
    round_trip(text, Micros::parse);
    round_trip(text, Rate::parse);
    round_trip(text, str::parse::<Anchor>);
    round_trip(text, address::parse);
    for parse in [parse_whole, parse_cost, parse_bytes] {
        round_trip(text, parse);
    }
    if let Some(readings) = path_readings(text) {
        assert!(readings.iter().all(|path| path.starts_with('/') && !path.contains("//")), "{readings:?}");
        assert!(readings[0].split('/').all(|segment| segment != "." && segment != ".."), "{readings:?}");
    }
}

fn round_trip<T: Debug + Display + PartialEq, E: Display>(text: &str, parse: impl Fn(&str) -> Result<T, E>) {
    match parse(text) {
        Ok(value) => assert_eq!(parse(&value.to_string()).map_err(|error| error.to_string()), Ok(value), "{text:?}"),
        Err(error) => assert!(error.to_string().len() < MAX_DIAGNOSTIC_BYTES, "{error}"),
    }
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let seeds = [
        ("duration", "1 hour 30.5 min"),
        ("iso-duration", "P1DT15M"),
        ("clock", "01:30:00"),
        ("rate", "1,000 per 10s"),
        ("number", "1_500e3"),
        ("bytes", "1.5 GiB"),
        ("anchor", "2026-03-15T11:22:00.5+01:00"),
        ("address", "https://[2001:db8::1]:7600/"),
        ("path", "/A/./b;v=1/%2Fc\\d#e"),
    ];
    seeds.into_iter().map(|(name, text)| (name, text.into())).collect()
}
