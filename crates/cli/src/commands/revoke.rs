//! `quorate cert revoke` and `cert revoked`.

use std::path::Path;

use quorate_client::admin::CertificateRevocation;
use quorate_core::Stamp;
use quorate_tls::CertificateInfo;

use crate::connect;
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::output::show;
use crate::views::cert::{RevokedListView, RevokedView};
use crate::views::cluster::StatusView;
use crate::views::security::SecurityView;

/// Revokes `certificate`: a file, the name of one in `dir`, or a fingerprint.
pub(super) async fn run(global: &Global, certificate: &str, dir: &Path, force: bool) -> Outcome {
    let (mut revocation, chain) = identify(certificate, dir)?;
    revocation.force = force;
    if !force && !chain.is_empty() {
        ensure_trusted(&connect::cluster(global).await?, &chain)?;
    }
    show(global.output, &RevokedView::from(connect::admin(global)?.cert_revoke(revocation).await?))?;
    Ok(Code::Ok)
}

pub(super) async fn list(global: &Global) -> Outcome {
    let revoked = connect::admin(global)?.cert_list_revoked().await?;
    show(global.output, &RevokedListView { revoked: revoked.into_iter().map(RevokedView::from).collect() })?;
    Ok(Code::Ok)
}

/// Returns the revocation of `certificate`, and its chain if it is a file.
pub(super) fn identify(
    certificate: &str,
    dir: &Path,
) -> Result<(CertificateRevocation, Vec<CertificateInfo>), Failure> {
    if let Ok(fingerprint) = certificate.parse() {
        return Ok((CertificateRevocation::new(fingerprint, ""), Vec::new()));
    }
    let is_path = certificate.contains(std::path::is_separator) || Path::new(certificate).is_file();
    let file =
        if is_path { certificate.into() } else { dir.join(format!("{}.crt", certificate.trim_end_matches(".crt"))) };
    let shown = file.display();
    if !file.exists() {
        let remedy = "give the certificate's file, or its fingerprint of 64 hexadecimal digits";
        return Err(Failure::new(Code::NotFound, format!("there is no file {shown}; {remedy}")));
    }
    let chain = quorate_tls::inspect(&file).map_err(Failure::failed)?;
    let leaf = match &chain.iter().filter(|one| !one.is_ca).collect::<Vec<_>>()[..] {
        [leaf] => *leaf,
        [] => return Err(Failure::usage(format!("{shown} is a CA's, which cannot be revoked; rotate the CA instead"))),
        several => {
            let count = several.len();
            return Err(Failure::usage(format!(
                "{shown} holds {count} certificates; revoke each by the fingerprint that `quorate cert inspect` prints"
            )));
        }
    };
    let name = leaf.identity.as_ref().map_or("", |identity| &identity.name);
    let mut revocation = CertificateRevocation::new(leaf.fingerprint, name);
    revocation.expires = Some(Stamp(leaf.not_after.saturating_mul(1_000_000)));
    Ok((revocation, chain))
}

/// Fails if the nodes list their CAs, and know none of `issuers`: the file then belongs to another cluster.
pub(super) fn ensure_trusted(status: &StatusView, chain: &[CertificateInfo]) -> Result<(), Failure> {
    let issuers: Vec<&String> = chain.iter().map(|one| &one.issuer).collect();
    let mut nodes = status.nodes.iter().filter_map(|node| node.security.as_ref()).peekable();
    let may_trust = |node: &SecurityView| {
        node.trusted_cas.is_empty() || node.trusted_cas.iter().chain(&node.issuers).any(|ca| issuers.contains(&ca))
    };
    if nodes.peek().is_none() || nodes.any(may_trust) {
        return Ok(());
    }
    Err(Failure::new(
        Code::Conflict,
        format!(
            "the certificate was issued by {}, which is not a CA of cluster {}; nothing was revoked: check the file and \
             --endpoints, or pass --force",
            issuers[0], status.name
        ),
    ))
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1;
    use quorate_tls::issue;

    use super::*;
    use crate::views::fixtures::{status, view};

    #[test]
    fn certificate_is_named_by_its_file_its_name_or_its_fingerprint() {
        let directory = tempfile::tempdir().unwrap();
        let dir = directory.path();
        issue::init(dir).unwrap();
        let (by_name, chain) = identify("admin", dir).unwrap();
        assert_eq!((&*by_name.name, by_name.expires.is_some()), ("admin", true));
        assert_eq!(identify(dir.join("admin.crt").to_str().unwrap(), Path::new("elsewhere")).unwrap().0, by_name);
        assert_eq!(identify(&by_name.fingerprint.to_string(), dir).unwrap().0.fingerprint, by_name.fingerprint);
        assert!(identify("ca", dir).unwrap_err().message.contains("rotate the CA"));
        assert_eq!(identify("nobody", dir).unwrap_err().code, Code::NotFound);
        let twice = std::fs::read_to_string(dir.join("admin.crt")).unwrap().repeat(2);
        std::fs::write(dir.join("two.crt"), twice).unwrap();
        assert!(identify("two", dir).unwrap_err().message.contains("holds 2 certificates"));

        let trusting = |trusted_cas: Vec<String>| {
            let (mut status, mode) = (status(1, &[&[1]]), v1::security_status::Mode::Required.into());
            status.nodes[0].security = Some(v1::SecurityStatus { mode, trusted_cas, ..Default::default() });
            ensure_trusted(&view(status), &chain)
        };
        assert_eq!([trusting(vec![chain[0].issuer.clone()]), trusting(Vec::new())], [Ok(()), Ok(())]);
        assert!(trusting(vec!["CN=Other".into()]).unwrap_err().message.contains("not a CA of cluster"));
    }
}
