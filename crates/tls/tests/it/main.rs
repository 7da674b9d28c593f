//! Tests of whole files and handshakes, and their helpers.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod handshakes;
mod identities;
mod issuing;
mod loading;
mod reloading;

use std::path::{Path, PathBuf};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::TlsAcceptor;

use quorate_tls::issue::{Authority, CA_VALIDITY, Pair, Request};
use quorate_tls::{HandshakeError, Identity, Role, Tls};

const HOST: &str = "a.test";

/// A CA, and a directory with `ca.crt`, `node.crt` and `node.key`.
struct Pki {
    authority: Authority,
    directory: tempfile::TempDir,
}

impl Pki {
    fn new() -> Pki {
        let pki = Pki { authority: Authority::new(CA_VALIDITY).unwrap(), directory: tempfile::tempdir().unwrap() };
        pki.authority.pair().write(pki.dir(), "ca").unwrap();
        pki.authority.node("a", &[HOST, "127.0.0.1", "::1"]).unwrap().write(pki.dir(), "node").unwrap();
        pki
    }

    fn dir(&self) -> &Path {
        self.directory.path()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir().join(name)
    }

    fn node(&self) -> Tls {
        Tls::for_node_at(self.path("ca.crt"), self.path("node.crt"), self.path("node.key"), HOST).unwrap()
    }

    fn anonymous(&self) -> Tls {
        Tls::from_ca_file(self.path("ca.crt")).unwrap()
    }

    fn presenting(&self, pair: Pair) -> Tls {
        self.anonymous().with_identity_pem(pair.certificate, pair.key).unwrap()
    }

    /// Issues a certificate that is valid between two times, given in seconds from now.
    fn valid_between(&self, role: Role, from: i64, until: i64) -> Pair {
        let mut request = Request::new("a", role);
        request.hosts = vec![HOST.into()];
        (request.not_before, request.not_after) = (quorate_tls::now() + from, quorate_tls::now() + until);
        self.authority.issue(&request).unwrap()
    }
}

/// Connects `client` to `server`, which sends one byte. Returns the client's result, and the server's with the
/// identity that it saw.
async fn handshake(
    client: &Tls,
    server: &Tls,
    host: &str,
) -> (Result<(), HandshakeError>, Result<Option<Identity>, HandshakeError>) {
    let (near, far) = tokio::io::duplex(1 << 16);
    let connect = async {
        let mut stream = client.connect(host, near).await?;
        stream.read_u8().await.map(drop).map_err(|error| HandshakeError::from_client_io(&error))
    };
    let accept = async {
        let accepted = TlsAcceptor::from(server.server_config().unwrap()).accept(far).await;
        let mut stream = accepted.map_err(|error| HandshakeError::from_server_io(&error))?;
        stream.write_u8(1).await.unwrap();
        Ok(stream.get_ref().1.peer_certificates().map(|chain| Identity::from_certificate(&chain[0]).unwrap()))
    };
    tokio::join!(connect, accept)
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, impl std::fmt::Display>, expected: &str) {
    let message = result.map_err(|error| error.to_string()).unwrap_err();
    assert!(message.contains(expected), "{message:?} lacks {expected:?}");
}
