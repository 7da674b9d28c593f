//! Reads PEM files, and explains the usual mistakes: DER, encrypted keys, and a key in place of a certificate.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::caps;
use crate::error::Error;

/// The first two bytes of a certificate, a key or a PKCS#12 archive in DER: a sequence with a long length.
const DER_STARTS: [[u8; 2]; 2] = [[0x30, 0x81], [0x30, 0x82]];

/// The origin of PEM text. It has no `Debug`, because it may hold a private key.
#[derive(Clone)]
pub(crate) enum Source {
    File(PathBuf),
    Text(Arc<[u8]>),
}

/// The contents of a [`Source`] at one time.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Pem {
    /// Names the source in errors, such as "the CA file certs/ca.crt".
    pub(crate) label: String,
    bytes: Arc<[u8]>,
}

impl Source {
    /// Reads the source. `what` names its purpose.
    pub(crate) fn read(&self, what: &str) -> Result<Pem, Error> {
        let path = match self {
            Source::Text(bytes) => return Ok(Pem { label: format!("the {what} text"), bytes: Arc::clone(bytes) }),
            Source::File(path) => path,
        };
        if path.to_string_lossy().contains("-----BEGIN") {
            // The text may be a private key, so it is not shown.
            return Err(Error::new(format!("the path of the {what} file is PEM text; give the path of a file")));
        }
        let (label, mut bytes) = (format!("the {what} file {}", path.display()), Vec::new());
        match File::open(path).and_then(|file| file.take(caps::FILE_BYTES + 1).read_to_end(&mut bytes)) {
            Ok(length) if length as u64 > caps::FILE_BYTES => {
                Err(Error::new(format!("{label} is larger than {} MiB; check the path", caps::FILE_BYTES >> 20)))
            }
            Ok(_) => Ok(Pem { label, bytes: bytes.into() }),
            Err(why) => Err(Error::new(format!("cannot read {label}: {why}; check the path and its permissions"))),
        }
    }

    /// Returns whether reading the source again may give other contents. A pipe, as from `<(…)`, can be read once.
    pub(crate) fn can_change(&self) -> bool {
        matches!(self, Source::File(path) if path.metadata().map_or(true, |found| found.is_file()))
    }
}

impl Pem {
    /// Wraps the contents of a file that the caller has read. `what` names its purpose.
    pub(crate) fn of_file(what: &str, (path, bytes): (&Path, &[u8])) -> Pem {
        Pem { label: format!("the {what} file {}", path.display()), bytes: bytes.into() }
    }

    /// Returns the certificates, of which there is at least one.
    pub(crate) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, Error> {
        let text = self.text();
        match self.sections(&text)? {
            found if !found.is_empty() => Ok(found),
            _ if text.contains("PRIVATE KEY-----") => {
                Err(self.error("holds a private key and no certificate; check whether the two files are swapped"))
            }
            _ if text.contains("CERTIFICATE REQUEST-----") => {
                Err(self.error("holds a signing request, not a certificate; have the CA sign it"))
            }
            _ => Err(self.missing("certificate", "x509")),
        }
    }

    /// Returns the PEM block of the certificate at `index`.
    #[cfg(feature = "issue")]
    pub(crate) fn certificate_text(&self, index: usize) -> String {
        let (begin, end, text) = ("-----BEGIN CERTIFICATE-----", "-----END CERTIFICATE-----", self.text());
        let body = text.split(begin).nth(index + 1).and_then(|rest| rest.split(end).next()).unwrap_or_default();
        format!("{begin}\n{}\n{end}\n", body.split_whitespace().collect::<Vec<_>>().join("\n"))
    }

    /// Returns the first private key: PKCS#8, PKCS#1 or SEC1.
    pub(crate) fn key(&self) -> Result<PrivateKeyDer<'static>, Error> {
        let text = self.text();
        if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
            return Err(self.error("is encrypted; decrypt it with `openssl pkey -in FILE -out NEW_FILE`"));
        }
        match self.sections(&text)?.into_iter().next() {
            Some(key) => Ok(key),
            None if text.contains("BEGIN CERTIFICATE") => {
                Err(self.error("holds a certificate and no private key; check whether the two files are swapped"))
            }
            None => Err(self.missing("private key", "pkey")),
        }
    }

    /// Returns an error about this file. `problem` continues the sentence that its label starts.
    pub(crate) fn error(&self, problem: &str) -> Error {
        Error::new(format!("{} {problem}", self.label))
    }

    /// Returns the text without byte order marks and indentation. Files that were joined without a line break between
    /// them are separated.
    fn text(&self) -> String {
        let text = String::from_utf8_lossy(&self.bytes).replace('\u{feff}', "").replace("-----BEGIN", "\n-----BEGIN");
        text.split(['\n', '\r']).flat_map(|line| [line.trim(), "\n"]).collect()
    }

    /// Parses the sections of one type. The errors quote nothing, because the text may be a key.
    fn sections<T: PemObject>(&self, text: &str) -> Result<Vec<T>, Error> {
        let incomplete = || self.error("is incomplete: a BEGIN line has no END line; write the file again");
        if text.matches("-----BEGIN").count() > text.matches("-----END").count() {
            return Err(incomplete());
        }
        T::pem_slice_iter(text.as_bytes()).collect::<Result<_, _>>().map_err(|why| match why {
            pem::Error::MissingSectionEnd { .. } => incomplete(),
            _ => self.error("is not valid PEM: a block is damaged; replace the file"),
        })
    }

    fn missing(&self, what: &str, openssl_command: &str) -> Error {
        if self.bytes.trim_ascii().is_empty() {
            self.error(&format!("is empty; it must hold a {what} in PEM format"))
        } else if DER_STARTS.iter().any(|start| self.bytes.starts_with(start)) || self.bytes.starts_with(b"0.\x02") {
            self.error(&format!(
                "is binary (DER or PKCS#12), not PEM; convert it, for example with `openssl {openssl_command} -inform \
                 der -in FILE -out NEW_FILE`"
            ))
        } else if self.bytes.starts_with(b"\xff\xfe") || self.bytes.starts_with(b"\xfe\xff") {
            self.error("is in UTF-16; save it as UTF-8")
        } else {
            self.error(&format!("holds no {what} in PEM format; check the path"))
        }
    }
}
