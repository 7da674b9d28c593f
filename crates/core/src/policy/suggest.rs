//! Suggestions for misspelled field names and keywords.

use crate::text::word;

/// Maximum number of characters that are compared.
const COMPARED_CHARS: usize = 64;

/// Keywords, each with other words for its meaning.
const SYNONYMS: [(&str, &[&str]); 7] = [
    ("enforce", &["enabled", "enable", "on", "active", "enforcing"]),
    ("shadow", &["dry_run", "monitor", "observe", "log_only"]),
    ("disabled", &["off", "inactive"]),
    ("fail_open", &["open", "allow"]),
    ("fail_closed", &["closed", "deny", "reject", "block"]),
    ("refuse", &["deny", "reject", "no_evict", "no_eviction"]),
    ("evict", &["lru", "reuse"]),
];

/// Returns the field name with the smallest edit distance to `name`, if it is close enough to be a likely typo.
pub(super) fn field<'a>(name: &str, candidates: &[&'a str]) -> Option<&'a str> {
    let name: String = name.chars().take(COMPARED_CHARS).map(|c| c.to_ascii_lowercase()).collect();
    let distance_to = |candidate: &&'a str| (strsim::damerau_levenshtein(&name, candidate), *candidate);
    candidates
        .iter()
        .map(distance_to)
        .min()
        .filter(|(steps, suggestion)| *steps <= suggestion.len() / 3 + 1)
        .map(|(_, suggestion)| suggestion)
}

/// Returns the keyword that `text` is a synonym or a slight misspelling of.
///
/// Opposites are often spelled alike, as `enabled` and `disabled` or `unenforced` and `enforce` are. A misspelling must
/// therefore keep the first letter, and may have only one mistake, or two in a long keyword.
pub(super) fn keyword<'a>(text: &str, candidates: &[&'a str]) -> Option<&'a str> {
    let typed: String = word::significant(text).take(COMPARED_CHARS).collect();
    let is_synonym = |candidate: &&str| {
        SYNONYMS.iter().any(|(name, others)| name == candidate && others.iter().any(|other| word::matches(text, other)))
    };
    let is_misspelled = |candidate: &&str| {
        let letters: String = word::significant(candidate).collect();
        typed.get(..1) == letters.get(..1) && strsim::damerau_levenshtein(&typed, &letters) <= 1 + letters.len() / 10
    };
    candidates.iter().copied().find(is_synonym).or_else(|| candidates.iter().copied().find(is_misspelled))
}

/// Returns the time zone that `text` is a slight misspelling of, or whose city it names.
pub(super) fn timezone<'a>(text: &str, zones: &'a [String]) -> Option<&'a str> {
    let letters = |text: &str| word::significant(text).take(COMPARED_CHARS).collect::<String>();
    let city = |name: &str| letters(name.rsplit('/').next().unwrap_or(name));
    let (typed, typed_city) = (letters(text), city(text));
    // `Etc/GMT+2` is two hours behind UTC, the opposite of what `GMT+2` means, so it is never suggested.
    let distances = zones.iter().filter(|zone| !zone.contains("GMT")).map(|zone| {
        let distance = |a: &str, b: &str| strsim::damerau_levenshtein(a, b);
        (distance(&typed_city, &city(zone)), distance(&typed, &letters(zone)), zone.as_str())
    });
    distances.min().filter(|(steps, ..)| *steps <= typed_city.len() / 6).map(|(.., zone)| zone)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_similar_names_are_suggested() {
        assert_eq!(field("limt", &["limit", "window"]), Some("limit"));
        assert_eq!(field("zzz", &["limit", "window"]), None);
    }

    #[test]
    fn suggested_keyword_never_inverts_the_meaning() {
        let check = |candidates: &[&str], rows: &[(&str, Option<&str>)]| {
            for (texts, expected) in rows {
                for text in texts.split(' ') {
                    assert_eq!(keyword(text, candidates), *expected, "{text}");
                }
            }
        };
        check(
            &["enforce", "shadow", "disabled"],
            &[
                ("enabled Enable on enforced", Some("enforce")),
                ("off disable", Some("disabled")),
                ("enabld unenforced no_enforce !enforce undisabled unshadow deny", None),
            ],
        );
        check(
            &["fail_open", "fail_closed", "local"],
            &[
                ("allow fail_opne", Some("fail_open")),
                ("deny fail-close", Some("fail_closed")),
                ("fail fail_over fail_on fail_off fail_deny no_fail_open nonlocal global", None),
            ],
        );
        check(&["refuse", "evict"], &[("noevict noeviction", Some("refuse")), ("reuse evcit", Some("evict"))]);
        check(&["fixed_window", "sliding_log"], &[("slide_window", None), ("fixd_windw", Some("fixed_window"))]);
    }
}
