//! Generates the OpenAPI document: adds the paths and the requests' schemas to `openapi.base.json`.

use serde_json::{Value, json};

use crate::api::fields::LIMITS;
use crate::api::routes::{ROUTES, batched};
use crate::api::schema::{Field, IdempotencyKey, Operation, Presence, Schema, Type};
use crate::api::{batch, times};

/// The errors that any request can get.
const REQUEST_ERRORS: [(&str, &str); 5] = [
    ("400", "Malformed"),
    ("401", "Unauthenticated"),
    ("403", "Forbidden"),
    ("413", "TooLarge"),
    ("415", "UnsupportedMediaType"),
];
/// The errors of a call. A batch has them in its results.
const CALL_ERRORS: [(&str, &str); 5] =
    [("404", "NotFound"), ("409", "Conflict"), ("500", "Internal"), ("501", "Unsupported"), ("503", "Unavailable")];

pub(super) fn document() -> Value {
    let mut document = Document(parse(include_str!("../../openapi.base.json")));
    document.0["x-source"] = "Generated from the routes and openapi.base.json. Do not edit.".into();
    for route in ROUTES {
        let responses = document.add_path(route.path, &route.operation, &route.body);
        for (status, name) in CALL_ERRORS {
            responses[status] = reference("responses", name);
        }
    }
    let responses = document.add_path(batch::PATH, &batch::OPERATION, &batch::BODY);
    responses["200"]["content"][batch::LINES]["schema"] = reference("schemas", "BatchResult");
    document.0
}

struct Document(Value);

impl Document {
    /// Adds a route, and returns its responses.
    fn add_path(&mut self, path: &str, operation: &Operation, body: &Schema) -> &mut Value {
        let content = json!({ "schema": self.schema(body), "example": parse(operation.example) });
        let post = &mut self.0["paths"][path]["post"];
        *post = json!({
            "operationId": operation.id,
            "summary": operation.summary,
            "description": operation.description,
            "requestBody": { "required": true, "content": { "application/json": content } },
            "responses": responses(operation),
        });
        let parameter = match operation.idempotency_key {
            IdempotencyKey::Unused => None,
            IdempotencyKey::Ignored | IdempotencyKey::Replays => Some("IdempotencyKey"),
            IdempotencyKey::NamesChange => Some("ChangeId"),
        };
        if let Some(name) = parameter {
            post["parameters"] = json!([reference("parameters", name)]);
        }
        &mut post["responses"]
    }

    /// Returns `schema` as JSON Schema. If it has a name, adds it to the components and returns a reference.
    fn schema(&mut self, schema: &Schema) -> Value {
        let mut out = self.type_and_bounds(schema);
        if !schema.description.is_empty() {
            out["description"] = schema.description.into();
        }
        for (keyword, value) in parse(schema.keywords).as_object().unwrap() {
            out[keyword] = value.clone();
        }
        if schema.name.is_empty() {
            return out;
        }
        let component = &mut self.0["components"]["schemas"][schema.name];
        assert!(component.is_null() || *component == out, "two schemas have the name {}", schema.name);
        *component = out;
        reference("schemas", schema.name)
    }

