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
    if let Some(delimiter) = delimiter(content_type) {
        let finder = memmem::Finder::new(&delimiter);
        while let Some(at) = finder.find(rest) {
            add(&rest[..at]);
            rest = &rest[at + delimiter.len()..];
        }
    }
    add(rest);
    RequestId { text: prefixed("order", &hash.finalize()), ..supplied }
}

/// Returns the text between the parts of a multipart body.
fn delimiter(content_type: &str) -> Option<String> {
    let media_type: mime::Mime = content_type.parse().ok()?;
    let boundary = media_type.get_param(mime::BOUNDARY)?;
    (media_type.type_() == mime::MULTIPART).then(|| format!("--{boundary}"))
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
    }
}
