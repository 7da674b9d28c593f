//! The certificates of `quorated dev --tls`, in the directory `certs`.
//!
//! The CA is created once, so that clients keep trusting it. The other certificates are issued at every start, so they
//! do not expire.

use std::path::{Path, PathBuf};

use quorate_tls::issue::{Authority, CA_VALIDITY};
use quorate_tls::{Error, Role, Tls};

const HOSTS: [&str; 2] = ["127.0.0.1", "localhost"];
const ADMIN: &str = "admin";

/// A directory with a CA, an admin's certificate and one for each node.
#[derive(Clone, Debug)]
pub(super) struct Certificates {
    dir: PathBuf,
}

impl Certificates {
    /// Returns the place of the certificates of the cluster in `root`.
    pub(super) fn in_root(root: &Path) -> Certificates {
        Certificates { dir: root.join("certs") }
    }

    /// Returns whether the CA has been created.
    pub(super) fn exist(&self) -> bool {
        ["ca.crt", "ca.key"].iter().all(|file| self.dir.join(file).exists())
    }

    /// Issues the certificates for the admin and for `nodes` nodes, after creating the CA if necessary.
    pub(super) fn issue(&self, nodes: u8) -> Result<(), Error> {
        if !self.exist() {
            Authority::new(CA_VALIDITY)?.pair().replace(&self.dir, "ca")?;
        }
        let authority = Authority::load(&self.dir)?;
        for name in (1..=nodes).map(|number| format!("n{number}")) {
            authority.node(&name, &HOSTS)?.replace(&self.dir, &name)?;
        }
        authority.client(ADMIN, Role::Admin)?.replace(&self.dir, ADMIN)
    }

    /// Returns the flags of node `number`, each with its file.
    pub(super) fn flags(&self, number: u8) -> Vec<(&'static str, PathBuf)> {
        ["--tls-ca", "--tls-cert", "--tls-key"].into_iter().zip(self.files(&format!("n{number}"))).collect()
    }

    /// Returns the CA alone, for callers that bring a token.
    pub(super) fn trust(&self) -> Result<Tls, Error> {
        Tls::from_ca_file(self.dir.join("ca.crt"))
    }

    /// Returns the first node's certificate, with which the HTTP API listens too.
    pub(super) fn server(&self) -> Result<Tls, Error> {
        let [ca, certificate, key] = self.files("n1");
        Tls::for_node(ca, certificate, key)
    }

    /// Returns the admin's credentials.
    pub(super) fn admin(&self) -> Result<Tls, Error> {
        let [_, certificate, key] = self.files(ADMIN);
        self.trust()?.with_identity_files(certificate, key)
    }

    /// Returns the shell commands that give the CLI the admin's credentials.
    pub(super) fn exports(&self) -> Vec<String> {
        let export = |(name, file): (&str, PathBuf)| format!("export QUORATE_TLS_{name}={}", shell_word(&file));
        ["CA", "CERT", "KEY"].into_iter().zip(self.files(ADMIN)).map(export).collect()
    }

    /// Returns the CA file, and the certificate and key of `name`.
    fn files(&self, name: &str) -> [PathBuf; 3] {
        ["ca.crt".to_owned(), format!("{name}.crt"), format!("{name}.key")].map(|file| self.dir.join(file))
    }
}

/// Quotes `path` for a POSIX shell, if necessary.
fn shell_word(path: &Path) -> String {
    let text = path.display().to_string();
    if text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte)) {
        return text;
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_keeps_the_ca_and_renews_the_rest() {
        let root = tempfile::tempdir().unwrap();
        let certificates = Certificates::in_root(root.path());
        let issue = || {
            certificates.issue(2).unwrap();
            let [ca, certificate, key] = certificates.files("n2");
            Tls::for_node_at(&ca, &certificate, key, "127.0.0.1").unwrap();
            [ca, certificate].map(|file| std::fs::read(file).unwrap())
        };
        let (first, second) = (issue(), issue());
        assert!(first[0] == second[0] && first[1] != second[1]);
    }

    #[test]
    fn exports_are_quoted_for_the_shell() {
        let export = |root: &str| Certificates::in_root(Path::new(root)).exports().remove(0);
        assert_eq!(export("/a/b"), "export QUORATE_TLS_CA=/a/b/certs/ca.crt");
        assert_eq!(export("/it's $HOME"), r"export QUORATE_TLS_CA='/it'\''s $HOME/certs/ca.crt'");
    }
}
