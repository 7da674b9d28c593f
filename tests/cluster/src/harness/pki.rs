//! A certificate authority for a test, with its files in a temporary directory.

use std::path::{Path, PathBuf};

use quorate_tls::Tls;
use quorate_tls::issue::{self, Authority, Request};

/// A CA and the certificates that it has issued. Its methods panic if a file cannot be written or read.
pub struct Pki {
    directory: tempfile::TempDir,
    authority: Authority,
}

impl Default for Pki {
    fn default() -> Pki {
        Pki::new()
    }
}

impl Pki {
    /// Creates a CA, as `quorate cert init` does.
    pub fn new() -> Pki {
        let directory = tempfile::tempdir().expect("a temporary directory can be made");
        Pki { authority: issue::init(directory.path()).expect("a CA can be created"), directory }
    }

    /// Returns the directory of all files.
    pub fn dir(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the CA.
    pub fn authority(&self) -> &Authority {
        &self.authority
    }

    /// Returns the file of the trusted CAs.
    pub fn ca(&self) -> PathBuf {
        self.dir().join("ca.crt")
    }

    /// Returns the certificate and key files of `name`, and issues them with `role` unless they exist. A node's
    /// certificate is valid for 127.0.0.1.
    pub fn issue(&self, name: &str, role: &str) -> (PathBuf, PathBuf) {
        let files = (self.dir().join(format!("{name}.crt")), self.dir().join(format!("{name}.key")));
        if !files.0.exists() {
            self.replace(&self.authority, &request(name, role));
        }
        files
    }

    /// Replaces the files of the name in `request` with ones that `authority` issues.
    pub fn replace(&self, authority: &Authority, request: &Request) {
        let pair = authority.issue(request).expect("a certificate can be issued");
        pair.replace(self.dir(), &request.name).expect("a certificate can be written");
    }

    /// Atomically replaces the file of the trusted CAs.
    pub fn trust(&self, authorities: &[&Authority]) {
        let bundle: String = authorities.iter().map(|authority| authority.pair().certificate.as_str()).collect();
        let new = self.dir().join("ca.new");
        std::fs::write(&new, bundle).and_then(|()| std::fs::rename(new, self.ca())).expect("the file can be replaced");
    }

    /// Returns the configuration of a caller that trusts the CA and has no certificate.
    pub fn anonymous(&self) -> Tls {
        Tls::from_ca_file(self.ca()).expect("the CA file is valid")
    }

    /// Returns the configuration of the caller `name`; see [`issue`](Self::issue).
    pub fn tls(&self, name: &str, role: &str) -> Tls {
        let (certificate, key) = self.issue(name, role);
        self.anonymous().with_identity_files(certificate, key).expect("the certificate is valid")
    }

    /// Returns the environment with which `quorate` acts as `name`; see [`issue`](Self::issue).
    pub fn env(&self, name: &str, role: &str) -> Vec<(&'static str, PathBuf)> {
        let (certificate, key) = self.issue(name, role);
        vec![("QUORATE_TLS_CA", self.ca()), ("QUORATE_TLS_CERT", certificate), ("QUORATE_TLS_KEY", key)]
    }

    /// Returns the TLS flags of the cluster's node with index `node`, whose name is `n1` for the first.
    pub fn node_flags(&self, node: usize) -> Vec<String> {
        let (certificate, key) = self.issue(&format!("n{}", node + 1), "node");
        let files = [("ca", self.ca()), ("cert", certificate), ("key", key)];
        files.iter().flat_map(|(flag, file)| [format!("--tls-{flag}"), file.display().to_string()]).collect()
    }
}

/// Returns the request for an ordinary certificate. A node's is valid for 127.0.0.1.
///
/// # Panics
///
/// Panics if `role` is not the name of a role.
pub fn request(name: &str, role: &str) -> Request {
    let mut request = Request::new(name, role.parse().expect("the role exists"));
    request.hosts.extend((role == "node").then(|| "127.0.0.1".to_owned()));
    request
}
