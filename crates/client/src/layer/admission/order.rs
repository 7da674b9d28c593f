//! Binds a request ID to its order, so that different orders never share a grant.

use memchr::memmem;
use sha2::{Digest as _, Sha256};

use crate::types::request::{RequestId, prefixed};

/// Returns the ID to send for the ID that a caller has supplied. `target` is the path with its query.
///
/// The result is a hash, so no supplied text can name another order's ID, or its successor. The boundary of a multipart body
/// does not count, because each attempt has a new one.
pub fn order_id(supplied: RequestId, method: &str, target: &[u8], content_type: &str, body: &[u8]) -> RequestId {
    let mut hash = Sha256::new();
    let mut add = |part: &[u8]| {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    };
    let (mut target, mut rest) = (target, body);
    if quorate_core::planted!(OrderIdIgnoresTarget) {
        target = &[];
    }
    if quorate_core::planted!(OrderIdIgnoresBody) {
        rest = &[];
    }
    add(method.as_bytes());
    add(target);
    add(supplied.text.as_bytes());
    // The same bytes can be different orders as JSON and as a form.
    add(content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase().as_bytes());
    match parts(content_type, rest) {
        Some(parts) => parts.into_iter().chain([&b"end of parts"[..]]).for_each(add),
        None => add(rest),
    }
    RequestId { text: prefixed("order", &hash.finalize()), ..supplied }
}

/// Splits a multipart body. Returns `None` unless it is so regular that every parser splits it alike, because the caller chooses
/// the boundary, and could otherwise hide a part of its order in that.
fn parts<'a>(content_type: &str, body: &'a [u8]) -> Option<Vec<&'a [u8]>> {
    let media_type: mime::Mime = content_type.parse().ok()?;
    let boundary = media_type.get_param(mime::BOUNDARY)?.as_str();
    let is_plain = boundary.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"'+_-.=".contains(&byte));
    let has_one = media_type.params().filter(|(name, _)| *name != mime::CHARSET).count() == 1;
    if media_type.type_() != mime::MULTIPART || !is_plain || !has_one {
        return None;
    }
    let body = body.strip_prefix(format!("--{boundary}\r\n").as_bytes())?;
    let mut rest = body.trim_ascii_end().strip_suffix(format!("\r\n--{boundary}--").as_bytes())?;
    let delimiter = format!("\r\n--{boundary}\r\n");
    let (finder, mut parts) = (memmem::Finder::new(&delimiter), Vec::new());
    while let Some(at) = finder.find(rest) {
        parts.push(&rest[..at]);
        rest = &rest[at + delimiter.len()..];
    }
    parts.push(rest);
    Some(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(supplied: &str, method: &str, target: &str, content_type: &str, body: &str) -> String {
        order_id(supplied.into(), method, target.as_bytes(), content_type, body.as_bytes()).as_str().to_owned()
    }

    #[test]
    fn each_part_of_an_order_changes_its_id() {
        let ids = [
            id("a", "POST", "/x", "", "1"),
            id("b", "POST", "/x", "", "1"),
            id("a", "PUT", "/x", "", "1"),
            id("a", "POST", "/x?y", "", "1"),
            id("a", "POST", "/x", "", "2"),
            id("a", "POST", "/x", "application/json", "1"),
            id("a1", "POST", "/x", "", ""),
        ];
        assert_eq!(std::collections::HashSet::from(ids.clone()).len(), ids.len());
        assert!(ids.iter().all(|id| id.starts_with("order:") && id.len() == 70));
    }

    #[test]
    fn form_keeps_its_id_with_a_new_boundary_but_not_with_another_file() {
        let form = |boundary: &str, quote: &str, file: &str| {
            let content_type = format!("Multipart/Form-Data; boundary={quote}{boundary}{quote}");
            id("a", "POST", "/", &content_type, &format!("--{boundary}\r\nname: f\r\n\r\n{file}\r\n--{boundary}--"))
        };
        assert_eq!(form("One", "", "cat"), form("another", "\"", "cat"));
        assert_ne!(form("One", "", "cat"), form("One", "", "dog"));
        assert_ne!(form("cat", "", "a --cat"), form("dog", "", "a --dog"), "the boundary hides no text");
    }
}
