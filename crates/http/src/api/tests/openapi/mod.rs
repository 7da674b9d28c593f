//! The OpenAPI document is current, suits client generators, and agrees with the parser.
//!
//! Regenerate `openapi.json` with `QUORATE_BLESS=1 cargo test --workspace --lib openapi`.

mod generate;
mod print;
mod requests;
mod validate;

use std::sync::LazyLock;

pub(super) use self::validate::assert_documented;
use self::validate::{elements, members, resolve};
use super::*;
use crate::api::{OPENAPI, caps};

static DOCUMENT: LazyLock<Value> = LazyLock::new(generate::document);

#[tokio::test]
async fn served_document_is_current() {
    let generated = print::print(&DOCUMENT, OPENAPI);
    if std::env::var_os("QUORATE_BLESS").is_some() {
        return std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/src/api/openapi.json"), generated).unwrap();
    }
    let response = start().1.router().oneshot(Request::get("/openapi.json").body(Body::empty()).unwrap()).await;
    let served = response.unwrap().into_body().collect().await.unwrap().to_bytes();
    assert!(served == generated, "openapi.json is out of date; rerun with QUORATE_BLESS=1, and review the diff");
}

/// Returns `value` and all values within it.
fn descendants(value: &Value) -> Vec<&Value> {
    let children = elements(value).chain(members(value).map(|(_, member)| member));
    children.flat_map(descendants).chain([value]).collect()
}

/// openapi-python-client drops a schema that refers to a part of another.
#[test]
fn references_name_whole_components() {
    for node in descendants(&DOCUMENT) {
        if let Some(target) = node["$ref"].as_str() {
            assert!(matches!(Vec::from_iter(target.split('/'))[..], ["#", "components", _, _]), "{target}");
            assert!(resolve(node).is_object(), "{target}");
        }
    }
}

/// OpenAPI Generator refuses a document with any other link.
#[test]
fn body_of_a_link_is_absent_or_a_string() {
    let links = Vec::from_iter(descendants(&DOCUMENT).into_iter().flat_map(|node| members(&node["links"])));
    assert!(!links.is_empty());
    for (name, link) in links {
        assert!(link.get("requestBody").is_none_or(Value::is_string), "{name}");
    }
}

#[test]
fn released_operation_ids_and_schema_names_stay() {
    let nodes = descendants(&DOCUMENT);
    let mut names = HashSet::<&str>::from_iter(nodes.iter().filter_map(|node| node["title"].as_str()));
    names.extend(members(&DOCUMENT["paths"]).filter_map(|(_, item)| item["post"]["operationId"].as_str()));
    names.extend(members(&DOCUMENT["components"]["schemas"]).map(|(name, _)| name.as_str()));
    for name in include_str!("released-names.txt").split_whitespace() {
        assert!(names.contains(name), "generated clients use the name {name}");
    }
}

#[test]
fn document_states_the_size_of_the_largest_body() {
    let too_large = DOCUMENT["components"]["responses"]["TooLarge"]["description"].as_str().unwrap();
    assert!(too_large.contains(&caps::BODY_BYTES.to_string()));
}
