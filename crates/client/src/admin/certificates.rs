//! Operator calls that revoke certificates, and list the revoked ones.

use quorate_core::Stamp;
use quorate_proto::{rpc, v1};
use quorate_tls::KeyFingerprint;

use super::Admin;
use super::call::Idempotency;
use crate::error::{Error, ErrorKind};

/// A request for [`Admin::cert_revoke`].
///
/// ```no_run
/// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), Box<dyn std::error::Error>> {
/// use quorate_client::admin::CertificateRevocation;
/// let certificate = quorate_tls::inspect("certs/shop.crt")?.remove(0);
/// admin.cert_revoke(CertificateRevocation::new(certificate.fingerprint, "shop")).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CertificateRevocation {
    /// The fingerprint of the certificate's key. Every certificate with that key is refused.
    pub fingerprint: KeyFingerprint,
    /// The certificate's name, for the list and the audit log. It may be empty.
    pub name: String,
    /// The time at which the certificate expires. After it, a full list may drop the revocation.
    pub expires: Option<Stamp>,
    /// Whether to revoke the certificate even if nodes of the cluster use it, which cuts them off.
    pub force: bool,
}

impl CertificateRevocation {
    /// Describes a revocation that is kept forever, and cuts off no node.
    pub fn new(fingerprint: KeyFingerprint, name: impl Into<String>) -> CertificateRevocation {
        CertificateRevocation { fingerprint, name: name.into(), expires: None, force: false }
    }
}

/// The record of a revocation.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RevokedCertificate {
    /// The fingerprint of the certificate's key.
    pub fingerprint: KeyFingerprint,
    /// The name that the revocation gave. It may be empty.
    pub name: String,
    /// The time at which the certificate expires, if the revocation gave it.
    pub expires: Option<Stamp>,
    /// The time of the revocation.
    pub revoked: Stamp,
    /// The principal that revoked the certificate, such as `cert:admin`.
    pub revoked_by: String,
}

impl RevokedCertificate {
    fn from_proto(record: v1::RevokedCertificate) -> Result<RevokedCertificate, Error> {
        let invalid = || Error::new(ErrorKind::Protocol, "the node sent a fingerprint that is not 32 bytes long");
        Ok(RevokedCertificate {
            fingerprint: KeyFingerprint::from_bytes(&record.fingerprint).ok_or_else(invalid)?,
            name: record.name,
            expires: (record.expires_us != 0).then_some(Stamp(record.expires_us)),
            revoked: Stamp(record.revoked_us),
            revoked_by: record.revoked_by,
        })
    }
}

impl Admin {
    /// Makes every node refuse a certificate, for good. Its connections end within five seconds. Repeating the call
    /// returns the first record. Needs the admin role.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] if this client uses the certificate, or if a node does and `force` is unset.
    pub async fn cert_revoke(&self, revocation: CertificateRevocation) -> Result<RevokedCertificate, Error> {
        let CertificateRevocation { fingerprint, name, expires, force } = revocation;
        let (fingerprint, expires_us) = (fingerprint.as_bytes().to_vec().into(), expires.map_or(0, |at| at.0));
        let request = v1::CertificateRevokeRequest { fingerprint, name, expires_us, force };
        RevokedCertificate::from_proto(self.call(Idempotency::Idempotent, request, rpc::certificates::REVOKE).await?)
    }

    /// Returns the revoked certificates, oldest first. Needs the admin role.
    ///
    /// # Errors
    /// Same as [`status`](Self::status).
    pub async fn cert_list_revoked(&self) -> Result<Vec<RevokedCertificate>, Error> {
        let list = self.call(Idempotency::ReadOnly, v1::RevokedCertificatesRequest {}, rpc::certificates::LIST_REVOKED);
        list.await?.certificates.into_iter().map(RevokedCertificate::from_proto).collect()
    }
}
