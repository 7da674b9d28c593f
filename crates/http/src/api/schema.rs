//! The types in which a route describes itself.
//!
//! The parser in `json` takes the names and bounds of members from these descriptions, and `tests::openapi::generate`
//! writes the same descriptions into `openapi.json`. So the document cannot state other bounds than the parser enforces.

#![cfg_attr(not(test), expect(dead_code, reason = "only the generator of the document reads the texts"))]

use std::fmt;

use super::caps;

/// The type of a JSON value, with its bounds. No string, array or map may be empty.
#[derive(Clone, Copy)]
pub(super) enum Type {
    Bool,
    Integer {
        min: i64,
        max: i64,
    },
    Text {
        max_bytes: usize,
    },
    /// ASCII letters, digits and the characters of `punctuation`.
    Word {
        max_bytes: usize,
        punctuation: &'static str,
    },
    /// A short string that has a parser of its own. The parser accepts all that `pattern` matches.
    Parsed {
        pattern: &'static str,
    },
    Array {
        items: &'static Schema,
        max: usize,
    },
    /// An object whose members may have any names.
    Map {
        values: &'static Schema,
        max: usize,
    },
    Object(&'static [Field]),
    /// Forms of different JSON types. An integer comes first.
    OneOf(&'static [Schema]),
    /// The forms of a time, which `times` parses.
    Time(&'static [Schema]),
    DateTime,
    PeriodEnd,
    UnixSeconds,
    /// An object whose only member is the name of a batched route, with that route's body.
    BatchCall,
}

/// A type and its documentation. An empty text stands for none.
#[derive(Clone, Copy)]
pub(super) struct Schema {
    pub(super) kind: Type,
    /// The name among the document's schemas. Generated clients name their types after it, so it is permanent.
    pub(super) name: &'static str,
    pub(super) description: &'static str,
    /// An object of further JSON Schema keywords, for defaults and rules that the route's decoder applies.
    pub(super) keywords: &'static str,
}

/// A member that an object may have.
#[derive(Clone, Copy)]
pub(super) struct Field {
    pub(super) name: &'static str,
    pub(super) presence: Presence,
    pub(super) schema: Schema,
}

#[derive(Clone, Copy)]
pub(super) enum Presence {
    Required,
    Optional,
    /// Optional, and allowed only beside the named member.
    Needs(&'static str),
}

/// The documentation of a route, apart from its body.
pub(super) struct Operation {
    /// Generated clients name their methods after it, so it is permanent.
    pub(super) id: &'static str,
    pub(super) summary: &'static str,
    pub(super) description: &'static str,
    /// A valid body.
    pub(super) example: &'static str,
    pub(super) idempotency_key: IdempotencyKey,
    pub(super) success: Success,
}

/// The effect of the header `Idempotency-Key` on a route.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IdempotencyKey {
    Unused,
    /// No effect, but generated clients have the parameter.
    Ignored,
    /// A repeat gets the stored answer.
    Replays,
    /// A repeat changes nothing, and no answer is stored.
    NamesChange,
}

/// The response with the status 200.
pub(super) struct Success {
    /// The name of a schema in `openapi.base.json`.
    pub(super) schema: &'static str,
    pub(super) description: &'static str,
    /// The IDs of the operations that take the response's handle.
    pub(super) links: &'static [&'static str],
}

impl Success {
    pub(super) const fn new(schema: &'static str, description: &'static str) -> Success {
        Success { schema, description, links: &[] }
    }

    pub(super) const fn links(self, links: &'static [&'static str]) -> Success {
        Success { links, ..self }
    }
}

impl Schema {
    pub(super) const BOOL: Schema = Schema::of(Type::Bool);

    pub(super) const fn of(kind: Type) -> Schema {
        Schema { kind, name: "", description: "", keywords: "{}" }
    }

    pub(super) const fn integer(min: i64, max: u64) -> Schema {
        Schema::of(Type::Integer { min, max: max.cast_signed() })
    }

    pub(super) const fn text(max_bytes: usize) -> Schema {
        Schema::of(Type::Text { max_bytes })
    }

    pub(super) const fn word(max_bytes: usize, punctuation: &'static str) -> Schema {
        Schema::of(Type::Word { max_bytes, punctuation })
    }

    pub(super) const fn parsed(pattern: &'static str) -> Schema {
        Schema::of(Type::Parsed { pattern })
    }

    pub(super) const fn array(items: &'static Schema, max: usize) -> Schema {
        Schema::of(Type::Array { items, max })
    }

    pub(super) const fn object(name: &'static str, fields: &'static [Field]) -> Schema {
        Schema::of(Type::Object(fields)).named(name)
    }

    pub(super) const fn named(self, name: &'static str) -> Schema {
        Schema { name, ..self }
    }

    pub(super) const fn about(self, description: &'static str) -> Schema {
        Schema { description, ..self }
    }

    pub(super) const fn with(self, keywords: &'static str) -> Schema {
        Schema { keywords, ..self }
    }

    /// Returns the members of an object, or of an array's elements.
    pub(super) fn fields(&self) -> &'static [Field] {
        match self.kind {
            Type::Object(fields) => fields,
            Type::Array { items, .. } => items.fields(),
            _ => &[],
        }
    }
}

pub(super) const fn required(name: &'static str, schema: Schema) -> Field {
    Field { name, presence: Presence::Required, schema }
}

pub(super) const fn optional(name: &'static str, schema: Schema) -> Field {
    Field { name, presence: Presence::Optional, schema }
}

impl Field {
    pub(super) const fn optional(self) -> Field {
        Field { presence: Presence::Optional, ..self }
    }

    pub(super) const fn needs(self, other: &Field) -> Field {
        Field { presence: Presence::Needs(other.name), ..self }
    }
}

/// Completes the error "`name` must be".
impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Type::Bool => f.write_str("true or false"),
            Type::Integer { min, max } => write!(f, "an integer from {min} to {max}"),
            Type::Text { max_bytes } => write!(f, "a string of 1 to {max_bytes} bytes"),
            Type::Word { max_bytes, punctuation } => {
                write!(f, "a string of 1 to {max_bytes} letters, digits or any of {punctuation}")
            }
            Type::Parsed { .. } | Type::DateTime | Type::PeriodEnd => {
                Type::Text { max_bytes: caps::PARSED_BYTES }.fmt(f)
            }
            Type::Array { max, .. } => write!(f, "an array of 1 to {max} elements"),
            Type::Map { max, .. } => write!(f, "an object of 1 to {max} members"),
            Type::Object(_) | Type::BatchCall => f.write_str("a JSON object"),
            Type::OneOf(forms) => forms[0].kind.fmt(f),
            Type::Time(_) | Type::UnixSeconds => f.write_str("a string or a number of Unix seconds"),
        }
    }
}
