//! The part of `quorate cluster status` that is about TLS and authentication. It is empty unless a node has a
//! certificate.

use std::collections::BTreeSet;

use quorate_client::admin::{AuthMode, InsecureCaller, SecurityStatus};
use serde::Serialize;

use crate::human::{count, duration, micros, time};
use crate::output::columns;

/// The state of TLS and authentication on a node that has a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct SecurityView {
    /// The node's `auth` setting.
    pub(crate) auth: &'static str,
    #[serde(skip)]
    pub(crate) now_us: i64,
    pub(crate) certificate_start_us: i64,
    pub(crate) certificate_expiry_us: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) certificate_fingerprint: Option<String>,
    pub(crate) ca_expiry_us: i64,
    pub(crate) issuers: Vec<String>,
    pub(crate) trusted_cas: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) reload_error: Option<String>,
    pub(crate) plaintext_connections: u64,
    pub(crate) plaintext_calls: u64,
    pub(crate) anonymous_calls: u64,
    pub(crate) insecure_callers: Vec<CallerView>,
}

/// A source of calls without TLS or without credentials.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct CallerView {
    pub(crate) address: String,
    plaintext: bool,
    anonymous: bool,
    node: bool,
    calls: u64,
    open_calls: u64,
    pub(crate) idle_us: u64,
}

impl From<&SecurityStatus> for SecurityView {
    fn from(status: &SecurityStatus) -> Self {
        let caller = |caller: &InsecureCaller| CallerView {
            address: caller.address.clone(),
            plaintext: caller.plaintext,
            anonymous: caller.anonymous,
            node: caller.node,
            calls: caller.calls,
            open_calls: caller.open_calls,
            idle_us: micros(caller.idle),
        };
        SecurityView {
            auth: status.auth.as_str(),
            now_us: status.now.0,
            certificate_start_us: status.certificate_start.0,
            certificate_expiry_us: status.certificate_expiry.0,
            certificate_fingerprint: status.certificate_fingerprint.map(|key| key.to_string()),
            ca_expiry_us: status.ca_expiry.0,
            issuers: status.issuers.clone(),
            trusted_cas: status.trusted_cas.clone(),
            reload_error: status.reload_error.clone(),
            plaintext_connections: status.plaintext_connections,
            plaintext_calls: status.plaintext_calls,
            anonymous_calls: status.anonymous_calls,
            insecure_callers: status.insecure_callers.iter().map(caller).collect(),
        }
    }
}

impl SecurityView {
    /// Returns whether the node serves callers without TLS or without credentials.
    pub(crate) fn is_optional(&self) -> bool {
        self.auth == AuthMode::Optional.as_str()
    }

    /// Returns whether this node is known to lack the CA of the node `other`.
    pub(crate) fn distrusts(&self, other: &SecurityView) -> bool {
        let is_known = !self.trusted_cas.is_empty() && !other.issuers.is_empty();
        is_known && !other.issuers.iter().any(|issuer| self.trusted_cas.contains(issuer))
    }
}

impl CallerView {
    fn row(&self, node: u64) -> [String; 5] {
        let lacks = [(self.plaintext, "TLS"), (self.anonymous, "credentials")];
        let lacks: Vec<&str> = lacks.into_iter().filter_map(|(is_lacking, what)| is_lacking.then_some(what)).collect();
        [
            if self.node { format!("{} (a node)", self.address) } else { self.address.clone() },
            format!("n{node}"),
            lacks.join(" and "),
            count(self.calls),
            match self.open_calls {
                0 => format!("{} ago", duration(self.idle_us.max(1_000_000) / 1_000_000 * 1_000_000)),
                _ => "now".into(),
            },
        ]
    }
}

/// Renders the settings of `nodes`, which are the reachable ones by ID, and the callers that would be refused if
/// authentication were required. Each table starts with an empty line.
pub(crate) fn security_tables(nodes: &[(u64, Option<&SecurityView>)]) -> String {
    let secured = || nodes.iter().filter_map(|(id, security)| Some((*id, (*security)?)));
    if secured().next().is_none() {
        return String::new();
    }
    let row = |(id, security): &(u64, Option<&SecurityView>)| match security {
        Some(security) => [
            format!("n{id}"),
            security.auth.into(),
            time(security.certificate_expiry_us),
            time(security.ca_expiry_us),
            count(security.plaintext_calls),
            count(security.anonymous_calls),
        ],
        None => [&format!("n{id}"), "no TLS", "-", "-", "-", "-"].map(str::to_owned),
    };
    let header = ["NODE", "AUTH", "CERTIFICATE EXPIRES", "CA EXPIRES", "PLAINTEXT CALLS", "ANONYMOUS CALLS"];
    let mut tables = format!("\n{}", columns(header, &header[4..], nodes.iter().map(row).collect()));
    // More than one CA means that a rotation is in progress.
    let cas: BTreeSet<&String> = secured().flat_map(|(_, security)| &security.trusted_cas).collect();
    if cas.len() > 1 {
        let row = |(id, security): (u64, &SecurityView)| {
            [format!("n{id}"), security.issuers.last().cloned().unwrap_or_default(), security.trusted_cas.join("; ")]
        };
        tables += &format!("\n{}", columns(["NODE", "ISSUED BY", "TRUSTS"], &[], secured().map(row).collect()));
    }
    let callers = secured().flat_map(|(id, security)| security.insecure_callers.iter().map(move |one| one.row(id)));
    let callers: Vec<[String; 5]> = callers.collect();
    if !callers.is_empty() {
        tables +=
            &format!("\n{}", columns(["INSECURE CALLER", "TO", "WITHOUT", "CALLS", "LAST SEEN"], &["CALLS"], callers));
    }
    tables
}
