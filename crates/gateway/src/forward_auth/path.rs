//! The readings of a request's path.
//!
//! Servers disagree about what a path means: whether case matters, whether `%2F` separates segments, and what `..`
//! removes. The gateway does not know the server behind the proxy. So it evaluates the rules for every reading, and
//! charges the limits of all of them: an unusual spelling can add limits, but never avoid one. If `..` meets a
//! spelling that servers split differently, it could remove any segment, so such a path is refused.
//!
//! Some frameworks also serve `/login.json` with the handler of `/login`. So a reading has [`stems`].

use percent_encoding::percent_decode_str;

/// A path, with and without normalization.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Readings {
    /// The path as it was sent.
    pub(super) literal: String,
    /// The distinct results of normalizing it. The first is that of [`normalize`].
    pub(crate) normalized: Vec<String>,
}

/// The treatment of `.` and `..`.
#[derive(Clone, Copy, PartialEq)]
enum Dots {
    Resolved,
    Kept,
}

impl Readings {
    /// Returns the readings of a path without a query, or `None` if it is too ambiguous.
    pub(crate) fn of(path: &str) -> Option<Readings> {
        let mut normalized = vec![normalize(path)];
        if path.contains(['%', '\\', ';', '#']) || path.contains("/.") {
            if is_ambiguous(path) {
                return None;
            }
            for path in [without_fragment(path), path] {
                for splits_decoded in [true, false] {
                    let segments = segments(path, splits_decoded);
                    for dots in [Dots::Resolved, Dots::Kept] {
                        let reading = join(&segments, dots);
                        if !normalized.contains(&reading) {
                            normalized.push(reading);
                        }
                    }
                }
            }
        }
        Some(Readings { literal: path.to_owned(), normalized })
    }
}

/// Returns a normalized `path` without its format suffix. Frameworks cut the last segment at its last dot or its first.
pub(super) fn stems(path: &str) -> Vec<&str> {
    let start = path.rfind('/').map_or(0, |at| at + 1);
    let mut stems = Vec::new();
    for dot in [path[start..].rfind('.'), path[start..].find('.')].into_iter().flatten() {
        let stem = path[..start + dot].trim_end_matches('/');
        stems.push(if stem.is_empty() { "/" } else { stem });
    }
    stems.dedup();
    stems
}

/// Returns whether `path` may have a `..` segment, and servers disagree about its segments.
fn is_ambiguous(path: &str) -> bool {
    const DISPUTED: [&str; 8] = ["//", "\\", ";", "#", "%2e", "%2f", "%3b", "%5c"];
    let path = path.to_ascii_lowercase();
    DISPUTED.iter().any(|text| path.contains(text))
        && [without_fragment(&path), &path]
            .iter()
            .any(|path| segments(path, true).iter().any(|segment| segment == ".."))
}

/// Returns `path` decoded and in lower case, without parameters (`;v=1`), dot segments, or repeated or final slashes.
pub(super) fn normalize(path: &str) -> String {
    join(&segments(without_fragment(path), true), Dots::Resolved)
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
            "" => {}
            "." if dots != Dots::Kept => {}
            ".." if dots != Dots::Kept => _ = kept.pop(),
            segment => kept.push(segment),
        }
    }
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
    fn stem_lacks_the_suffix_of_the_last_segment() {
        assert_eq!(stems("/v1.0/a.json"), ["/v1.0/a"]);
        assert_eq!(stems("/a.tar.gz"), ["/a.tar", "/a"]);
        assert_eq!([stems("/a."), stems("/a/.json"), stems("/.json")], [["/a"], ["/a"], ["/"]]);
        assert!(stems("/v1.0/a").is_empty());
    }

    #[test]
    fn ambiguous_path_has_each_servers_reading() {
        assert_eq!(Readings::of("/a/b.c").unwrap().normalized, ["/a/b.c"]);
        assert_eq!(Readings::of("/a/../b").unwrap().normalized, ["/b", "/a/../b"]);
        assert_eq!(Readings::of("/x%2Fy/a..b").unwrap().normalized, ["/x/y/a..b", "/x%2fy/a..b"]);
    }
}
