//! Revokes the certificate of a node that `node remove` or `node replace` takes away.
//!
//! Invariants: a removal starts only if it is clear what happens to the certificate. One that a remaining node presents is
//! never revoked. The cluster stores no certificates, so only a node that answers can say which it has.

use std::path::Path;

use clap::Args;
use quorate_client::admin::{CertificateRevocation, KeyFingerprint};
use quorate_core::Stamp;
use quorate_tls::{CertificateInfo, Role};

use super::revoke::{ensure_trusted, identify};
use crate::connect;
use crate::exit::Failure;
use crate::global::Global;
use crate::output::note;
use crate::views::cert::RevokedView;
use crate::views::cluster::{NodeView, StatusView};

/// The options of a removal that concern the node's certificate.
#[derive(Debug, Default, Args)]
pub(super) struct CertificateOptions {
    /// The node's certificate, as a file or a fingerprint; needed to revoke it while any node is unreachable
    #[arg(long, value_name = "CERTIFICATE", conflicts_with = "keep_cert")]
    cert: Option<String>,
    /// Do not revoke the node's certificate, because its machine will join again with it
    #[arg(long)]
    keep_cert: bool,
    /// Exists only for its error. Clap would suggest `--keep-cert`, which does the opposite.
    #[arg(long, hide = true)]
    revoke_cert: bool,
}

/// The fate of the certificate of a node that is about to be removed.
#[derive(Debug, PartialEq)]
pub(super) enum NodeCertificate {
    /// The node has none, or the operator keeps it.
    Untouched,
    /// It stays valid, because the node with this ID presents it too.
    Shared(u64),
    Revoked(CertificateRevocation),
}

impl CertificateOptions {
    /// Decides what happens to the certificate of `node`. `waits` says whether the command stays until the node has left.
    ///
    /// # Errors
    /// Fails if the certificate should be revoked, but could not be.
    pub(super) async fn prepare(
        &self,
        global: &Global,
        status: &StatusView,
        node: &NodeView,
        waits: bool,
    ) -> Result<NodeCertificate, Failure> {
        let certificate = self.decide(status, node, waits)?;
        if matches!(certificate, NodeCertificate::Revoked(_)) {
            // This fails as the revocation would if the cluster does not serve it, before anything is removed.
            connect::admin(global)?.cert_list_revoked().await?;
        }
        Ok(certificate)
    }

    fn decide(&self, status: &StatusView, node: &NodeView, waits: bool) -> Result<NodeCertificate, Failure> {
        if self.revoke_cert {
            return Err(Failure::usage("leave out --revoke-cert: a removal revokes the node's certificate by default"));
        }
        let has_none = match node.reachable {
            true => fingerprint(node).is_none(),
            false => status.nodes.iter().all(|other| fingerprint(other).is_none()),
        };
        if self.keep_cert || (has_none && self.cert.is_none()) {
            return Ok(NodeCertificate::Untouched);
        }
        let refuse = |why: String, remedy: &str| {
            Failure::usage(format!("{why}; nothing was removed: {remedy}, or pass --keep-cert to leave it valid"))
        };
        let name_it = format!("name n{}'s certificate with --cert FILE to revoke it", node.id);
        let mut revocation = match (&self.cert, fingerprint(node)) {
            (Some(named), presented) => {
                let (revocation, chain) = identify(named, Path::new("."))?;
                if !chain.is_empty() {
                    ensure_trusted(status, &chain)?;
                    if !node.reachable && !chain.iter().any(|one| could_serve(one, &node.address)) {
                        return Err(refuse(format!("{named} is no node's certificate for {}", node.address), &name_it));
                    }
                }
                if node.reachable && presented != Some(revocation.fingerprint) {
                    return Err(refuse(format!("{named} is not the certificate of n{}", node.id), "leave out --cert"));
                }
                revocation
            }
            (None, Some(presented)) => {
                let mut revocation = CertificateRevocation::new(presented, "");
                revocation.expires = node.security.as_ref().map(|security| Stamp(security.certificate_expiry_us));
                revocation
            }
            (None, None) => {
                return Err(refuse(format!("n{} is unreachable, so its certificate is unknown", node.id), &name_it));
            }
        };
        revocation.name = node.name();
        let certificate = NodeCertificate::Revoked(revocation).unless_shared(status, node);
        if matches!(certificate, NodeCertificate::Shared(_)) {
            return Ok(certificate);
        }
        let silent = status.nodes.iter().find(|other| other.id != node.id && !other.reachable);
        if let (Some(silent), None) = (silent, &self.cert) {
            let why = format!("n{} is unreachable, and may share the certificate of n{}", silent.id, node.id);
            return Err(refuse(why, &format!("if it has its own, {name_it}")));
        }
        if !waits {
            let why = format!("the certificate of n{} can be revoked only once the node has left", node.id);
            return Err(refuse(why, "leave out --no-wait"));
        }
        Ok(certificate)
    }
}

