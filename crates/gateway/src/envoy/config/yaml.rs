//! Parses YAML into a tree with line numbers, and resolves aliases and merge keys.
//!
//! An alias shares its anchor's node, but counts in full against the limits on size and depth. So walking the tree
//! takes bounded time and stack, however the aliases nest.

use std::cell::Cell;
use std::collections::HashMap;
use std::rc::Rc;

use saphyr_parser::{Event, Parser, ScalarStyle, Tag};

use super::budget::{self, Budget, Spent};
use super::lookahead;
use super::scalar::Scalar;
use crate::envoy::caps;

pub(super) struct Node {
    pub(super) line: usize,
    pub(super) value: Value,
    expanded_bytes: usize,
    height: usize,
}

pub(super) enum Value {
    /// The text as written, and its meaning.
    Scalar(String, Scalar),
    List(Vec<Rc<Node>>),
    /// The members in the order in which they take effect: of two with the same key, the later one counts.
    Map(Vec<Member>),
}

#[derive(Clone)]
pub(super) struct Member {
    pub(super) key: Rc<Node>,
    pub(super) value: Rc<Node>,
    /// Whether a merge key brought this member.
    pub(super) is_merged: bool,
}

impl Node {
    /// Returns a scalar's text as written.
    pub(super) fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Scalar(text, _) => Some(text),
            _ => None,
        }
    }

    pub(super) fn is_null(&self) -> bool {
        matches!(self.value, Value::Scalar(_, Scalar::Null))
    }
}

/// The first document of a file.
pub(super) struct Document {
    /// `None` if the file has no document.
    pub(super) root: Option<Rc<Node>>,
    /// The line of a further document that is not empty.
    pub(super) next_line: Option<usize>,
}

/// A reason why a file cannot be parsed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Malformed {
    #[error("this is not valid YAML: {0}")]
    Syntax(String),
    #[error("the YAML nests more than {} deep", caps::YAML_DEPTH)]
    TooDeep,
    #[error("the YAML is too large: with aliases expanded it takes more than {} MiB", caps::YAML_EXPANDED_BYTES >> 20)]
    TooLarge,
    #[error(transparent)]
    Memory(Spent),
    #[error("the alias is inside its own anchor")]
    Cycle,
    #[error("<< takes a mapping or a list of mappings")]
    Merge,
}

/// Parses `text`, and adds its expanded size to `expanded_bytes`. An error comes with its line.
pub(super) fn parse(text: &str, expanded_bytes: &mut usize, budget: &Budget) -> Result<Document, (usize, Malformed)> {
    let document = read(text.strip_prefix('\u{feff}').unwrap_or(text), expanded_bytes, budget);
    if budget.is_spent() {
        // The parser may have seen only the start of the text.
        return Err((document.err().map_or(1, |(line, _)| line), Malformed::Memory(Spent)));
    }
    document
}

fn read(text: &str, expanded_bytes: &mut usize, budget: &Budget) -> Result<Document, (usize, Malformed)> {
    let queued = Cell::new(0);
    let mut events = Parser::new_from_iter(lookahead::chars(text, &queued, budget)).inspect(|_| queued.set(0));
    let mut builder = Builder { open: Vec::new(), anchors: HashMap::new(), expanded_bytes, budget };
    let mut root = None;
    while root.is_none()
        && let Some(event) = events.next()
    {
        let (event, span) = event.map_err(|error| (error.marker().line(), Malformed::Syntax(error.info().into())))?;
        root = builder.accept(event, span.start.line())?;
    }
    for event in events.by_ref() {
        if event.map_err(|error| (error.marker().line(), Malformed::Syntax(error.info().into())))?.0
            == Event::DocumentEnd
        {
            break;
        }
    }
    let next_line = events.find_map(|event| match event {
        Ok((Event::MappingStart(..) | Event::SequenceStart(..), span)) => Some(span.start.line()),
        Ok(_) => None,
        Err(error) => Some(error.marker().line()),
    });
    Ok(Document { root, next_line })
}

struct Builder<'a> {
    open: Vec<Collection>,
    anchors: HashMap<usize, Rc<Node>>,
    expanded_bytes: &'a mut usize,
    budget: &'a Budget,
}

/// A list or mapping whose end has not been read.
struct Collection {
    line: usize,
    anchor: usize,
    children: Vec<Rc<Node>>,
}

