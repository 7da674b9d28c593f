//! Starting nodes with certificates: errors in the files, probes, joining, and `quorated dev --tls`.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use quorate_tests::harness::dev::Dev;
use quorate_tests::harness::health::member;
use quorate_tests::harness::operator::init_through;
use quorate_tests::harness::ports::three_ports;
use quorate_tests::harness::tool::end;
use quorate_tests::harness::{Cluster, Pki, command};
use quorate_tests::wait::until;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::metrics::scrape;

#[test]
fn unusable_files_are_named_before_anything_starts() {
    let (pki, other) = (Pki::new(), Pki::new());
    let ((cert, key), shop, foreign) = (pki.issue("a", "node"), pki.issue("shop", "client"), other.issue("a", "node"));
    let (data, missing) = (pki.dir().join("data"), pki.dir().join("missing.crt"));
    let start = |cert: &Path, key: &Path, flags: &[&str]| {
        let mut quorated = command("quorated");
        quorated.arg("--data-dir").arg(&data).arg("--tls-cert").arg(cert).arg("--tls-key").arg(key).args(flags);
        end(quorated.env("QUORATE_NODE_TLS_CA", pki.ca()).envs(other.env("admin", "admin")).env("QUORATE_TOKEN", "x"))
    };
    let valid = start(&cert, &key, &["--listen=0.0.0.0:1", "--advertise=127.0.0.1:1", "--check-config"]);
    assert!(valid.code == 0 && !valid.stderr.contains("certificate"), "{valid:?}");
    let mut old = quorate_tls::issue::Request::new("old", quorate_tls::Role::Node);
    (old.hosts, old.not_after) = (vec!["127.0.0.1".into()], old.not_before + 1);
    quorate_tls::issue::Authority::load(pki.dir()).unwrap().issue(&old).unwrap().write(pki.dir(), "old").unwrap();
    let expired = start(&pki.dir().join("old.crt"), &pki.dir().join("old.key"), &["--check-config"]);
    assert!(expired.code == 0 && expired.stderr.contains("so others will refuse it"), "{expired:?}");
    for (cert, key, advertise, cause) in [
        (&missing, &key, "127.0.0.1:1", "missing.crt"),
        (&key, &key, "127.0.0.1:1", "holds a private key and no certificate"),
        (&cert, &shop.1, "127.0.0.1:1", "does not match"),
        (&shop.0, &shop.1, "127.0.0.1:1", "has the role client, not node"),
        (&foreign.0, &foreign.1, "127.0.0.1:1", "unknown CA"),
        (&cert, &key, "localhost:1", "not for the advertised host localhost"),
    ] {
        let failed = start(cert, key, &["--listen=127.0.0.1:0", "--advertise", advertise]);
        assert!(failed.code == 2 && failed.stderr.contains(cause), "{cause}: {failed:?}");
    }
    assert!(!data.exists());
}

/// Returns the HTTP status code of `GET path`.
async fn probe(address: SocketAddr, path: &str) -> Option<u16> {
    let (mut stream, mut answer) = (TcpStream::connect(address).await.ok()?, String::new());
    stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: node\r\n\r\n").as_bytes()).await.ok()?;
    stream.read_to_string(&mut answer).await.ok()?;
    answer.split(' ').nth(1)?.parse().ok()
}

/// Returns the files and directories under `path` that others than their owner may access.
fn exposed(path: &Path) -> Vec<PathBuf> {
    let is_exposed = path.metadata().is_ok_and(|found| found.permissions().mode() & 0o077 != 0);
    let below = path.read_dir().into_iter().flatten().flatten().flat_map(|entry| exposed(&entry.path()));
    below.chain(is_exposed.then(|| path.to_owned())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_joins_over_tls_and_answers_probes_without_credentials() {
    let metrics = SocketAddr::from((Ipv4Addr::LOCALHOST, three_ports()));
    let mut cluster = Cluster::planned(2).with_tls();
    let first = cluster.endpoints()[..1].to_vec();
    cluster.restart_with_flags(0, &[format!("--metrics-listen={metrics}")]);
    assert_eq!(until("the node is live", || probe(metrics, "/livez")).await, 200);
    assert_eq!(probe(metrics, "/readyz").await, Some(503));
    let admin = init_through(cluster.admin(), first.clone(), Some(2)).await;
    until("the node is ready", || async { probe(metrics, "/readyz").await.filter(|code| *code == 200) }).await;

    cluster.join(1, &first);
    member(&admin, &cluster, 1).await;
    let certificate = &quorate_tls::inspect(cluster.pki().issue("n1", "node").0).expect("the file is valid")[0];
    let expiry = format!("\nquorate_tls_certificate_expiry_timestamp_seconds {}", certificate.not_after);
    until(&expiry, || async { scrape(metrics).await.filter(|text| text.contains(&expiry)) }).await;
    assert_eq!(exposed(&cluster.data_directory(1)), Vec::<PathBuf>::new());
}

#[tokio::test]
async fn sighup_does_not_stop_a_node_without_certificates() {
    let mut cluster = Cluster::start(1);
    let has_logged = async |text: &str| until(text, || async { cluster.log(0).contains(text).then_some(()) }).await;
    has_logged("in no cluster").await;
    cluster.signal(0, Signal::HUP);
    has_logged("no TLS files to reload").await;
    assert!(cluster.stopped(0).await, "{}", cluster.log(0));
}

#[tokio::test]
async fn dev_with_tls_prints_exports_that_work() {
    let directory = tempfile::tempdir().expect("a temporary directory can be made");
    let dev = Dev::start_with_tls(directory.path(), three_ports());
    let banner = until("the banner", || async { Some(dev.printed()).filter(|text| text.contains("Ctrl-C")) }).await;
    let exports = banner.lines().filter_map(|line| line.trim().strip_prefix("export ")?.split_once('='));
    let check = ["--endpoints", &dev.endpoints(), "--timeout", "30s", "check", "per-user", "alice"].map(str::to_owned);
    let allowed = end(command("quorate").args(&check).envs(exports));
    assert_eq!(allowed.code, 0, "{allowed:?} after {banner}");
    let refused = end(command("quorate").args(&check));
    assert!(refused.code == 4 && refused.stderr.contains("plaintext"), "{refused:?}");
}