impl NodeCertificate {
    /// Spares the certificate if a node in `status` other than `node` presents it.
    pub(super) fn unless_shared(self, status: &StatusView, node: &NodeView) -> NodeCertificate {
        let NodeCertificate::Revoked(revocation) = &self else { return self };
        let shares = |other: &&NodeView| other.id != node.id && fingerprint(other) == Some(revocation.fingerprint);
        status.nodes.iter().find(shares).map_or(self, |other| NodeCertificate::Shared(other.id))
    }

    /// Returns the end of the confirmation prompt. It has the fingerprint, in case the command is interrupted.
    pub(super) fn plan(&self) -> String {
        match self {
            NodeCertificate::Revoked(revocation) => {
                format!(". Once it has left, this command revokes its certificate {}", revocation.fingerprint)
            }
            NodeCertificate::Untouched | NodeCertificate::Shared(_) => String::new(),
        }
    }

    /// Revokes the certificate if the node `is_gone`, and says what has happened to it.
    pub(super) async fn finish(self, global: &Global, is_gone: bool) -> Result<(), Failure> {
        let revocation = match self {
            NodeCertificate::Untouched => return Ok(()),
            NodeCertificate::Shared(other) => {
                note(&format!("quorate: the node's certificate stays valid, because n{other} uses it too"));
                return Ok(());
            }
            NodeCertificate::Revoked(revocation) => revocation,
        };
        let command = format!("`quorate cert revoke {}`", revocation.fingerprint);
        if !is_gone {
            note(&format!(
                "quorate: the node's certificate is not revoked yet; repeat this command, or run {command} once the node \
                 has left"
            ));
            return Ok(());
        }
        let revoked = connect::admin(global)?.cert_revoke(revocation).await.map_err(|error| {
            let failure = Failure::from(error);
            let message =
                format!("{}\nthe node is removed, but its certificate is not revoked; run {command}", failure.message);
            Failure { message, ..failure }
        })?;
        note(&format!("quorate: {}", RevokedView::from(revoked).summary()));
        Ok(())
    }
}

/// Returns whether a node at `address` could have `certificate`.
fn could_serve(certificate: &CertificateInfo, address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let names_host = |name: &String| match (name.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((_, own))) => domain.eq_ignore_ascii_case(own),
        _ => name.eq_ignore_ascii_case(host),
    };
    let is_node = certificate.identity.as_ref().is_ok_and(|identity| identity.role == Role::Node);
    is_node && certificate.hosts.iter().any(names_host)
}

