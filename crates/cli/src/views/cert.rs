//! The output of `quorate cert`: the certificates that were issued, inspected or revoked.

use std::path::Path;

use quorate_client::admin::RevokedCertificate;
use quorate_core::text::escape;
use quorate_tls::{CertificateInfo, IdentityError, Role, format_time};
use serde::Serialize;

use super::or_dash;
use crate::human::to_the_second;
use crate::output::{View, columns};

#[derive(Debug, Serialize)]
pub(crate) struct CertificatesView {
    pub(crate) certificates: Vec<CertificateView>,
}

#[derive(Debug, Serialize)]
pub(crate) struct CertificateView {
    file: String,
    subject: String,
    issuer: String,
    is_ca: bool,
    name: Option<String>,
    role: Option<&'static str>,
    hosts: Vec<String>,
    policies: Vec<String>,
    not_before: String,
    not_after: String,
    /// `None` for a CA, which cannot be revoked.
    fingerprint: Option<String>,
    /// The reason why a node would not accept the certificate, regardless of its issuer.
    problem: Option<String>,
}

impl CertificateView {
    /// Describes a certificate in `file` at the time `now`, in seconds since the Unix epoch.
    pub(crate) fn new(file: &Path, info: CertificateInfo, now: i64) -> CertificateView {
        let problem = problem(&info, now);
        let is_server = only_serves(&info);
        let identity = info.identity.ok();
        CertificateView {
            file: file.display().to_string(),
            subject: info.subject,
            issuer: info.issuer,
            is_ca: info.is_ca,
            name: identity.as_ref().map(|identity| identity.name.clone()),
            role: identity.as_ref().map(|identity| identity.role.as_str()).or(is_server.then_some("server")),
            hosts: info.hosts,
            policies: identity.map(|identity| identity.policies).unwrap_or_default(),
            not_before: format_time(info.not_before),
            not_after: format_time(info.not_after),
            fingerprint: (!info.is_ca).then(|| info.fingerprint.to_string()),
            problem,
        }
    }

    pub(crate) fn is_usable(&self) -> bool {
        self.problem.is_none()
    }
}

/// Returns whether the certificate is like those of `cert server`.
fn only_serves(info: &CertificateInfo) -> bool {
    let has_no_role = info.identity == Err(IdentityError::NoRole);
    has_no_role && info.is_for_servers && !info.is_for_clients && !info.hosts.is_empty()
}

fn problem(info: &CertificateInfo, now: i64) -> Option<String> {
    let is_node = info.identity.as_ref().is_ok_and(|identity| identity.role == Role::Node);
    let problem = match &info.identity {
        _ if now > info.not_after => "the certificate has expired; issue a new one",
        _ if now < info.not_before => "the certificate is not valid yet; check the clock",
        Ok(_) if info.is_ca => "the certificate has a role but is that of a CA, so nobody can authenticate with it",
        _ if info.is_ca || only_serves(info) => return None,
        Err(why) => return Some(why.to_string()),
        _ if !info.is_for_clients => "the certificate is not valid for clients; give it the usage clientAuth",
        _ if is_node && !info.is_for_servers => {
            "the certificate is not valid for servers; give it the usage serverAuth"
        }
        _ if is_node && info.hosts.is_empty() => "the node's certificate names no host; issue one with `--host`",
        _ => return None,
    };
    Some(problem.to_owned())
}

impl View for CertificatesView {
    fn table(&self) -> String {
        let list = |items: &[String]| or_dash(Some(items.join(",")).filter(|list| !list.is_empty()));
        let row = |one: &CertificateView| {
            [
                one.file.clone(),
                one.name.clone().unwrap_or_else(|| one.subject.clone()),
                if one.is_ca { "CA" } else { one.role.unwrap_or("-") }.to_owned(),
                list(&one.hosts),
                list(&one.policies),
                one.not_after.clone(),
                one.issuer.clone(),
                or_dash(one.fingerprint.clone()),
            ]
        };
        let header = ["FILE", "NAME", "ROLE", "HOSTS", "POLICIES", "EXPIRES", "ISSUER", "FINGERPRINT"];
        let problems =
            self.certificates.iter().filter_map(|one| Some(format!("{}: {}\n", one.file, one.problem.as_ref()?)));
        columns(header, &[], self.certificates.iter().map(row).collect()) + &problems.collect::<String>()
    }
}

/// A revoked certificate.
#[derive(Debug, Serialize)]
pub(crate) struct RevokedView {
    fingerprint: String,
    name: String,
    expires_us: Option<i64>,
    revoked_us: i64,
    revoked_by: String,
}

impl From<RevokedCertificate> for RevokedView {
    fn from(record: RevokedCertificate) -> RevokedView {
        RevokedView {
            fingerprint: record.fingerprint.to_string(),
            name: record.name,
            expires_us: record.expires.map(|at| at.0),
            revoked_us: record.revoked.0,
            revoked_by: record.revoked_by,
        }
    }
}

impl RevokedView {
    pub(crate) fn summary(&self) -> String {
        let of = if self.name.is_empty() { String::new() } else { format!(" of {}", escape::line(&self.name)) };
        format!("revoked the certificate{of} with the fingerprint {}", self.fingerprint)
    }
}

impl View for RevokedView {
    fn table(&self) -> String {
        self.summary() + "\n"
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct RevokedListView {
    pub(crate) revoked: Vec<RevokedView>,
}

impl View for RevokedListView {
    fn table(&self) -> String {
        if self.revoked.is_empty() {
            return "no certificate is revoked\n".to_owned();
        }
        let row = |one: &RevokedView| {
            [
                or_dash(Some(one.name.clone()).filter(|name| !name.is_empty())),
                to_the_second(one.revoked_us),
                one.revoked_by.clone(),
                or_dash(one.expires_us.map(to_the_second)),
                one.fingerprint.clone(),
            ]
        };
        columns(["NAME", "REVOKED", "BY", "EXPIRES", "FINGERPRINT"], &[], self.revoked.iter().map(row).collect())
    }
}

#[cfg(test)]
mod tests {
    use quorate_tls::issue::{self, Authority, Request};

    use super::*;

    #[test]
    fn certificates_that_a_node_would_refuse_are_flagged() {
        let directory = tempfile::tempdir().unwrap();
        let dir = directory.path();
        issue::init(dir).unwrap();
        let mut request = Request::new("a", Role::Node);
        request.hosts = vec!["a.internal".into()];
        Authority::load(dir).unwrap().issue(&request).unwrap().write(dir, "a").unwrap();
        let flagged = |file: &str, change: fn(&mut CertificateInfo)| {
            let mut info = quorate_tls::inspect(dir.join(file)).unwrap().remove(0);
            change(&mut info);
            problem(&info, quorate_tls::now()).unwrap_or_default()
        };
        assert_eq!(["ca.crt", "admin.crt", "a.crt"].map(|file| flagged(file, |_| ())), ["", "", ""]);
        assert_eq!(flagged("admin.crt", |info| info.is_for_servers = false), "");
        assert!(flagged("admin.crt", |info| info.is_for_clients = false).contains("clientAuth"));
        assert!(flagged("a.crt", |info| info.is_for_servers = false).contains("serverAuth"));
        assert!(flagged("a.crt", |info| info.hosts.clear()).contains("no host"));
        assert!(flagged("a.crt", |info| info.is_ca = true).contains("that of a CA"));
        assert!(flagged("a.crt", |info| info.not_after = 0).contains("expired"));
    }
}
