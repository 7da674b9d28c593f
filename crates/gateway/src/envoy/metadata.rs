//! The dynamic metadata of a response: the request, and the `metadata` of the rules that it passed.

use std::collections::btree_map::Entry;

use prost_types::value::Kind;
use prost_types::{Struct, Value};

use super::proto::{RateLimitDescriptor, RateLimitOverride, RateLimitRequest};
use super::request_limits::Hit;

pub(super) fn describe(request: &RateLimitRequest, hits: &[Hit]) -> Struct {
    let mut merged = Struct::default();
    for rule in hits.iter().filter(|hit| !hit.is_refused()).filter_map(|hit| hit.rule.as_ref()) {
        rule.metadata.iter().for_each(|metadata| merge(&mut merged, metadata));
    }
    object([
        ("domain", Some(request.domain.clone().into())),
        ("descriptors", Some(request.descriptors.iter().map(descriptor).collect::<Vec<_>>().into())),
        ("hitsAddend", (request.hits_addend != 0).then(|| request.hits_addend.into())),
        ("metadata", (!merged.fields.is_empty()).then(|| merged.fields.into())),
    ])
}

fn descriptor(descriptor: &RateLimitDescriptor) -> Value {
    let entries = descriptor.entries.iter().map(|entry| Value::from(format!("{}={}", entry.key, entry.value)));
    let described = object([
        ("entries", Some(entries.collect::<Vec<_>>().into())),
        ("limit", descriptor.limit.as_ref().map(|limit| limit_text(limit).into())),
        ("hitsAddend", descriptor.hits_addend.map(|cost| (cost as f64).into())),
    ]);
    described.fields.into()
}

/// Returns `limit` in the protobuf text format, which omits a zero.
fn limit_text(limit: &RateLimitOverride) -> String {
    match (limit.requests_per_unit, limit.unit().as_str_name()) {
        (0, unit) => format!("unit:{unit}"),
        (size, unit) => format!("requests_per_unit:{size} unit:{unit}"),
    }
}

fn object<const N: usize>(fields: [(&str, Option<Value>); N]) -> Struct {
    Struct { fields: fields.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect() }
}

/// Adds `more` to `merged`. Mappings merge; of two other values, the first stays.
fn merge(merged: &mut Struct, more: &Struct) {
    for (name, value) in &more.fields {
        match merged.fields.entry(name.clone()) {
            Entry::Vacant(entry) => drop(entry.insert(value.clone())),
            Entry::Occupied(mut entry) => {
                if let (Some(Kind::StructValue(merged)), Some(Kind::StructValue(more))) =
                    (&mut entry.get_mut().kind, &value.kind)
                {
                    merge(merged, more);
                }
            }
        }
    }
}
