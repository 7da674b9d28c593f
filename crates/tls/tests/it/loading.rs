//! Files from another CA load, and unusable files are explained.

use std::fs;
use std::path::Path;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use super::{HOST, Pki, assert_fails, handshake};
use quorate_tls::issue::Authority;
use quorate_tls::{Error, Role, Tls};

/// Returns a file that openssl wrote.
fn fixture(name: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(name)).unwrap()
}

fn chain(name: &str) -> String {
    fixture(name) + &fixture("intermediate.crt")
}

fn node(ca: impl AsRef<[u8]>, certificate: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Result<Tls, Error> {
    let dir = tempfile::tempdir().unwrap();
    let write = |name, bytes: &[u8]| fs::write(dir.path().join(name), bytes).map(|()| dir.path().join(name)).unwrap();
    Tls::for_node_at(write("ca", ca.as_ref()), write("crt", certificate.as_ref()), write("key", key.as_ref()), HOST)
}

#[tokio::test]
async fn every_key_format_works_with_a_chain() {
    for (certificate, key, name) in [
        ("rsa.crt", "rsa.key", "rsa"),
        ("rsa.crt", "rsa.pkcs1.key", "rsa"),
        ("p384.crt", "p384.key", HOST),
        ("p384.crt", "p384.sec1.key", HOST),
        ("ed25519.crt", "ed25519.key", "ed25519"),
    ] {
        let tls = node(fixture("root.crt"), chain(certificate), fixture(key)).unwrap();
        let identity = handshake(&tls, &tls, HOST).await.1.unwrap().unwrap();
        assert_eq!((identity.name.as_str(), identity.role), (name, Role::Node), "{key}");
    }
}

#[test]
fn ordinary_variations_of_a_file_load() {
    let variations: [fn(String) -> String; 4] = [
        |text| format!("\u{feff}{}", text.replace('\n', "\r\n")),
        |text| format!("Bag Attributes\n  subject=/CN=é\n{text}\n\nthe end"),
        |text| text.replace('\n', " \t\n    "),
        |text| text.replace("-----\n-----BEGIN", "----------BEGIN").trim_end().to_owned(),
    ];
    for vary in variations {
        let both = vary(fixture("rsa.key") + &chain("rsa.crt"));
        node(vary(fixture("server-only.crt") + &fixture("root.crt")), &both, &both).unwrap();
    }
}

#[test]
fn unusable_files_are_explained() {
    let (ca, certificate, key) = (fixture("root.crt"), chain("rsa.crt"), fixture("rsa.key"));
    let der = CertificateDer::from_pem_slice(ca.as_bytes()).unwrap();
    assert_fails(node(&ca, &key, &certificate), "check whether the two files are swapped");
    assert_fails(node(&ca, &certificate, &certificate), "holds a certificate and no private key");
    assert_fails(node(&ca, &certificate, fixture("p384.key")), "does not match the first certificate");
    assert_fails(node(&ca, &certificate, fixture("encrypted.key")), "is encrypted");
    assert_fails(node(&ca, &certificate, fixture("encrypted.sec1.key")), "is encrypted");
    assert_fails(node(&der, &certificate, &key), "is binary (DER or PKCS#12), not PEM");
    assert_fails(node("\n", &certificate, &key), "is empty");
    assert_fails(node("hello", &certificate, &key), "holds no certificate in PEM format");
    assert_fails(node(ca.clone() + &ca[..100], &certificate, &key), "is incomplete");
    assert_fails(node(&ca, &certificate, key.replacen("MII", "M?I", 1)), "a block is damaged");
    assert_fails(node(ca.replacen("MII", "AAA", 1), &certificate, &key), "holds a malformed certificate");
    assert_fails(node(fixture("rsa.crt"), &certificate, &key), "holds no certificate of a CA");
    assert_fails(node(vec![b' '; 5 << 20], &certificate, &key), "is larger than 4 MiB");
    assert_fails(Tls::from_ca_file("no\nwhere"), "cannot read the CA file no\\nwhere");
}

#[test]
fn certificate_that_other_nodes_would_reject_does_not_load() {
    let (ca, pki) = (fixture("root.crt"), Pki::new());
    assert_fails(node(&ca, fixture("rsa.crt"), fixture("rsa.key")), "unknown CA (CN=intermediate)");
    assert_fails(node(&ca, chain("server-only.crt"), fixture("ed25519.key")), "serverAuth and clientAuth");
    let own = pki.authority.pair();
    assert_fails(node(&own.certificate, &own.certificate, &own.key), "starts with the certificate of a CA");
    for (pair, problem) in [
        (pki.authority.client("a", Role::Admin), "has the role admin, not node"),
        (pki.authority.node("a", &["b.test"]), "valid for [b.test], not for the advertised host a.test"),
    ] {
        let pair = pair.unwrap();
        assert_fails(node(&own.certificate, pair.certificate, pair.key), problem);
    }
}

#[tokio::test]
async fn unsupported_signature_is_explained() {
    let (key, pki) = (fixture("ed25519.key"), Pki::new());
    let expected = "has an unsupported signature in its chain; use a CA with ECDSA P-256 or P-384";
    for (ca, certificate) in
        [("p521-ca.crt", "by-p521.crt"), ("intermediate.crt", "by-sha512.crt"), ("rsa-ca.crt", "by-pss.crt")]
    {
        assert_fails(node(fixture(ca), fixture(certificate), &key), expected);

        let own = pki.authority.node("a", &[HOST]).unwrap();
        let server = node(fixture(ca) + &pki.authority.pair().certificate, own.certificate, own.key).unwrap();
        let client = pki.anonymous().with_identity_pem(fixture(certificate), key.clone()).unwrap();
        let (dialed, accepted) = handshake(&client, &server, HOST).await;
        assert_fails(dialed, "its signature is unsupported");
        assert_fails(accepted, expected);
    }
}

#[test]
fn intermediate_ca_issues_complete_chains() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("ca.crt"), fixture("root.crt") + &fixture("intermediate.crt")).unwrap();
    fs::write(dir.path().join("ca.key"), fixture("intermediate.key")).unwrap();
    let pair = Authority::load(dir.path()).unwrap().node("a", &[HOST]).unwrap();
    let tls = node(fixture("root.crt"), pair.certificate, pair.key).unwrap();
    assert!(tls.expires_at().unwrap() < tls.ca_expires_at());
}

#[test]
fn key_in_place_of_its_file_is_not_shown() {
    let error = Tls::from_ca_file("-----BEGIN PRIVATE KEY-----\ns3cret").unwrap_err().to_string();
    assert!(error.contains("is PEM text") && !error.contains("s3cret"), "{error}");
}
