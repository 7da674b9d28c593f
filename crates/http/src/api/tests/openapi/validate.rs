//! Validates values against the OpenAPI document.
//!
//! It knows only the keywords of JSON Schema that the document uses, and panics on any other, so that the tests need not
//! compile a complete validator. `just test-openapi` runs one.

use std::collections::HashMap;
use std::sync::{LazyLock, Mutex};

use regex::Regex;
use serde_json::Value;

use super::DOCUMENT;
use crate::api::tests::Answer;

/// Panics unless the document describes `answer` to a `POST` of `path`: its status, headers and every member of its body.
pub(in crate::api::tests) fn assert_documented(path: &str, answer: &Answer) {
    let response = match DOCUMENT["paths"].get(path) {
        Some(item) if answer.status != 405 => resolve(&item["post"]["responses"][answer.status.to_string()]),
        // A wrong path or method has no operation, and gets the body of any error.
        _ => &DOCUMENT["components"]["responses"]["NotFound"],
    };
    for (name, header) in members(&response["headers"]) {
        let header = resolve(header);
        let Some(text) = answer.headers.get(name).map(|value| value.to_str().unwrap()) else {
            assert_ne!(header["required"], true, "{path} lacks the header {name}: {answer:?}");
            continue;
        };
        let value = serde_json::from_str(text).unwrap_or_else(|_| Value::from(text));
        assert!(is_valid(&header["schema"], &value), "{path} has an invalid header {name}: {answer:?}");
    }
    let schema = &response["content"][answer.headers["content-type"].to_str().unwrap()]["schema"];
    assert!(schema.is_object(), "{path} has an undocumented status or media type: {answer:?}");
    assert!(is_valid(schema, &answer.body), "{path} does not answer with {schema}: {answer:?}");
    assert_eq!(undocumented_member(schema, &answer.body), None, "{path}: {answer:?}");
}

pub(super) fn is_valid(schema: &Value, value: &Value) -> bool {
    match schema {
        Value::Bool(is_allowed) => *is_allowed,
        _ => schema.as_object().unwrap().keys().all(|keyword| satisfies(schema, keyword, value)),
    }
}

fn satisfies(schema: &Value, keyword: &str, value: &Value) -> bool {
    let rule = &schema[keyword];
    let within = |size: Option<f64>| {
        let bound = rule.as_f64().unwrap();
        size.is_none_or(|size| if keyword.starts_with("min") { size >= bound } else { size <= bound })
    };
    let has_all = |names: &Value| elements(names).all(|name| value.get(name.as_str().unwrap()).is_some());
    let mut of_present = members(rule).filter(|(name, _)| value.get(name).is_some());
    match keyword {
        "title" | "description" | "default" => true,
        "$ref" => is_valid(resolve(schema), value),
        "type" if rule.is_array() => elements(rule).any(|name| has_type(name, value)),
        "type" => has_type(rule, value),
        "format" => match rule.as_str().unwrap() {
            "date-time" => value.as_str().is_none_or(|text| text.parse::<jiff::Timestamp>().is_ok()),
            "int64" => !value.is_number() || value.is_i64(),
            "double" => true,
            other => panic!("unknown format {other}"),
        },
        "enum" => elements(rule).any(|allowed| allowed == value),
        "pattern" => value.as_str().is_none_or(|text| is_match(rule.as_str().unwrap(), text)),
        "minimum" | "maximum" => within(value.as_f64()),
        "minLength" | "maxLength" => within(value.as_str().map(|text| text.chars().count() as f64)),
        "minItems" | "maxItems" => within(value.as_array().map(|array| array.len() as f64)),
        "minProperties" | "maxProperties" => within(value.as_object().map(|object| object.len() as f64)),
        "items" => elements(value).all(|element| is_valid(rule, element)),
        "required" => !value.is_object() || has_all(rule),
        "properties" => of_present.all(|(name, schema)| is_valid(schema, &value[name])),
        "dependentRequired" => of_present.all(|(_, names)| has_all(names)),
        "dependentSchemas" => of_present.all(|(_, schema)| is_valid(schema, value)),
        "additionalProperties" => {
            members(value).all(|(name, member)| schema["properties"].get(name).is_some() || is_valid(rule, member))
        }
        "not" => !is_valid(rule, value),
        "allOf" => elements(rule).all(|form| is_valid(form, value)),
        "anyOf" => elements(rule).any(|form| is_valid(form, value)),
        "oneOf" => elements(rule).filter(|form| is_valid(form, value)).count() == 1,
        other => panic!("unknown keyword {other}"),
    }
}

fn has_type(name: &Value, value: &Value) -> bool {
    match value {
        Value::Null => name == "null",
        Value::Bool(_) => name == "boolean",
        Value::Number(number) => name == "number" || (name == "integer" && !number.is_f64()),
        Value::String(_) => name == "string",
        Value::Array(_) => name == "array",
        Value::Object(_) => name == "object",
    }
}

fn is_match(pattern: &str, text: &str) -> bool {
    static COMPILED: LazyLock<Mutex<HashMap<String, Regex>>> = LazyLock::new(Mutex::default);
    COMPILED.lock().unwrap().entry(pattern.to_owned()).or_insert_with(|| Regex::new(pattern).unwrap()).is_match(text)
}

/// Returns a member of `value` that `schema` allows only because responses may gain members.
fn undocumented_member<'a>(schema: &Value, value: &'a Value) -> Option<&'a str> {
    let schema = resolve(schema);
    let known = properties(schema);
    let in_element = elements(value).find_map(|element| undocumented_member(&schema["items"], element));
    in_element.or_else(|| {
        members(value).find_map(|(name, member)| match known.get(name) {
            Some(schema) => undocumented_member(schema, member),
            None if known.is_empty() => undocumented_member(&schema["additionalProperties"], member),
            None => Some(name.as_str()),
        })
    })
}

fn properties(schema: &Value) -> HashMap<&String, &Value> {
    let schema = resolve(schema);
    let parts = elements(&schema["allOf"]).chain(elements(&schema["oneOf"]));
    parts.flat_map(properties).chain(members(&schema["properties"])).collect()
}

pub(super) fn resolve(node: &Value) -> &Value {
    node["$ref"].as_str().map_or(node, |target| DOCUMENT.pointer(&target[1..]).expect(target))
}

pub(super) fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

pub(super) fn elements(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

#[test]
fn missing_mistyped_and_undocumented_members_are_found() {
    use serde_json::json;

    let schema = &DOCUMENT["components"]["schemas"]["Overrides"];
    let page = |row: Value| json!({ "overrides": [row] });
    let extended = page(json!({ "policy": "p", "key": "k", "limit": 1, "new": 1 }));
    assert!(is_valid(schema, &extended));
    assert_eq!(undocumented_member(schema, &extended), Some("new"));
    assert!(!is_valid(schema, &page(json!({ "policy": "p" }))));
    assert!(!is_valid(schema, &page(json!({ "policy": "p", "key": "k", "limit": "1" }))));
}