impl Builder<'_> {
    /// Takes the next event, and returns the root once it is complete.
    fn accept(&mut self, event: Event<'_>, line: usize) -> Result<Option<Rc<Node>>, (usize, Malformed)> {
        self.budget.take(memory_of(&event)).map_err(|spent| (line, Malformed::Memory(spent)))?;
        let node = match event {
            Event::SequenceStart(anchor, _) | Event::MappingStart(anchor, _) => {
                self.count(caps::YAML_NODE_BYTES, 1, line)?;
                self.open.push(Collection { line, anchor, children: Vec::new() });
                return Ok(None);
            }
            Event::SequenceEnd | Event::MappingEnd => {
                let Some(Collection { line, anchor, children }) = self.open.pop() else { return Ok(None) };
                let expanded_bytes = children.iter().map(|child| child.expanded_bytes).sum::<usize>();
                let height = children.iter().map(|child| child.height).max().unwrap_or(0) + 1;
                let value =
                    if event == Event::MappingEnd { mapping(&children, self.budget)? } else { Value::List(children) };
                self.share(anchor, Node { line, value, expanded_bytes: expanded_bytes + caps::YAML_NODE_BYTES, height })
            }
            Event::Scalar(text, style, anchor, tag) => {
                let expanded_bytes = caps::YAML_NODE_BYTES + text.len();
                self.count(expanded_bytes, 0, line)?;
                let scalar = meaning(&text, style, tag.as_deref());
                // The copy has no spare capacity.
                let value = Value::Scalar(String::from(&*text), scalar);
                self.share(anchor, Node { line, value, expanded_bytes, height: 0 })
            }
            Event::Alias(anchor) => {
                let node = self.anchors.get(&anchor).cloned().ok_or((line, Malformed::Cycle))?;
                self.count(node.expanded_bytes, node.height, line)?;
                node
            }
            _ => return Ok(None),
        };
        let Some(parent) = self.open.last_mut() else { return Ok(Some(node)) };
        parent.children.push(node);
        Ok(None)
    }

    fn count(&mut self, bytes: usize, height: usize, line: usize) -> Result<(), (usize, Malformed)> {
        if self.open.len() + height > caps::YAML_DEPTH {
            return Err((line, Malformed::TooDeep));
        }
        if *self.expanded_bytes + bytes > caps::YAML_EXPANDED_BYTES {
            return Err((line, Malformed::TooLarge));
        }
        *self.expanded_bytes += bytes;
        Ok(())
    }

    /// Records `node` under its anchor. The parser's anchor 0 means none.
    fn share(&mut self, anchor: usize, node: Node) -> Rc<Node> {
        let node = Rc::new(node);
        if anchor != 0 {
            self.anchors.insert(anchor, node.clone());
        }
        node
    }
}

/// Estimates the bytes that `event` adds to the tree.
fn memory_of(event: &Event<'_>) -> usize {
    let node = |anchor: usize| budget::NODE_BYTES + if anchor == 0 { 0 } else { budget::ANCHOR_BYTES };
    match event {
        Event::SequenceStart(anchor, _) | Event::MappingStart(anchor, _) => node(*anchor),
        Event::Scalar(text, _, anchor, _) => node(*anchor) + text.len(),
        Event::Alias(_) => budget::REFERENCE_BYTES,
        _ => 0,
    }
}

fn meaning(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Scalar {
    let is_text = match tag {
        Some(tag) => !(tag.is_yaml_core_schema() && ["null", "bool", "int", "float", "merge"].contains(&&*tag.suffix)),
        None => style != ScalarStyle::Plain,
    };
    if is_text { Scalar::Text } else { Scalar::of_unquoted(text) }
}

/// Pairs up alternating keys and values. As in envoyproxy/ratelimit, a merge takes effect where it stands, so it
/// replaces the keys above it.
fn mapping(children: &[Rc<Node>], budget: &Budget) -> Result<Value, (usize, Malformed)> {
    let mut members = Vec::with_capacity(children.len() / 2);
    for [key, value] in children.as_chunks().0 {
        if !matches!(key.value, Value::Scalar(_, Scalar::Merge)) {
            members.push(Member { key: key.clone(), value: value.clone(), is_merged: false });
            continue;
        }
        let sources = if let Value::List(list) = &value.value { list } else { std::slice::from_ref(value) };
        for source in sources.iter().rev() {
            let Value::Map(merged) = &source.value else { return Err((key.line, Malformed::Merge)) };
            budget
                .take(merged.len() * budget::REFERENCE_BYTES)
                .map_err(|spent| (key.line, Malformed::Memory(spent)))?;
            members.extend(merged.iter().map(|member| Member { is_merged: true, ..member.clone() }));
        }
    }
    Ok(Value::Map(members))
}
