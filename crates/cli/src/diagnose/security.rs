//! Expiring and untrusted certificates, and the progress of a migration to required authentication.

use std::collections::BTreeSet;

use super::wording::node_names;
use crate::human::{duration, time};
use crate::views::cluster::{NodeView, StatusView};
use crate::views::health::Problem;
use crate::views::security::SecurityView;

/// The time before a certificate's expiry from which it is reported. For a short-lived certificate it is a quarter of
/// the lifetime, because issuers such as cert-manager renew when a third remains.
const EXPIRY_NOTICE_US: i64 = 30 * 86_400 * 1_000_000;
/// The time for which an insecure caller counts as still active after its last call.
const RECENT_US: u64 = 600 * 1_000_000;
/// The most addresses that one piece of advice names.
const LISTED_ADDRESSES: usize = 8;

const RENEW_NODE: &str = "replace its certificate, for example with `quorate cert node NAME --host HOST --force`; \
    the node reloads the files by itself";
const RENEW_CA: &str = "rotate the CA as docs/operations/security.md describes";

fn secured(status: &StatusView) -> impl Iterator<Item = (&NodeView, &SecurityView)> {
    status.nodes.iter().filter_map(|node| Some((node, node.security.as_ref()?)))
}

/// Returns the certificates that have expired if `expired` is true, and otherwise those that soon will.
fn certificates(status: &StatusView, expired: bool) -> impl Iterator<Item = Problem> {
    secured(status).flat_map(move |(node, security)| {
        let lifetime = security.certificate_expiry_us.saturating_sub(security.certificate_start_us);
        let own = ("certificate", security.certificate_expiry_us, EXPIRY_NOTICE_US.min(lifetime / 4), RENEW_NODE);
        let ca = ("CA certificate", security.ca_expiry_us, EXPIRY_NOTICE_US, RENEW_CA);
        [own, ca].into_iter().filter_map(move |(what, expiry, notice, remedy)| {
            let left = expiry.saturating_sub(security.now_us);
            let subject = format!("the {what} of node {}", node.name());
            match (left <= 0, expired) {
                (true, true) => {
                    Some(Problem::new("certificate_expired", format!("{subject} expired at {}", time(expiry)), remedy))
                }
                (false, false) if left < notice => {
                    let problem =
                        format!("{subject} expires in {}, at {}", duration(left.unsigned_abs()), time(expiry));
                    Some(Problem::new("certificate_expiring", problem, remedy))
                }
                _ => None,
            }
        })
    })
}

/// Returns the nodes whose CA other nodes lack. Their open connections hide that until the next one is needed.
fn untrusted(status: &StatusView) -> impl Iterator<Item = Problem> {
    secured(status).filter_map(|(node, security)| {
        let others = secured(status).filter(|(_, other)| other.distrusts(security));
        let others: Vec<String> = others.map(|(other, _)| format!("n{}", other.id)).collect();
        let issuer = security.issuers.last().filter(|_| !others.is_empty())?;
        Some(Problem::new(
            "ca_untrusted",
            format!("the CA of node {} ({issuer}) is not trusted by {}", node.name(), others.join(", ")),
            "add that CA to the CA file of every node and client, or give the node its previous certificate",
        ))
    })
}

/// Returns the problems that make the cluster unhealthy: certificates with which no new connection succeeds.
pub(super) fn problems(status: &StatusView) -> impl Iterator<Item = Problem> {
    certificates(status, true).chain(untrusted(status))
}

/// Returns the conditions that need attention eventually.
pub(super) fn advice(status: &StatusView) -> impl Iterator<Item = Problem> {
    let rejected_files = secured(status).filter_map(|(node, security)| {
        let problem = format!("node {} rejects its new TLS files: {}", node.name(), security.reload_error.as_ref()?);
        Some(Problem::new("tls_reload_failed", problem, "fix the files before it restarts; it still uses the old ones"))
    });
    certificates(status, false).chain(rejected_files).chain(migration(status))
}

