//! The output of `quorate cert`: the certificates that were issued or inspected.

use std::path::Path;

use quorate_tls::{CertificateInfo, format_time};
use serde::Serialize;

use super::or_dash;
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
    /// The reason why a node would not accept the certificate, whoever issued it.
    problem: Option<String>,
}

impl CertificateView {
    /// Describes a certificate in `file` at the time `now`, in seconds since the Unix epoch.
    pub(crate) fn new(file: &Path, info: CertificateInfo, now: i64) -> CertificateView {
        let problem = match &info.identity {
            _ if now > info.not_after => Some("the certificate has expired; issue a new one".to_owned()),
            _ if now < info.not_before => Some("the certificate is not valid yet; check the clock".to_owned()),
            Err(why) if !info.is_ca => Some(why.to_string()),
            _ => None,
        };
        let identity = info.identity.ok();
        CertificateView {
            file: file.display().to_string(),
            subject: info.subject,
            issuer: info.issuer,
            is_ca: info.is_ca,
            name: identity.as_ref().map(|identity| identity.name.clone()),
            role: identity.as_ref().map(|identity| identity.role.as_str()),
            hosts: info.hosts,
            policies: identity.map(|identity| identity.policies).unwrap_or_default(),
            not_before: format_time(info.not_before),
            not_after: format_time(info.not_after),
            problem,
        }
    }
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
            ]
        };
        let header = ["FILE", "NAME", "ROLE", "HOSTS", "POLICIES", "EXPIRES", "ISSUER"];
        let problems =
            self.certificates.iter().filter_map(|one| Some(format!("{}: {}\n", one.file, one.problem.as_ref()?)));
        columns(header, &[], self.certificates.iter().map(row).collect()) + &problems.collect::<String>()
    }
}
