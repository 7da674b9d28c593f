//! [`KeyFingerprint`]: the value by which a certificate is revoked.

use std::fmt;
use std::str::FromStr;

use sha2::{Digest as _, Sha256};
use x509_parser::certificate::X509Certificate;

/// The SHA-256 hash of a certificate's public key, as a DER-encoded `SubjectPublicKeyInfo`. Its text form is 64
/// hexadecimal digits.
///
/// A hash of the whole certificate could not revoke it: anyone can turn an ECDSA signature into another valid one, and
/// so change that hash.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct KeyFingerprint([u8; 32]);

/// The error of parsing a text that is not a [`KeyFingerprint`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a fingerprint has 64 hexadecimal digits")]
#[non_exhaustive]
pub struct InvalidFingerprint;

impl KeyFingerprint {
    /// Returns the fingerprint of a DER-encoded certificate, or `None` if it cannot be parsed.
    pub fn from_certificate(der: &[u8]) -> Option<KeyFingerprint> {
        Some(KeyFingerprint::of(&x509_parser::parse_x509_certificate(der).ok()?.1))
    }

    pub(crate) fn of(certificate: &X509Certificate<'_>) -> KeyFingerprint {
        KeyFingerprint(Sha256::digest(certificate.public_key().raw).into())
    }

    /// Returns the fingerprint with these bytes, or `None` unless there are 32.
    pub fn from_bytes(bytes: &[u8]) -> Option<KeyFingerprint> {
        bytes.try_into().ok().map(KeyFingerprint)
    }

    /// Returns the 32 bytes of the hash.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Display for KeyFingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for KeyFingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for KeyFingerprint {
    type Err = InvalidFingerprint;

    /// Accepts both cases, and colons between the digits.
    fn from_str(text: &str) -> Result<KeyFingerprint, InvalidFingerprint> {
        let mut digits = text.trim().chars().filter(|c| *c != ':').map(|c| c.to_digit(16));
        let mut bytes = [0; 32];
        for byte in &mut bytes {
            let (high, low) = digits.next().flatten().zip(digits.next().flatten()).ok_or(InvalidFingerprint)?;
            *byte = (high << 4 | low) as u8;
        }
        digits.next().map_or(Ok(KeyFingerprint(bytes)), |_| Err(InvalidFingerprint))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_form_round_trips_and_accepts_colons_and_capitals() {
        let fingerprint = KeyFingerprint(std::array::from_fn(|at| 0xa0 + at as u8));
        let text = fingerprint.to_string();
        assert!(text.starts_with("a0a1") && text.len() == 64);
        let with_colons = fingerprint.0.map(|byte| format!("{byte:02X}")).join(":");
        assert_eq!([text.parse(), with_colons.parse()], [Ok(fingerprint), Ok(fingerprint)]);
        for bad in [&text[1..], &format!("{text}0"), &text.replace('a', "g"), &text.replace('a', "é"), ""] {
            assert_eq!(bad.parse::<KeyFingerprint>(), Err(InvalidFingerprint), "{bad}");
        }
    }
}
