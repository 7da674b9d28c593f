//! Finds entries whose values are probably secrets.

/// The endings of such entries' names, in lower case and without punctuation. `tokens` is a unit, and no secret.
const ENDINGS: &str = "accesskey appkey authheader authkey authorization authorizationheader bearer consumerkey cookie \
                       credential credentials jwt licensekey passwd password privatekey secret secretkey sessionid \
                       sessionkey subscriptionkey token userkey";
/// The first words of names that describe a request, such as `has_api_key` and `input_token`.
const DESCRIBING: [&str; 6] = ["has", "input", "is", "max", "output", "per"];

/// Returns whether the name of an entry suggests that its value is a secret.
pub(super) fn is_suggested_by(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    let words: Vec<&str> = key.split(|it: char| !it.is_ascii_alphabetic()).collect();
    let letters = words.concat();
    !DESCRIBING.contains(&words[0])
        && (letters.contains("apikey") || ENDINGS.split(' ').any(|ending| letters.ends_with(ending)))
}
