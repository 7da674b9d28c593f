//! The readings of a request's path.
//!
//! Servers disagree about what a path means: whether case matters, whether `%2F` separates segments, and what `..`
//! removes. The gateway does not know the server behind the proxy. So it evaluates the rules for every reading, and
//! charges the limits of all of them: an unusual spelling can add limits, but never avoid one.

use percent_encoding::percent_decode_str;

/// A path, with and without normalization.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Readings {
    /// The path as it was sent.
    pub(super) literal: String,
    /// The distinct results of normalizing it. The first is that of [`normalize`].
    pub(super) normalized: Vec<String>,
}

/// The treatment of `.` and `..`.
#[derive(Clone, Copy, PartialEq)]
enum Dots {
    /// Resolved after repeated slashes are merged, as nginx does.
    AfterMerging,
    /// Resolved with empty segments in place, as in RFC 3986.
    BeforeMerging,
    Kept,
}

impl Readings {
    /// Returns the readings of a path without a query.
    pub(super) fn of(path: &str) -> Readings {
        let mut normalized = vec![normalize(path)];
        if path.contains(['%', '\\', ';', '#']) || path.contains("/.") {
            for path in [without_fragment(path), path] {
                for splits_decoded in [true, false] {
                    let segments = segments(path, splits_decoded);
                    for dots in [Dots::AfterMerging, Dots::BeforeMerging, Dots::Kept] {
                        let reading = join(&segments, dots);
                        if !normalized.contains(&reading) {
                            normalized.push(reading);
                        }
                    }
                }
            }
        }
        Readings { literal: path.to_owned(), normalized }
    }
}

/// Returns `path` decoded and in lower case, without parameters (`;v=1`), dot segments, or repeated or final slashes.
pub(super) fn normalize(path: &str) -> String {
    join(&segments(without_fragment(path), true), Dots::AfterMerging)
}

fn without_fragment(path: &str) -> &str {
    path.split('#').next().unwrap_or(path)
}

/// Splits `path` at its slashes and, if `splits_decoded` is set, at backslashes and encoded slashes.
fn segments(path: &str, splits_decoded: bool) -> Vec<String> {
    let decode = |text| percent_decode_str(text).decode_utf8_lossy().to_lowercase();
    let bare = |segment: &str| segment.split(';').next().unwrap_or(segment).to_owned();
    if splits_decoded {
        decode(path).split(['/', '\\']).map(bare).collect()
    } else {
        path.split('/').map(|segment| bare(&decode(segment)).replace('/', "%2f")).collect()
    }
}

fn join(segments: &[String], dots: Dots) -> String {
    let mut kept = Vec::new();
    for segment in segments {
        match segment.as_str() {
            "" if dots != Dots::BeforeMerging => {}
            "." if dots != Dots::Kept => {}
            ".." if dots != Dots::Kept => _ = kept.pop(),
            segment => kept.push(segment),
        }
    }
    kept.retain(|segment| !segment.is_empty());
    format!("/{}", kept.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_a_path_have_one_normal_form() {
        let spellings = [
            "/a/b",
            "//a//b/",
            "/A/B",
            "/x/../a/./b",
            "/%61/%62",
            "/a%2Fb",
            "/x/%2e%2E/a/b",
            "/a\\b",
            "/a;v=1/b;",
            "/x/..;/a/b",
            "/../../a/b",
            "/a/b#c",
            "a/b",
        ];
        for spelling in spellings {
            assert_eq!(normalize(spelling), "/a/b", "{spelling}");
        }
        assert_eq!([normalize(""), normalize("/%"), normalize("/%C3%84%ff")], ["/", "/%", "/ä\u{fffd}"]);
    }

    #[test]
    fn ambiguous_path_has_each_servers_reading() {
        assert_eq!(Readings::of("/a/b.c").normalized, ["/a/b.c"]);
        assert_eq!(Readings::of("/a//../b").normalized, ["/b", "/a/b", "/a/../b"]);
        assert_eq!(Readings::of("/x%2Fy/../a").normalized, ["/x/a", "/x/y/../a", "/a", "/x%2fy/../a"]);
    }
}
