//! The forms in which the gateway counts Envoy's long keys and secrets, which the CLI must know too.

use std::fmt::Write as _;

use sha2::{Digest as _, Sha256};

/// The length above which a key is shortened, unless the gateway keeps long keys.
pub const SHORT_KEY_BYTES: usize = 256;
/// Precedes the hash in a shortened key. It occurs in no other key.
const HASH_MARK: &str = "%#";
const HASH_DIGITS: usize = 64;
/// The endings of the names of secret entries, in lower case and without punctuation. `tokens` is a unit, and no secret.
const ENDINGS: &str = "accesskey accountkey adminkey appkey authheader authkey authorization authorizationheader bearer \
                       clientkey consumerkey cookie credential credentials functionkey functionskey jwt licensekey \
                       masterkey passcode passphrase passwd password privatekey pwd secret secretkey servicekey sessid \
                       sessionid sessionkey signingkey subscriptionkey token userkey";
/// Endings that count only as whole words, because `oauth`, `possession` and `ssid` are no secrets.
const LAST_WORDS: [&str; 4] = ["auth", "sess", "session", "sid"];
/// Words that can follow the name of a secret, as in `token_value` and `x-token-v2`.
const QUALIFIERS: [&str; 5] = ["header", "param", "v", "val", "value"];
/// The first words of names that describe a request, such as `has_api_key` and `input_token`.
const DESCRIBING: [&str; 6] = ["has", "input", "is", "max", "output", "per"];

/// Returns `key`, or if it has more than `longest` bytes its start and its hash. The format must not change: it names live
/// counters.
pub fn shortened(key: String, longest: usize) -> String {
    if key.len() <= longest {
        return key;
    }
    let kept = key.floor_char_boundary(longest - HASH_MARK.len() - HASH_DIGITS);
    let mut short = format!("{}{HASH_MARK}", &key[..kept]);
    for byte in Sha256::digest(&key) {
        let _ = write!(short, "{byte:02x}");
    }
    short
}

/// Returns the text that stands for a secret, which is the key that [`ApiKey`](super::ApiKey) makes of it.
pub fn hashed(secret: &str) -> String {
    super::text::digest(secret.as_bytes())
}

/// Returns whether `key` has been [`shortened`].
pub fn is_shortened(key: &str) -> bool {
    key.contains(HASH_MARK)
}

/// Returns whether the name of an entry suggests that its value is a secret. Recognizing another name restarts its
/// counters.
pub fn is_secret_name(key: &str) -> bool {
    let first = key.split(|it: char| !it.is_ascii_alphabetic()).next().unwrap_or_default();
    if DESCRIBING.iter().any(|word| first.eq_ignore_ascii_case(word)) {
        return false;
    }
    let mut words = words(key);
    while words.last().is_some_and(|last| QUALIFIERS.contains(&last.as_str())) {
        words.pop();
    }
    let letters = words.concat();
    letters.contains("apikey")
        || ENDINGS.split(' ').any(|ending| letters.ends_with(ending))
        || words.last().is_some_and(|last| LAST_WORDS.contains(&last.as_str()))
}

/// Returns the words of `name` in lower case. A word ends before anything but a letter, and where camel case starts another.
fn words(name: &str) -> Vec<String> {
    let runs = name.as_bytes().split(|byte| !byte.is_ascii_alphabetic());
    let words = runs.flat_map(|run| run.chunk_by(|one, next| one.is_ascii_uppercase() || next.is_ascii_lowercase()));
    words.map(|word| String::from_utf8_lossy(word).to_ascii_lowercase()).collect()
}