    fn type_and_bounds(&mut self, schema: &Schema) -> Value {
        match schema.kind {
            Type::Bool => json!({ "type": "boolean" }),
            Type::Integer { min, max } => {
                json!({ "type": "integer", "format": "int64", "minimum": min, "maximum": max })
            }
            Type::Text { max_bytes } => json!({ "type": "string", "minLength": 1, "maxLength": max_bytes }),
            Type::Word { max_bytes, punctuation } => {
                // Anywhere but at the end of a class, a hyphen would form a range.
                let (hyphen, others): (String, String) = punctuation.chars().partition(|it| *it == '-');
                let pattern = format!("^[A-Za-z0-9{others}{hyphen}]+$");
                json!({ "type": "string", "minLength": 1, "maxLength": max_bytes, "pattern": pattern })
            }
            Type::Parsed { pattern } => json!({ "type": "string", "pattern": pattern }),
            Type::Array { items, max } => {
                json!({ "type": "array", "minItems": 1, "maxItems": max, "items": self.schema(items) })
            }
            Type::Map { values, max } => {
                let values = self.schema(values);
                json!({ "type": "object", "minProperties": 1, "maxProperties": max, "additionalProperties": values })
            }
            Type::Object(fields) => match fields.iter().find(|field| field.name == LIMITS.name) {
                Some(limits) => self.one_or_several(schema, limits),
                None => self.object(fields.iter()),
            },
            Type::OneOf(forms) => json!({ "oneOf": Value::from_iter(forms.iter().map(|form| self.schema(form))) }),
            Type::Time(forms) => json!({ "anyOf": Value::from_iter(forms.iter().map(|form| self.schema(form))) }),
            Type::DateTime => json!({ "type": "string", "format": "date-time" }),
            Type::PeriodEnd => json!({ "type": "string", "enum": ["period-end"] }),
            Type::UnixSeconds => json!({
                "type": "number", "format": "double",
                "minimum": times::UNIX_SECONDS.start as u64, "maximum": times::UNIX_SECONDS.end as u64 - 1,
            }),
            Type::BatchCall => json!({
                "type": "object", "minProperties": 1, "maxProperties": 1, "additionalProperties": false,
                "properties": Value::from_iter(batched().map(|route| (route.name(), self.schema(&route.body)))),
            }),
        }
    }

    /// Describes a body that has either the members of one limit, or `limits`.
    fn one_or_several(&mut self, body: &Schema, limits: &Field) -> Value {
        let is_of_limit = |field: &Field| limits.schema.fields().iter().any(|inner| inner.name == field.name);
        let title = body.name.trim_end_matches("Request");
        let mut one = self.object(body.fields().iter().filter(|field| field.name != limits.name));
        one["title"] = format!("{title}One").into();
        let mut several = self.object(body.fields().iter().filter(|field| !is_of_limit(field)));
        several["title"] = format!("{title}Several").into();
        require(&mut several, limits);
        json!({ "oneOf": [one, several] })
    }

    fn object<'a>(&mut self, fields: impl Iterator<Item = &'a Field>) -> Value {
        let mut out = json!({ "type": "object", "additionalProperties": false });
        for field in fields {
            let is_described = !field.schema.description.is_empty() || matches!(field.schema.kind, Type::Object(_));
            assert!(is_described, "the member {} has no description", field.name);
            out["properties"][field.name] = self.schema(&field.schema);
            match field.presence {
                Presence::Required => require(&mut out, field),
                Presence::Optional => {}
                Presence::Needs(other) => out["dependentRequired"][field.name] = json!([other]),
            }
        }
        out
    }
}

fn require(object: &mut Value, field: &Field) {
    match &mut object["required"] {
        Value::Array(names) => names.push(field.name.into()),
        none => *none = json!([field.name]),
    }
}

fn responses(Operation { idempotency_key, success, .. }: &Operation) -> Value {
    let mut out = Value::from_iter(REQUEST_ERRORS.map(|(status, name)| (status, reference("responses", name))));
    out["200"]["description"] = success.description.into();
    out["200"]["content"]["application/json"]["schema"] = reference("schemas", success.schema);
    let mut headers = Vec::new();
    if *idempotency_key == IdempotencyKey::Replays {
        headers.push("Idempotent-Replayed");
    }
    if success.schema == "Decision" {
        headers.extend(["X-RateLimit-Limit", "X-RateLimit-Remaining", "X-RateLimit-Reset"]);
        out["429"] = reference("responses", "Denied");
    }
    for name in headers {
        out["200"]["headers"][name] = reference("headers", name);
    }
    for id in success.links {
        out["200"]["links"][*id] = link(id);
    }
    out
}

/// Returns a link that passes a handle on. Its body is in an extension, because OpenAPI Generator refuses an object as
/// `requestBody`.
fn link(id: &str) -> Value {
    let mut body = parse(ROUTES.iter().find(|route| route.operation.id == id).expect(id).operation.example);
    body["handle"] = "$response.body#/handle".into();
    json!({ "operationId": id, "description": "Takes this response's handle.", "x-requestBody": body })
}

fn reference(section: &str, name: &str) -> Value {
    json!({ "$ref": format!("#/components/{section}/{name}") })
}

fn parse(text: &str) -> Value {
    serde_json::from_str(text).expect(text)
}