/// Says what remains to be done before every node requires authentication, once any node has a certificate.
fn migration(status: &StatusView) -> Option<Problem> {
    secured(status).next()?;
    let names = |nodes: Vec<&NodeView>| (!nodes.is_empty()).then(|| node_names(nodes.iter().map(|node| &node.id)));
    if let Some(nodes) = names(status.nodes.iter().filter(|node| node.reachable && node.security.is_none()).collect()) {
        return Some(Problem::new(
            "tls_incomplete",
            format!("these nodes have no certificate, and serve anyone: {nodes}"),
            "restart each with --tls-ca, --tls-cert, --tls-key and --auth optional",
        ));
    }
    let nodes = names(secured(status).filter(|(_, security)| security.is_optional()).map(|(node, _)| node).collect())?;
    let callers = secured(status).flat_map(|(_, security)| &security.insecure_callers);
    let addresses: BTreeSet<&str> = callers.filter(|one| one.idle_us < RECENT_US).map(|one| &*one.address).collect();
    if addresses.is_empty() {
        return Some(Problem::new(
            "auth_optional",
            format!("authentication is optional on {nodes}, so callers without credentials have full access"),
            "no node has seen such a caller, or plaintext, in the last 10 minutes or since it started; once rare jobs \
             have run too, restart the nodes one at a time with --auth required",
        ));
    }
    let mut listed: Vec<&str> = addresses.iter().copied().take(LISTED_ADDRESSES).collect();
    listed.extend((addresses.len() > LISTED_ADDRESSES).then_some("and more"));
    Some(Problem::new(
        "insecure_callers",
        format!("these addresses still call in plaintext or without credentials: {}", listed.join(", ")),
        "give them TLS and credentials before you set --auth required; `quorate cluster status` lists them",
    ))
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1;
    use quorate_proto::v1::security_status::Mode;

    use crate::output::View as _;
    use crate::views::fixtures::{status, view};
    use crate::views::health::HealthView;

    const DAY: i64 = 86_400;

    /// Returns two nodes that require authentication, with certificates from day 0 to day 365, on day 100.
    fn cluster(change: impl Fn(u64, &mut v1::SecurityStatus)) -> v1::ClusterStatusResponse {
        let mut status = status(2, &[&[1]]);
        status.control.as_mut().unwrap().replicas.truncate(1);
        for node in &mut status.nodes {
            let security = node.security.insert(v1::SecurityStatus {
                mode: Mode::Required.into(),
                now: 100 * DAY,
                certificate_expiry: 365 * DAY,
                ca_expiry: 3_650 * DAY,
                ..Default::default()
            });
            change(node.id, security);
        }
        status
    }

    /// Returns whether the cluster is healthy, and the codes of its problems and advice.
    fn health(change: impl Fn(u64, &mut v1::SecurityStatus)) -> (bool, String) {
        let health = HealthView::from(&view(cluster(change)));
        let codes: Vec<&str> = health.problems.iter().chain(&health.advice).map(|one| &*one.code).collect();
        (health.healthy, codes.join(" "))
    }

    fn caller(idle_us: u64) -> v1::InsecureCaller {
        let (address, open_calls) = ("10.0.0.7".into(), (idle_us == 0).into());
        v1::InsecureCaller { address, plaintext: true, anonymous: true, node: false, calls: 3, open_calls, idle_us }
    }

    #[test]
    fn certificates_are_reported_before_and_after_they_expire() {
        let on_n1 = |change: fn(&mut v1::SecurityStatus)| {
            health(move |id, security| {
                if id == 1 {
                    change(security);
                }
            })
        };
        assert_eq!(on_n1(|security| security.now = 334 * DAY), (true, String::new()));
        assert_eq!(on_n1(|security| security.now = 336 * DAY), (true, "certificate_expiring".into()));
        assert_eq!(on_n1(|security| security.now = 365 * DAY), (false, "certificate_expired".into()));
        assert_eq!(on_n1(|security| security.ca_expiry = 110 * DAY), (true, "certificate_expiring".into()));
        let renewed_daily = |security: &mut v1::SecurityStatus| {
            (security.certificate_start, security.certificate_expiry) = (98 * DAY, 101 * DAY);
        };
        assert_eq!(on_n1(renewed_daily), (true, String::new()));
        assert_eq!(on_n1(|security| security.reload_error = "bad key".into()), (true, "tls_reload_failed".into()));
    }

    #[test]
    fn ca_rotation_is_healthy_only_in_the_right_order() {
        // Each node is described as its issuer, followed by the CAs that it trusts.
        let rotating = |nodes: [&'static str; 2]| {
            move |id: u64, security: &mut v1::SecurityStatus| {
                let mut names = nodes[id as usize - 1].split(' ').map(str::to_owned);
                (security.issuers, security.trusted_cas) = (names.next().into_iter().collect(), names.collect());
            }
        };
        for nodes in [["a a", "a a b"], ["a a b", "b a b"], ["b b", "b a b"], ["a", "b a b"]] {
            assert_eq!(health(rotating(nodes)), (true, String::new()), "{nodes:?}");
        }
        let too_early = rotating(["a a", "b a b"]);
        assert_eq!(health(too_early), (false, "ca_untrusted".into()));
        let status = view(cluster(too_early));
        assert!(HealthView::from(&status).problems[0].problem.ends_with("(b) is not trusted by n1"));
        assert!(status.table().contains("NODE  ISSUED BY  TRUSTS\nn1    a          a\nn2    b          a; b\n"));
    }

    #[test]
    fn each_stage_of_a_migration_has_its_advice() {
        let optional = |idle_us| {
            health(move |_, security| {
                (security.mode, security.insecure_callers) = (Mode::Optional.into(), vec![caller(idle_us)])
            })
        };
        assert_eq!(health(|_, security| security.set_mode(Mode::Off)), (true, String::new()));
        let one_node =
            |id, security: &mut v1::SecurityStatus| security.set_mode([Mode::Off, Mode::Optional][id as usize - 1]);
        assert_eq!(health(one_node), (true, "tls_incomplete".into()));
        assert_eq!(optional(0), (true, "insecure_callers".into()));
        assert_eq!(optional(601_000_000), (true, "auth_optional".into()));
        assert_eq!(health(|_, _| {}), (true, String::new()));
    }

    #[test]
    fn status_lists_certificates_and_insecure_callers() {
        let table = view(cluster(|id, security| {
            security.set_mode([Mode::Off, Mode::Optional][id as usize - 1]);
            (security.plaintext_calls, security.anonymous_calls) = (3, 1_003);
            security.insecure_callers = vec![caller(0), v1::InsecureCaller { plaintext: false, ..caller(90_500_000) }];
        }))
        .table();
        let expected = "
NODE  AUTH      CERTIFICATE EXPIRES      CA EXPIRES               PLAINTEXT CALLS  ANONYMOUS CALLS
n1    no TLS    -                        -                                      -                -
n2    optional  1971-01-01 00:00:00 UTC  1979-12-30 00:00:00 UTC                3            1,003

INSECURE CALLER  TO  WITHOUT              CALLS  LAST SEEN
10.0.0.7         n2  TLS and credentials      3  now
10.0.0.7         n2  credentials              3  1m30s ago
";
        assert!(table.ends_with(expected), "{table}");
    }
}
