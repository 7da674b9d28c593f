//! Turns the contents of PEM files into rustls configurations, and rejects files that could not work.
//!
//! Sessions are never resumed, so every connection is verified against the CA bundle that is in use.

use std::path::Path;
use std::sync::{Arc, LazyLock};

use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, CipherSuite, ClientConfig, RootCertStore, ServerConfig};

use crate::algorithms;
use crate::certificate::CertificateInfo;
use crate::error::Error;
use crate::identity::Role;
use crate::pem::Pem;
use crate::time::{self, format_time};
use crate::verifier::IssuerFirst;

/// ring's algorithms, with the cheapest cipher first. The key exchanges keep their order: a rustls server chooses by
/// its own ranking, so a client that starts with another one only adds a round trip.
pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, but it builds with only a C compiler")]
    let mut provider = rustls::crypto::ring::default_provider();
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
});

const ALPN_HTTP2: &[u8] = b"h2";

/// The use of a configuration, which decides how strictly its certificate is checked.
#[derive(Clone, Debug)]
pub(crate) enum Usage {
    Caller,
    /// A node, and the host for which its certificate must be valid.
    Node(Option<String>),
}

/// The contents of the files of one configuration.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Files {
    pub(crate) ca: Pem,
    /// The certificate chain and its key.
    pub(crate) identity: Option<(Pem, Pem)>,
}

/// An immutable configuration, and the files that it was built from.
pub(crate) struct Config {
    pub(crate) files: Files,
    pub(crate) client: Arc<ClientConfig>,
    pub(crate) server: Option<Arc<ServerConfig>>,
    pub(crate) own: Option<OwnCertificate>,
    pub(crate) ca_expires_at: i64,
    /// The subjects of the CAs in the bundle.
    pub(crate) authorities: Vec<String>,
    roots: Arc<RootCertStore>,
    client_verifier: Arc<dyn ClientCertVerifier>,
}

/// The certificate that this side presents.
pub(crate) struct OwnCertificate {
    key: Arc<CertifiedKey>,
    pub(crate) leaf: CertificateInfo,
    /// The period in which every certificate of the chain is valid.
    pub(crate) not_before: i64,
    pub(crate) not_after: i64,
    /// The issuers of all certificates of the chain.
    pub(crate) issuers: Vec<String>,
}

