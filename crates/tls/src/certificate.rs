//! The fields of a certificate that an operator needs to see.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::Path;

use x509_parser::extensions::GeneralName;

use crate::error::{Error, printable};
use crate::fingerprint::KeyFingerprint;
use crate::identity::{Identity, IdentityError};
use crate::pem::{Pem, Source};

/// A description of one certificate. Control characters in its texts are escaped.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CertificateInfo {
    /// The subject's distinguished name.
    pub subject: String,
    /// The issuer's distinguished name.
    pub issuer: String,
    /// The DNS names and IP addresses for which the certificate is valid.
    pub hosts: Vec<String>,
    /// The time from which the certificate is valid.
    pub not_before: i64,
    /// The time at which the certificate expires.
    pub not_after: i64,
    /// Whether the certificate is that of a CA.
    pub is_ca: bool,
    /// Whether the extended key usage, if there is one, includes `clientAuth`. Every caller and node needs it.
    pub is_for_clients: bool,
    /// Whether the extended key usage, if there is one, includes `serverAuth`. A node needs it.
    pub is_for_servers: bool,
    /// The principal that the certificate stands for.
    pub identity: Result<Identity, IdentityError>,
    /// The fingerprint of the certificate's public key.
    pub fingerprint: KeyFingerprint,
}

/// Describes the certificates in a PEM file, in order. It does not verify them.
///
/// # Errors
/// Fails if the file cannot be read, holds no certificate, or holds a malformed one.
pub fn inspect(path: impl AsRef<Path>) -> Result<Vec<CertificateInfo>, Error> {
    let file = Source::File(path.as_ref().to_owned()).read("certificate")?;
    file.certificates()?.iter().map(|der| CertificateInfo::parse(der, &file.label)).collect()
}

/// Returns the times at which every certificate of a chain is valid. `chain` is a PEM file's path, for errors, and its
/// contents.
///
/// # Errors
/// Fails if the file holds no certificate, or a malformed one.
pub fn validity(chain: (&Path, &[u8])) -> Result<RangeInclusive<i64>, Error> {
    let file = Pem::of_file("certificate", chain);
    let (mut start, mut end) = (i64::MIN, i64::MAX);
    for der in file.certificates()? {
        let info = CertificateInfo::parse(&der, &file.label)?;
        (start, end) = (start.max(info.not_before), end.min(info.not_after));
    }
    Ok(start..=end)
}

impl CertificateInfo {
    /// Parses a certificate from the file that `label` names.
    pub(crate) fn parse(der: &[u8], label: &str) -> Result<CertificateInfo, Error> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der)
            .map_err(|why| Error::new(format!("{label} holds a malformed certificate ({why}); replace the file")))?;
        let alternatives = certificate.subject_alternative_name().ok().flatten();
        let usage = certificate.extended_key_usage().ok().flatten().map(|usage| usage.value);
        Ok(CertificateInfo {
            subject: printable(&certificate.subject().to_string()),
            issuer: printable(&certificate.issuer().to_string()),
            hosts: alternatives.iter().flat_map(|names| &names.value.general_names).filter_map(host).collect(),
            not_before: certificate.validity().not_before.timestamp(),
            not_after: certificate.validity().not_after.timestamp(),
            is_ca: certificate.is_ca(),
            is_for_clients: usage.is_none_or(|usage| usage.client_auth),
            is_for_servers: usage.is_none_or(|usage| usage.server_auth),
            identity: Identity::of(&certificate),
            fingerprint: KeyFingerprint::of(&certificate),
        })
    }
}

fn host(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(name) => Some(printable(name)),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok().map(|ip| ip.to_string())
        }
        _ => None,
    }
}
