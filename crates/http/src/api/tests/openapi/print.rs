//! Prints the OpenAPI document.
//!
//! Members keep the order that they have in the previous document, and new ones come last: client generators turn the
//! order of properties into the order of a constructor's arguments.

use serde_json::Value;

use crate::api::json::Json;

const LINE_WIDTH: usize = 120;

pub(super) fn print(document: &Value, previous: &str) -> String {
    let previous = serde_json::from_str(previous).expect("the previous document gives the order; restore it");
    format(document, &previous, "", 0) + "\n"
}

/// Formats a value that starts `offset` bytes after `indent`, on one line if it fits.
fn format(value: &Value, previous: &Json, indent: &str, offset: usize) -> String {
    let inner = format!("{indent}  ");
    let (open, parts, close): (_, Vec<String>, _) = match value {
        Value::Array(elements) => {
            let old: &[Json] = if let Json::Array(old) = previous { old } else { &[] };
            let element = |at: usize| format(&elements[at], old.get(at).unwrap_or(&Json::Null), &inner, 0);
            ('[', (0..elements.len()).map(element).collect(), ']')
        }
        Value::Object(members) => {
            let old: &[(String, Json)] = if let Json::Object(old) = previous { old } else { &[] };
            let position = |name: &str| old.iter().position(|(other, _)| other == name);
            let mut names = Vec::from_iter(members.keys());
            names.sort_by_key(|name| position(name).unwrap_or(usize::MAX));
            let member = |name: &String| {
                let label = format!("{}: ", Value::from(name.as_str()));
                let previous = position(name).map_or(&Json::Null, |at| &old[at].1);
                let value = format(&members[name], previous, &inner, label.len());
                label + &value
            };
            ('{', names.into_iter().map(member).collect(), '}')
        }
        scalar => return scalar.to_string(),
    };
    let line = format!("{open}{}{close}", parts.join(", "));
    if indent.len() + offset + line.len() < LINE_WIDTH {
        return line;
    }
    format!("{open}\n{inner}{}\n{indent}{close}", parts.join(&format!(",\n{inner}")))
}

#[test]
fn members_keep_their_order_and_new_ones_come_last() {
    let document = serde_json::json!([{ "a": 1, "b": 2, "c": 3 }]);
    assert_eq!(print(&document, r#"[{"c": 0, "gone": 0, "b": 0}]"#), "[{\"c\": 3, \"b\": 2, \"a\": 1}]\n");
}