impl Config {
    pub(crate) fn build(files: Files, usage: &Usage) -> Result<Config, Error> {
        let (roots, authorities) = load_roots(&files.ca)?;
        let own = files.identity.as_ref().map(|(chain, key)| OwnCertificate::load(chain, key)).transpose()?;
        let unusable = |why: &dyn std::fmt::Display| files.ca.error(&format!("cannot be used: {why}; replace it"));
        let client_verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&PROVIDER));
        let client_verifier = client_verifier.allow_unauthenticated().build().map_err(|why| unusable(&why))?;

        let client = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER)).with_safe_default_protocol_versions();
        let client = client.map_err(|why| unusable(&why))?.with_root_certificates(Arc::clone(&roots));
        let mut client = match &own {
            Some(own) => client.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&own.key)))),
            None => client.with_no_client_auth(),
        };
        client.alpn_protocols = vec![ALPN_HTTP2.to_vec()];
        client.resumption = Resumption::disabled();

        let server = own.as_ref().filter(|_| matches!(usage, Usage::Node(_)));
        let server = server.map(|own| own.server_config(Arc::clone(&client_verifier)).map(Arc::new));
        let server = server.transpose().map_err(|why| unusable(&why))?;

        let issued_own = |ca: &&CertificateInfo| own.as_ref().is_some_and(|own| own.issuers.contains(&ca.subject));
        let ca_expires_at = authorities.iter().filter(issued_own).map(|ca| ca.not_after).max();
        let ca_expires_at = ca_expires_at.or(authorities.iter().map(|ca| ca.not_after).max()).unwrap_or(i64::MAX);
        let (client, authorities) = (Arc::new(client), authorities.into_iter().map(|ca| ca.subject).collect());
        let config = Config { files, client, server, own, ca_expires_at, authorities, roots, client_verifier };
        if let Usage::Node(host) = usage {
            config.validate_for_node(host.as_deref())?;
        }
        Ok(config)
    }

    /// Fails unless other nodes with the same CA bundle would accept the certificate. The current time is ignored.
    fn validate_for_node(&self, host: Option<&str>) -> Result<(), Error> {
        let (Some(own), Some((file, _))) = (&self.own, &self.files.identity) else { return Ok(()) };
        if own.leaf.is_ca {
            return Err(file.error("starts with the certificate of a CA; put the node's own certificate first"));
        }
        match own.leaf.identity.as_ref().map(|identity| identity.role) {
            Ok(Role::Node) => {}
            Ok(role) => {
                return Err(file.error(&format!(
                    "has the role {role}, not node; issue one with `quorate cert node`, or with OU=quorate-node"
                )));
            }
            Err(why) => return Err(file.error(&format!("is not that of a node: {why}"))),
        }
        let time = time::now().min(own.not_after).max(own.not_before);
        let verified = self.verify_client(&own.key.cert, time).and_then(|()| self.verify_server(&own.key.cert, time));
        verified.map_err(|why| match why {
            rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => file
                .error(&format!(
                    "was issued by an unknown CA ({}): it is not in {}; add that CA, or append the intermediate \
                     certificates to the node's",
                    own.leaf.issuer, self.files.ca.label
                )),
            rustls::Error::InvalidCertificate(
                CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. },
            ) => file.error("is not valid for both servers and clients; give it the usages serverAuth and clientAuth"),
            rustls::Error::InvalidCertificate(why) if algorithms::is_unsupported(&why) => {
                file.error(algorithms::UNSUPPORTED)
            }
            why => file.error(&format!("is invalid ({why}); issue a new one")),
        })?;
        match host {
            Some(host) if !own.is_valid_for(host) => Err(file.error(&format!(
                "has the wrong host name: it is valid for [{}], not for the advertised host {host}; issue one with \
                 `--host {host}`, or advertise one of its hosts",
                own.leaf.hosts.join(", ")
            ))),
            _ => Ok(()),
        }
    }

    /// Fails if the own certificate is not valid now.
    pub(crate) fn validate_time(&self) -> Result<(), Error> {
        let (Some(own), Some((file, _))) = (&self.own, &self.files.identity) else { return Ok(()) };
        match time::now() {
            now if now > own.not_after => {
                Err(file.error(&format!("expired at {}; issue a new one", format_time(own.not_after))))
            }
            now if now < own.not_before => {
                Err(file.error(&format!("is not valid before {}; check the clock", format_time(own.not_before))))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn verify_client(&self, chain: &[CertificateDer<'_>], time: i64) -> Result<(), rustls::Error> {
        let (leaf, rest) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        self.client_verifier.verify_client_cert(leaf, rest, time::to_rustls(time)).map(drop)
    }

    /// Verifies a server's chain, apart from its host name.
    pub(crate) fn verify_server(&self, chain: &[CertificateDer<'_>], time: i64) -> Result<(), rustls::Error> {
        let (leaf, rest) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let (leaf, algorithms) = (ParsedCertificate::try_from(leaf)?, PROVIDER.signature_verification_algorithms.all);
        verify_server_cert_signed_by_trust_anchor(&leaf, &self.roots, rest, time::to_rustls(time), algorithms)
    }
}

/// Builds the configuration of a server outside the cluster, whose certificates may come from any CA and need no role.
/// Each argument is a PEM file's path, for errors, and its contents. With `client_ca`, clients need a certificate.
///
/// # Errors
/// Fails if a file cannot be used, or if the key does not match the first certificate.
pub fn server_config(
    chain: (&Path, &[u8]),
    key: (&Path, &[u8]),
    client_ca: Option<(&Path, &[u8])>,
) -> Result<ServerConfig, Error> {
    let chain = Pem::of_file("certificate", chain);
    let own = OwnCertificate::load(&chain, &Pem::of_file("key", key))?;
    let mut verifier = WebPkiClientVerifier::no_client_auth();
    if let Some(ca) = client_ca.map(|ca| Pem::of_file("CA", ca)) {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(ca.certificates()?);
        let built = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&PROVIDER)).build();
        verifier = built.map_err(|why| ca.error(&format!("holds no usable CA ({why}); replace the file")))?;
    }
    own.server_config(verifier).map_err(|why| chain.error(&format!("cannot be used: {why}; replace it")))
}

fn load_roots(file: &Pem) -> Result<(Arc<RootCertStore>, Vec<CertificateInfo>), Error> {
    let (mut roots, mut authorities, mut first_error) = (RootCertStore::empty(), Vec::new(), None);
    // A system's bundle may hold an old certificate that cannot be parsed, so one usable certificate is enough.
    for der in file.certificates()? {
        let unusable = |why| file.error(&format!("holds an unusable certificate ({why}); replace the file"));
        match CertificateInfo::parse(&der, &file.label).and_then(|ca| roots.add(der).map(|()| ca).map_err(unusable)) {
            Ok(ca) => authorities.push(ca),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    match first_error {
        Some(error) if authorities.is_empty() => Err(error),
        _ if authorities.iter().all(|ca| !ca.is_ca && ca.subject != ca.issuer) => {
            Err(file.error("holds no certificate of a CA; use the issuer's certificate, such as ca.crt"))
        }
        _ => Ok((Arc::new(roots), authorities)),
    }
}

impl OwnCertificate {
    fn load(chain_file: &Pem, key_file: &Pem) -> Result<OwnCertificate, Error> {
        let (chain, key) = (chain_file.certificates()?, key_file.key()?);
        let infos = chain.iter().map(|der| CertificateInfo::parse(der, &chain_file.label));
        let infos = infos.collect::<Result<Vec<_>, _>>()?;
        let key = PROVIDER.key_provider.load_private_key(key).map_err(|_| {
            key_file.error("holds an unsupported key; use RSA of 2048 to 4096 bits, ECDSA P-256 or P-384, or Ed25519")
        })?;
        let key = CertifiedKey::new(chain, key);
        key.keys_match().map_err(|why| match why {
            rustls::Error::InconsistentKeys(_) => key_file.error(&format!(
                "does not match the first certificate in {}; use the key that it was issued for",
                chain_file.label
            )),
            why => chain_file.error(&format!("cannot be used ({why}); issue an X.509 version 3 certificate")),
        })?;
        Ok(OwnCertificate {
            key: Arc::new(key),
            not_before: infos.iter().map(|info| info.not_before).max().unwrap_or(i64::MIN),
            not_after: infos.iter().map(|info| info.not_after).min().unwrap_or(i64::MAX),
            issuers: infos.iter().map(|info| info.issuer.clone()).collect(),
            leaf: infos.into_iter().next().ok_or_else(|| chain_file.error("holds no certificate; check the path"))?,
        })
    }

    fn server_config(&self, verifier: Arc<dyn ClientCertVerifier>) -> Result<ServerConfig, rustls::Error> {
        let builder = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER)).with_safe_default_protocol_versions();
        let resolver = Arc::new(SingleCertAndKey::from(Arc::clone(&self.key)));
        let mut config =
            builder?.with_client_cert_verifier(Arc::new(IssuerFirst(verifier))).with_cert_resolver(resolver);
        config.alpn_protocols = vec![ALPN_HTTP2.to_vec()];
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    pub(crate) fn is_valid_for(&self, host: &str) -> bool {
        let leaf = self.key.end_entity_cert().and_then(ParsedCertificate::try_from).ok();
        leaf.zip(server_name(host)).is_some_and(|(leaf, name)| verify_server_name(&leaf, &name).is_ok())
    }
}

/// Parses a DNS name or an IP address. An IPv6 address may have brackets and a zone.
pub(crate) fn server_name(host: &str) -> Option<ServerName<'static>> {
    let host = host.trim_matches(['[', ']']);
    ServerName::try_from(host.split_once('%').map_or(host, |(address, _zone)| address).to_owned()).ok()
}
