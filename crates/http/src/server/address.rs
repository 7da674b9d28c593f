//! The address that a listener is asked to bind.

use std::fmt;
use std::str::FromStr;

/// A host name or IP address, and a port.
#[derive(Clone, Debug)]
pub struct Address {
    pub host: String,
    pub port: u16,
}

#[derive(Debug, thiserror::Error)]
#[error("it must be :PORT or HOST:PORT")]
pub struct NotAnAddress;

impl Address {
    pub fn new(host: &str, port: u16) -> Address {
        let host = host.trim().trim_matches(['[', ']']);
        Address { host: if host.is_empty() { "0.0.0.0" } else { host }.to_owned(), port }
    }
}

impl FromStr for Address {
    type Err = NotAnAddress;

    fn from_str(text: &str) -> Result<Address, NotAnAddress> {
        let (host, port) = text.rsplit_once(':').ok_or(NotAnAddress)?;
        Ok(Address::new(host, port.parse().map_err(|_| NotAnAddress)?))
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Address { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}
