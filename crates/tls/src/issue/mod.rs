//! Creates a certificate authority (CA), and issues certificates for nodes and callers.
//!
//! Keys are ECDSA P-256. Certificates have the extensions that strict verifiers demand: key identifiers, critical basic
//! constraints and key usages.

mod files;

use std::fmt;
use std::path::Path;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData as _, SanType,
};
use rustls::pki_types::ServerName;
use x509_parser::time::ASN1Time;

use crate::certificate::CertificateInfo;
use crate::config::server_name;
use crate::error::Error;
use crate::identity::{POLICY_URI_PREFIX, ROLE_UNIT_PREFIX, Role, validate_patterns};
use crate::pem::Source;
use crate::time::{format_time, now};

/// The default lifetime of a CA: ten years.
pub const CA_VALIDITY: Duration = Duration::from_secs(3_650 * 86_400);
/// The default lifetime of a certificate: one year.
pub const VALIDITY: Duration = Duration::from_secs(365 * 86_400);
/// A new certificate is valid from this long ago, so that a machine whose clock is behind accepts it.
const BACKDATE_SECONDS: i64 = 3_600;
/// Maximum length of a name, which X.509 sets for common names.
const NAME_BYTES: usize = 64;
/// Maximum number of hosts in a certificate, which keeps it well within a handshake message.
const HOSTS: usize = 100;
/// The name of the CA's files.
const CA_NAME: &str = "ca";
/// The name of the certificate that [`init`] issues.
const ADMIN_NAME: &str = "admin";

/// A certificate and its private key.
#[derive(Clone)]
#[non_exhaustive]
pub struct Pair {
    /// The certificate in PEM format.
    pub certificate: String,
    /// The key in PEM format (PKCS#8).
    pub key: String,
}

impl fmt::Debug for Pair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pair").field("certificate", &self.certificate).finish_non_exhaustive()
    }
}

/// The contents of a certificate to issue.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Request {
    /// The name of the node or caller.
    pub name: String,
    /// The role.
    pub role: Role,
    /// The DNS names and IP addresses by which a node is reached.
    pub hosts: Vec<String>,
    /// The patterns of the policies that a client may use. If there are none, it may use all.
    pub policies: Vec<String>,
    /// The time from which the certificate is valid.
    pub not_before: i64,
    /// The time at which the certificate expires. It is lowered to the CA's.
    pub not_after: i64,
}

impl Request {
    /// Creates a request for a certificate that is valid for [`VALIDITY`].
    pub fn new(name: impl Into<String>, role: Role) -> Request {
        let (not_before, not_after) = (now() - BACKDATE_SECONDS, from_now(VALIDITY));
        Request { name: name.into(), role, hosts: Vec::new(), policies: Vec::new(), not_before, not_after }
    }

    /// Makes the certificate expire `validity` from now.
    pub fn valid_for(self, validity: Duration) -> Request {
        Request { not_after: from_now(validity), ..self }
    }

    /// Checks the request without issuing it.
    ///
    /// # Errors
    /// Fails if the name, a host or a pattern is invalid, or if a node has no host.
    pub fn validate(&self) -> Result<(), Error> {
        validate_name(&self.name)?;
        validate_patterns(self.role, &self.policies).map_err(|why| Error::new(why.to_string()))?;
        if self.name.eq_ignore_ascii_case(CA_NAME) {
            return Err(Error::new(format!("the name {:?} belongs to the CA; choose another", self.name)));
        }
        if self.role == Role::Node && !(1..=HOSTS).contains(&self.hosts.len()) {
            return Err(Error::new(format!("a node's certificate needs 1 to {HOSTS} hosts; list its addresses")));
        }
        self.hosts.iter().try_for_each(|host| host_name(host).map(drop))
    }
}

/// A CA with its private key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pair: Pair,
    not_after: i64,
    /// Whether another CA issued this one, so that the certificates it issues must carry its own.
    is_intermediate: bool,
}

/// Creates a CA and an admin's certificate in `dir`: `ca.crt`, `ca.key`, `admin.crt` and `admin.key`.
///
/// # Errors
/// Fails if one of the files exists or cannot be written. None is then created.
pub fn init(dir: &Path) -> Result<Authority, Error> {
    init_valid_for(dir, CA_VALIDITY)
}

