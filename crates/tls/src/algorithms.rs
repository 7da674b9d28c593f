//! Explains a certificate whose signature cannot be verified. rustls would list the encoded IDs of all its algorithms.

use rustls::CertificateError;

/// Continues a sentence about a certificate for which [`is_unsupported`] holds.
pub(crate) const UNSUPPORTED: &str = "has an unsupported signature in its chain; use a CA with ECDSA P-256 or P-384 \
                                      and SHA-256 or SHA-384, with Ed25519, or with RSA of 2048 to 8192 bits and \
                                      SHA-256, SHA-384 or SHA-512. RSA-PSS needs a plain RSA key, and a salt as long \
                                      as the hash";

/// Returns whether the algorithm of a signature, or of the key that made it, is the reason for `error`.
pub(crate) fn is_unsupported(error: &CertificateError) -> bool {
    matches!(
        error,
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. }
    )
}
