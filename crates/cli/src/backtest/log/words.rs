//! Splits a line into words and quoted strings.

/// Returns the words of `text`. A quoted string is one word, without its quotes, and is left out if it does not end.
pub(super) fn words(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let all = text.trim_ascii_start();
        let (word, rest) = match all.strip_prefix('"') {
            Some(quoted) => {
                let end = closing_quote(quoted.as_bytes())?;
                (&quoted[..end], &quoted[end + 1..])
            }
            None if all.is_empty() => return None,
            None => all.split_at(all.bytes().position(|byte| byte.is_ascii_whitespace()).unwrap_or(all.len())),
        };
        text = rest;
        Some(word)
    })
}

/// Finds the quote that ends a string. Apache escapes the quotes in a header, but Envoy does not, so white space or the
/// end of the line must follow too.
fn closing_quote(text: &[u8]) -> Option<usize> {
    let mut index = 0;
    loop {
        match text.get(index)? {
            b'\\' => index += 2,
            b'"' if text.get(index + 1).is_none_or(u8::is_ascii_whitespace) => return Some(index),
            _ => index += 1,
        }
    }
}
