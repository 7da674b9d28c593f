//! Finds entries whose values are probably secrets.

/// The endings of such entries' names, in lower case and without punctuation. `tokens` is a unit, and no secret.
const ENDINGS: [&str; 13] = [
    "accesskey",
    "apikey",
    "authkey",
    "authorization",
    "bearer",
    "cookie",
    "credential",
    "credentials",
    "jwt",
    "password",
    "secret",
    "sessionid",
    "token",
];

/// Returns whether the name of an entry suggests that its value is a secret.
pub(super) fn is_suggested_by(key: &str) -> bool {
    let letters: String = key.chars().filter(char::is_ascii_alphabetic).map(|it| it.to_ascii_lowercase()).collect();
    ENDINGS.iter().any(|ending| letters.ends_with(ending))
}
