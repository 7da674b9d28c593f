//! The types of unquoted YAML scalars. They follow YAML 1.1, as envoyproxy/ratelimit does: `on` is a boolean, and `010`
//! is octal.

/// The meaning of a scalar.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Scalar {
    Null,
    Boolean(bool),
    Integer(i64),
    /// A fraction, or an integer beyond 64 bits.
    Float(f64),
    Text,
    /// The key `<<`, which merges other mappings into its own.
    Merge,
}

impl Scalar {
    pub(super) fn of_unquoted(text: &str) -> Scalar {
        match text {
            "" | "~" | "null" | "Null" | "NULL" => Scalar::Null,
            "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" | "true" | "True" | "TRUE" => Scalar::Boolean(true),
            "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => Scalar::Boolean(false),
            "false" | "False" | "FALSE" => Scalar::Boolean(false),
            "<<" => Scalar::Merge,
            _ if text.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) => {
                let digits = text.replace('_', "");
                let float = || digits.parse().ok().filter(|float: &f64| float.is_finite()).map(Scalar::Float);
                integer(&digits).map(Scalar::Integer).or_else(float).unwrap_or(Scalar::Text)
            }
            _ => Scalar::Text,
        }
    }
}

fn integer(text: &str) -> Option<i64> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (radix, digits) = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &unsigned[2..]),
        [b'0', b'o' | b'O', ..] => (8, &unsigned[2..]),
        [b'0', b'b' | b'B', ..] => (2, &unsigned[2..]),
        [b'0', ..] => (8, unsigned),
        _ => (10, unsigned),
    };
    let size = i128::from(u64::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with('+'))?);
    i64::try_from(if text.starts_with('-') { -size } else { size }).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unquoted_scalars_have_the_types_of_yaml_1_1() {
        for (text, expected) in [
            ("1_000", Scalar::Integer(1000)),
            ("010", Scalar::Integer(8)),
            ("0x1F", Scalar::Integer(31)),
            ("-0b11", Scalar::Integer(-3)),
            ("0", Scalar::Integer(0)),
            ("08", Scalar::Float(8.0)),
            ("1e3", Scalar::Float(1000.0)),
            ("Off", Scalar::Boolean(false)),
            ("~", Scalar::Null),
            ("tRUE", Scalar::Text),
            ("10.0.0.1", Scalar::Text),
            ("2026-01-01", Scalar::Text),
            ("-inf", Scalar::Text),
            ("++1", Scalar::Text),
        ] {
            assert_eq!(Scalar::of_unquoted(text), expected, "{text}");
        }
    }
}