fn fingerprint(node: &NodeView) -> Option<KeyFingerprint> {
    node.security.as_ref()?.certificate_fingerprint.as_ref()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1;
    use quorate_tls::issue::{Authority, CA_VALIDITY};

    use super::*;
    use crate::views::fixtures::{kill, status, view};

    /// Returns a cluster whose nodes have these keys. A node with the key 0 is down.
    fn cluster(keys: [u8; 4]) -> StatusView {
        let mut four = status(4, &[&[1, 2, 3]]);
        for (id, key) in (1..).zip(keys) {
            if key == 0 {
                kill(&mut four, id);
                continue;
            }
            let (mode, certificate_fingerprint) = (v1::security_status::Mode::Required.into(), vec![key; 32].into());
            let node = four.nodes.iter_mut().find(|node| node.id == id).unwrap();
            node.security = Some(v1::SecurityStatus { mode, certificate_fingerprint, ..Default::default() });
        }
        view(four)
    }

    /// Describes the fate of n4's certificate.
    fn fate(status: &StatusView, options: &CertificateOptions, waits: bool) -> String {
        match options.decide(status, &status.nodes[3], waits) {
            Ok(NodeCertificate::Revoked(revocation)) => format!("revoked {}", revocation.fingerprint.as_bytes()[0]),
            Ok(other) => format!("{other:?}"),
            Err(failure) => failure.message,
        }
    }

    #[test]
    fn certificate_is_revoked_unless_it_is_shared_or_kept() {
        let default = CertificateOptions::default();
        let named = |key: &str| CertificateOptions { cert: Some(key.repeat(32)), ..Default::default() };
        let keep = CertificateOptions { keep_cert: true, ..Default::default() };
        let removed_flag = CertificateOptions { revoke_cert: true, ..Default::default() };
        for (keys, options, waits, expected) in [
            ([1, 2, 3, 4], &default, true, "revoked 4"),
            ([1, 2, 3, 4], &default, false, "leave out --no-wait"),
            ([1, 2, 3, 4], &keep, false, "Untouched"),
            ([1, 2, 3, 4], &named("03"), true, "is not the certificate of n4"),
            ([1, 2, 3, 4], &removed_flag, true, "leave out --revoke-cert"),
            ([0, 4, 4, 4], &default, false, "Shared(2)"),
            ([1, 2, 0, 4], &default, true, "n3 is unreachable, and may share"),
            ([1, 2, 0, 4], &named("04"), true, "revoked 4"),
            ([1, 2, 3, 0], &default, true, "name n4's certificate with --cert FILE"),
            ([1, 2, 3, 0], &named("04"), true, "revoked 4"),
            ([1, 2, 3, 0], &named("03"), true, "Shared(3)"),
            ([1, 2, 3, 0], &keep, true, "Untouched"),
        ] {
            let found = fate(&cluster(keys), options, waits);
            assert!(found.contains(expected), "{keys:?}, {options:?}: {found}");
        }
    }

    #[test]
    fn file_for_a_dead_node_must_be_a_nodes_certificate_for_its_host() {
        let (ca, file) = (Authority::new(CA_VALIDITY).unwrap(), tempfile::NamedTempFile::new().unwrap());
        let mut status = cluster([1, 2, 3, 0]);
        status.nodes[3].address = "d.internal:7600".into();
        let options = CertificateOptions { cert: Some(file.path().display().to_string()), ..Default::default() };
        let refused = "is no node's certificate for d.internal:7600; nothing was removed";
        for (pair, expected) in [
            (ca.node("d", &["D.internal"]), "revoked "),
            (ca.node("any", &["*.internal"]), "revoked "),
            (ca.node("b", &["b.internal"]), refused),
            (ca.server("gateway", &["d.internal"], CA_VALIDITY), refused),
            (ca.client("admin", Role::Admin), refused),
        ] {
            std::fs::write(file.path(), pair.unwrap().certificate).unwrap();
            let found = fate(&status, &options, true);
            assert!(found.contains(expected), "{found}");
        }
    }

    #[test]
    fn cluster_without_certificates_needs_no_option() {
        let mut four = status(4, &[&[1, 2, 3]]);
        assert_eq!(fate(&view(four.clone()), &CertificateOptions::default(), false), "Untouched");
        kill(&mut four, 4);
        assert_eq!(fate(&view(four), &CertificateOptions::default(), false), "Untouched");
    }
}