/// Like [`init`], with a CA that expires `validity` from now.
///
/// # Errors
/// Fails like [`init`].
pub fn init_valid_for(dir: &Path, validity: Duration) -> Result<Authority, Error> {
    let authority = Authority::new(validity)?;
    let admin = authority.client(ADMIN_NAME, Role::Admin)?;
    files::create(dir, &[(CA_NAME, &authority.pair), (ADMIN_NAME, &admin)])?;
    Ok(authority)
}

impl Authority {
    /// Creates a CA in memory that expires `validity` from now.
    ///
    /// # Errors
    /// Fails if the expiry is beyond the year 9999, or no key can be generated.
    pub fn new(validity: Duration) -> Result<Authority, Error> {
        let (key, not_after) = (generate_key()?, from_now(validity));
        let mut params = params(now() - BACKDATE_SECONDS, not_after)?;
        // Distinct names let every verifier tell two CAs apart while a bundle holds both.
        let id: String = params.key_identifier(&key).iter().take(4).map(|byte| format!("{byte:02x}")).collect();
        params.distinguished_name.push(DnType::CommonName, format!("Quorate CA {id}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let pair =
            Pair { certificate: params.self_signed(&key).map_err(cannot_issue)?.pem(), key: key.serialize_pem() };
        Ok(Authority { issuer: Issuer::new(params, key), pair, not_after, is_intermediate: false })
    }

    /// Loads `ca.key` from `dir`, and its certificate from `ca.crt`, which may hold several.
    ///
    /// # Errors
    /// Fails if a file is missing or invalid, or if no CA in the bundle matches the key.
    pub fn load(dir: &Path) -> Result<Authority, Error> {
        let [bundle, key] = files::paths(dir, CA_NAME);
        if !bundle.exists() && !key.exists() {
            let dir = dir.display();
            return Err(Error::new(format!(
                "there is no CA in {dir}; create one with `quorate cert init --dir {dir}`"
            )));
        }
        let (bundle, key_file) = (Source::File(bundle).read("CA")?, Source::File(key).read("CA key")?);
        let key = KeyPair::try_from(&key_file.key()?).map_err(|_| {
            key_file.error("is not a supported PKCS#8 key; convert it with `openssl pkey -in FILE -out NEW_FILE`")
        })?;
        let has_key = |der: &[u8]| {
            x509_parser::parse_x509_certificate(der)
                .is_ok_and(|(_, ca)| ca.is_ca() && *ca.public_key().subject_public_key.data == *key.der_bytes())
        };
        let (at, der) =
            bundle.certificates()?.into_iter().enumerate().find(|(_, der)| has_key(der)).ok_or_else(|| {
                key_file.error(&format!("matches no CA in {}; restore the matching file", bundle.label))
            })?;
        let info = CertificateInfo::parse(&der, &bundle.label)?;
        let pair = Pair { certificate: bundle.certificate_text(at), key: key.serialize_pem() };
        let issuer = Issuer::from_ca_cert_der(&der, key).map_err(cannot_issue)?;
        Ok(Authority { issuer, pair, not_after: info.not_after, is_intermediate: info.subject != info.issuer })
    }

    /// Returns the CA's own certificate and key.
    pub fn pair(&self) -> &Pair {
        &self.pair
    }

    /// Issues the certificate of a node that is reached by `hosts`.
    ///
    /// # Errors
    /// Fails like [`issue`](Self::issue).
    pub fn node(&self, name: &str, hosts: &[impl AsRef<str>]) -> Result<Pair, Error> {
        let hosts = hosts.iter().map(|host| host.as_ref().to_owned()).collect();
        self.issue(&Request { hosts, ..Request::new(name, Role::Node) })
    }

    /// Issues the certificate of a caller.
    ///
    /// # Errors
    /// Fails like [`issue`](Self::issue).
    pub fn client(&self, name: &str, role: Role) -> Result<Pair, Error> {
        self.issue(&Request::new(name, role))
    }

    /// Issues the certificate of a server outside the cluster, such as a gateway, that is reached by `hosts`. It has no role
    /// and is not valid for clients, so it gives no access to the cluster.
    ///
    /// # Errors
    /// Fails if the name or a host is invalid, there is no host, or the CA has expired.
    pub fn server(&self, name: &str, hosts: &[impl AsRef<str>], validity: Duration) -> Result<Pair, Error> {
        let hosts = hosts.iter().map(|host| host.as_ref().to_owned()).collect();
        // A server's request is validated like a node's.
        self.sign(&Request { hosts, ..Request::new(name, Role::Node).valid_for(validity) }, None)
    }

    /// Issues a certificate with a new key.
    ///
    /// # Errors
    /// Fails if the request is [invalid](Request::validate), or the CA has expired.
    pub fn issue(&self, request: &Request) -> Result<Pair, Error> {
        self.sign(request, Some(request.role))
    }

    /// Issues a certificate that states `role`, or without one, that only serves.
    fn sign(&self, request: &Request, role: Option<Role>) -> Result<Pair, Error> {
        request.validate()?;
        if self.not_after < now() {
            return Err(Error::new(format!("the CA expired at {}; create a new one", format_time(self.not_after))));
        }
        let mut params = params(request.not_before, request.not_after.min(self.not_after))?;
        if let Some(role) = role {
            params.distinguished_name.push(DnType::OrganizationalUnitName, format!("{ROLE_UNIT_PREFIX}{role}"));
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        }
        params.distinguished_name.push(DnType::CommonName, request.name.as_str());
        params.subject_alt_names = request.hosts.iter().map(|host| host_name(host)).collect::<Result<_, _>>()?;
        for pattern in &request.policies {
            let uri = format!("{POLICY_URI_PREFIX}{pattern}").try_into().map_err(cannot_issue)?;
            params.subject_alt_names.push(SanType::URI(uri));
        }
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        if role.is_none_or(|role| role == Role::Node) {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let key = generate_key()?;
        let mut certificate = params.signed_by(&key, &self.issuer).map_err(cannot_issue)?.pem();
        if self.is_intermediate {
            certificate += &self.pair.certificate;
        }
        Ok(Pair { certificate, key: key.serialize_pem() })
    }
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").field("pair", &self.pair).finish_non_exhaustive()
    }
}

fn params(not_before: i64, not_after: i64) -> Result<CertificateParams, Error> {
    let date = |time| {
        let out_of_range = |_| Error::new("a certificate cannot be valid beyond the year 9999; shorten its lifetime");
        ASN1Time::from_timestamp(time).map(|time| time.to_datetime()).map_err(out_of_range)
    };
    let mut params = CertificateParams::default();
    (params.not_before, params.not_after) = (date(not_before)?, date(not_after)?);
    params.distinguished_name = DistinguishedName::new();
    Ok(params)
}

fn from_now(validity: Duration) -> i64 {
    now().saturating_add_unsigned(validity.as_secs())
}

/// Fails unless `name` is safe as a file name and valid as a common name.
fn validate_name(name: &str) -> Result<(), Error> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    if name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.len() <= NAME_BYTES && name.chars().all(is_allowed)
    {
        return Ok(());
    }
    Err(Error::new(format!(
        "{name:?} is not a valid name; use up to {NAME_BYTES} letters, digits and `-_.@`, starting with a letter or digit"
    )))
}

/// Parses an IP address, a DNS name, or a wildcard such as `*.example.com`.
fn host_name(host: &str) -> Result<SanType, Error> {
    match server_name(host.strip_prefix("*.").unwrap_or(host)) {
        Some(ServerName::IpAddress(ip)) if !host.starts_with('*') => Ok(SanType::IpAddress(ip.into())),
        Some(ServerName::DnsName(_)) if !host.contains(['[', ']', '%']) => {
            Ok(SanType::DnsName(host.trim_end_matches('.').try_into().map_err(cannot_issue)?))
        }
        _ => {
            Err(Error::new(format!("{host:?} is not a valid host; write a DNS name or an IP address, without a port")))
        }
    }
}

/// Generates a P-256 key. ring has no fast code for rcgen's default, P-384, whose signatures add milliseconds to a
/// handshake.
fn generate_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(cannot_issue)
}

fn cannot_issue(why: rcgen::Error) -> Error {
    Error::new(format!("cannot create the certificate: {why}"))
}
