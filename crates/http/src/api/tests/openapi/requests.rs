//! The document and the parser accept the same bodies.

use quorate_core::{Micros, Rate};
use serde_json::{Value, json};

use super::DOCUMENT;
use super::validate::is_valid;
use crate::api::call::Route;
use crate::api::routes::ROUTES;
use crate::api::schema::{Schema, Type};

fn route(name: &str) -> &'static Route {
    ROUTES.iter().find(|route| route.name() == name).unwrap()
}

/// Returns whether `body` is valid. Panics if the document and the parser disagree.
fn is_accepted(route: &Route, body: &Value) -> bool {
    let decoded = route.decode(body.to_string().as_bytes());
    let is_valid = is_valid(&DOCUMENT["components"]["schemas"][route.body.name], body);
    assert_eq!(is_valid, decoded.is_ok(), "{} {body}: {decoded:?}", route.path);
    is_valid
}

/// Returns values on both sides of each rule of `schema`. Objects and arrays are variations of `usual`.
fn variations(schema: &Schema, usual: &Value) -> Vec<Value> {
    let mut out =
        vec![Value::Null, json!(true), json!(false), json!(1.5), json!(""), json!("a b"), json!([]), json!({})];
    match schema.kind {
        Type::Integer { min, max } => out.extend([min - 1, min, max, max + 1].map(Value::from)),
        Type::Text { max_bytes } | Type::Word { max_bytes, .. } => {
            out.extend([1, max_bytes, max_bytes + 1].map(|length| Value::from("x".repeat(length))));
            out.extend(["-_", "./"].map(Value::from));
        }
        Type::Parsed { .. } | Type::DateTime | Type::PeriodEnd => {
            let texts = ["8", "12.5%", "101%", "5/10m", "0/s", "period-end", "2026-03-15", "2026-03-15T10:22:00Z"];
            out.extend(texts.map(Value::from));
            out.push("f".repeat(32).into());
        }
        Type::UnixSeconds => {
            out.extend([99_999_999, 100_000_000, 99_999_999_999, 100_000_000_000_u64].map(Value::from))
        }
        Type::OneOf(forms) | Type::Time(forms) => out.extend(forms.iter().flat_map(|form| variations(form, usual))),
        Type::Array { items, max } => {
            let element = usual.get(0).unwrap_or(usual);
            out.extend([max, max + 1].map(|length| json!(vec![element; length])));
            out.extend(variations(items, element).into_iter().map(|element| json!([element])));
        }
        Type::Map { values, max } => {
            out.extend([max, max + 1].map(|length| Value::from_iter((0..length).map(|at| (format!("p{at}"), 1)))));
            out.extend(variations(values, usual).into_iter().map(|value| json!({ "p": value })));
        }
        Type::Object(fields) if usual.is_object() => {
            for field in fields {
                let mut object = usual.clone();
                object.as_object_mut().unwrap().remove(field.name);
                out.push(object.clone());
                for value in variations(&field.schema, &usual[field.name]) {
                    object[field.name] = value;
                    out.push(object.clone());
                }
            }
        }
        Type::Bool | Type::Object(_) | Type::BatchCall => {}
    }
    out
}

#[test]
fn each_member_is_parsed_as_documented() {
    let examples = ROUTES.iter().map(|route| (route, route.operation.example.parse::<Value>().unwrap()));
    let several = json!({ "limits": [{ "policy": "p", "key": "k" }], "request_id": "r" });
    let others = [
        (route("refund"), json!({ "check": several })),
        (route("check"), several.clone()),
        (route("reserve"), several),
    ];
    for (route, usual) in examples.chain(others) {
        assert!(is_accepted(route, &usual), "{}", route.path);
        for body in variations(&route.body, &usual) {
            is_accepted(route, &body);
        }
    }
}

#[test]
fn pattern_of_an_anchor_follows_the_calendar() {
    let is_anchor =
        |text: &str| is_accepted(route("plans/assign"), &json!({ "key": "k", "plan": "p", "anchor": text }));
    for (year, days) in [(1899, 0), (1900, 41), (2000, 42), (2024, 42), (2026, 41), (9998, 41), (9999, 0)] {
        let dates = (0..=13).flat_map(|month| (28..=32).map(move |day| format!("{year}-{month:02}-{day}")));
        assert_eq!(dates.filter(|date| is_anchor(date)).count(), days, "{year}");
    }
    for time in [" 09:30", "T09:30:00.75+00", " 09:30:00 UTC", "T00:00:00+01:00[Europe/Copenhagen]"] {
        assert!(is_anchor(&format!("2026-03-01{time}")), "{time}");
    }
    for text in ["2026-03-01T24:00", "2026-03-01T09:30[Asia/Tokyo]", "1900-01-01T00:00+01", "9998-12-31T23:59-01"] {
        assert!(!is_anchor(text), "{text}");
    }
}

#[test]
fn pattern_of_a_rate_matches_the_rates_of_responses() {
    let longest = quorate_core::caps::SPAN_MAX_US;
    let periods = [1, 1_000, 1_125, 1_125_000, longest - 3_600_000_000, longest - 60_000_000, longest - 1, longest];
    let written = periods.map(|period| Rate { units: quorate_core::caps::UNITS, period: Micros(period) }.to_string());
    for rate in written.iter().map(String::as_str).chain(["100 per minute", "0.5/s", "5 per 10 seconds"]) {
        assert!(is_accepted(route("overrides/set"), &json!({ "policy": "p", "key": "k", "rate": rate })), "{rate}");
    }
}
