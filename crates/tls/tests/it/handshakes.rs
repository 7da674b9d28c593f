//! Handshakes succeed with the right identity, or fail with the right cause on both sides.

use rustls::{CipherSuite, HandshakeKind};
use tokio::io::AsyncWriteExt as _;
use tokio_rustls::TlsAcceptor;

use super::{HOST, Pki, assert_fails, handshake};
use quorate_tls::{Cause, HandshakeError, Role};

#[tokio::test]
async fn client_certificate_is_optional_and_every_host_is_accepted() {
    let pki = Pki::new();
    for host in [HOST, "A.test", "127.0.0.1", "[::1]"] {
        let (client, server) = handshake(&pki.anonymous(), &pki.node(), host).await;
        assert!(client.is_ok() && matches!(server, Ok(None)), "{host}: {client:?} {server:?}");
    }
    let viewer = pki.presenting(pki.authority.client("eve", Role::Viewer).unwrap());
    let identity = handshake(&viewer, &pki.node(), HOST).await.1.unwrap().unwrap();
    assert_eq!((identity.name.as_str(), identity.role), ("eve", Role::Viewer));
}

#[tokio::test]
async fn cheapest_cipher_is_chosen_without_a_second_hello() {
    let (pki, (near, far)) = (Pki::new(), tokio::io::duplex(1 << 16));
    let (client, acceptor) = (pki.anonymous(), TlsAcceptor::from(pki.node().server_config().unwrap()));
    let stream = tokio::join!(client.connect(HOST, near), acceptor.accept(far)).0.unwrap();
    let connection = stream.get_ref().1;
    assert_eq!(connection.negotiated_cipher_suite().unwrap().suite(), CipherSuite::TLS13_AES_128_GCM_SHA256);
    assert_eq!(connection.handshake_kind(), Some(HandshakeKind::Full));
}

#[tokio::test]
async fn rejected_certificates_are_classified_on_both_sides() {
    let (pki, other, expired, early) = (Pki::new(), Pki::new(), Pki::new(), Pki::new());
    expired.valid_between(Role::Node, -200, -100).replace(expired.dir(), "node").unwrap();
    early.valid_between(Role::Node, 1_000, 2_000).replace(early.dir(), "node").unwrap();
    let foreign = pki.presenting(other.authority.client("eve", Role::Admin).unwrap());
    let old = pki.presenting(pki.valid_between(Role::Admin, -200, -100));
    for (client, server, host, causes, text) in [
        (other.anonymous(), &pki, HOST, [Cause::UnknownCa; 2], "unknown CA: this caller does not trust"),
        (foreign, &pki, HOST, [Cause::UnknownCa; 2], "unknown CA: the node does not trust"),
        (old, &pki, HOST, [Cause::Expired; 2], "expired certificate: the node rejected"),
        (expired.anonymous(), &expired, HOST, [Cause::Expired; 2], "the node's certificate expired at 2"),
        (early.anonymous(), &early, HOST, [Cause::NotYetValid, Cause::Expired], "is not valid before 2"),
        (
            pki.anonymous(),
            &pki,
            "b.test",
            [Cause::WrongHost, Cause::BadCertificate],
            "wrong host name: the node's certificate is valid for [a.test, 127.0.0.1, ",
        ),
    ] {
        let (client, server) = handshake(&client, &server.node(), host).await;
        assert_fails(client.clone(), text);
        let errors = [client.unwrap_err(), server.unwrap_err()];
        assert_eq!(errors.each_ref().map(HandshakeError::cause), causes, "{errors:?}");
        assert!(errors.iter().all(HandshakeError::is_refusal));
    }
}

#[test]
fn errors_about_an_external_server_mention_no_node_and_no_cluster() {
    let unknown_ca = "unknown CA: the server does not trust the issuer of this caller's certificate; use one from a CA \
                      that it trusts, append any intermediate certificates to it, or add its CA to the server's CA file";
    let plaintext =
        "TLS to a plaintext port: the server does not speak TLS; give it certificates, or connect without TLS";
    for (error, expected) in [
        (rustls::Error::AlertReceived(rustls::AlertDescription::UnknownCA), unknown_ca),
        (rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType), plaintext),
    ] {
        assert_eq!(HandshakeError::from_external_client_io(&std::io::Error::other(error)).to_string(), expected);
    }
}

#[tokio::test]
async fn plaintext_is_a_refusal_and_a_cut_handshake_is_not() {
    let pki = Pki::new();
    for (reply, cause) in [
        (&b"\0\0\0\x04\0\0\0\0\0"[..], Cause::TlsToPlaintext),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", Cause::TlsToPlaintext),
        (b"", Cause::Interrupted),
        (b"\x16\x03\x03\x01\x00\x02", Cause::Interrupted),
        // The alert `internal_error`.
        (b"\x15\x03\x03\x00\x02\x02\x50", Cause::Interrupted),
    ] {
        let (near, mut far) = tokio::io::duplex(1 << 16);
        far.write_all(reply).await.unwrap();
        far.shutdown().await.unwrap();
        let error = pki.anonymous().connect(HOST, near).await.unwrap_err();
        assert_eq!((error.cause(), error.is_refusal()), (cause, cause != Cause::Interrupted), "{error}");
    }
    let (mut near, far) = tokio::io::duplex(1 << 16);
    near.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
    let error = TlsAcceptor::from(pki.node().server_config().unwrap()).accept(far).await.unwrap_err();
    assert_eq!(HandshakeError::from_server_io(&error).cause(), Cause::PlaintextToTls);
}

#[tokio::test]
async fn expiry_is_reported_only_for_a_certificate_of_a_trusted_ca() {
    let (pki, other) = (Pki::new(), Pki::new());
    for (issuer, cause) in [(&pki, Cause::Expired), (&other, Cause::UnknownCa)] {
        let caller = pki.presenting(issuer.valid_between(Role::Client, -200, -100));
        assert_eq!(handshake(&caller, &pki.node(), HOST).await.1.unwrap_err().cause(), cause);
    }
}

#[tokio::test]
async fn certificate_of_a_server_authenticates_no_caller() {
    let pki = Pki::new();
    let gateway = pki.presenting(pki.authority.server("gateway", &[HOST], quorate_tls::issue::VALIDITY).unwrap());
    let certificate = gateway.certificate().unwrap();
    assert!(certificate.is_for_servers && certificate.identity.is_err() && certificate.hosts == [HOST]);
    assert_eq!(handshake(&gateway, &pki.node(), HOST).await.1.unwrap_err().cause(), Cause::BadCertificate);
}
