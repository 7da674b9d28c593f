//! The operator's way to a secure node, with `quorate cert`, tokens and contexts, and the exit code of each refusal.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use quorate_tests::harness::operator::{init_through, yearly};
use quorate_tests::harness::tool::{ProgramOutput, end};
use quorate_tests::harness::{Cluster, command};

const CA: &str = "QUORATE_TLS_CA=certs/ca.crt";
const ADMIN: &str = "QUORATE_TLS_CA=certs/ca.crt QUORATE_TLS_CERT=certs/admin.crt QUORATE_TLS_KEY=certs/admin.key";

/// Runs `quorate` in `dir` with the words of `line`, of which those like `QUORATE_A=b` are variables.
#[track_caller]
fn quorate(dir: &Path, line: &str, code: i32) -> ProgramOutput {
    let (variables, arguments): (Vec<_>, Vec<_>) = line.split(' ').partition(|word| word.starts_with("QUORATE_"));
    let mut quorate = command("quorate");
    quorate.args(arguments).current_dir(dir).env("QUORATE_CLI_CONFIG", dir.join("contexts.toml"));
    let output = end(quorate.envs(variables.iter().filter_map(|word| word.split_once('='))));
    assert_eq!(output.code, code, "{line}: {output:?}");
    output
}

#[tokio::test]
async fn issued_certificates_and_tokens_work_and_refusals_exit_with_code_4() {
    let directory = tempfile::tempdir().expect("a temporary directory can be made");
    let (dir, file) = (directory.path(), |name: &str| directory.path().join("certs").join(name).display().to_string());
    quorate(dir, "cert init --dir certs", 0);
    quorate(dir, "cert init --dir other", 0);
    quorate(dir, "cert node a --dir certs --host 127.0.0.1", 0);
    assert!(quorate(dir, "cert server g --dir certs --host 127.0.0.1", 0).stdout.contains(" server "));
    quorate(dir, "cert client shop --role client --policy shop-*", 0);
    let flags = ["--tls-ca", &file("ca.crt"), "--tls-cert", &file("a.crt"), "--tls-key", &file("a.key")];
    let cluster = Cluster::start_with(1, &flags);
    let tls = quorate_client::Tls::from_ca_file(file("ca.crt")).expect("the CA loads");
    let tls = tls.with_identity_files(file("admin.crt"), file("admin.key")).expect("the certificate loads");
    init_through(cluster.admin().tls(tls), cluster.endpoints(), Some(1)).await;

    let address = cluster.endpoints().remove(0);
    let run = |line: &str, code| quorate(dir, &format!("QUORATE_ENDPOINTS={address} {line}"), code);
    fs::write(dir.join("policies.toml"), yearly("shop-cart", 1_000_000) + &yearly("login", 5)).expect("it is writable");
    run(&format!("{ADMIN} policy apply -f policies.toml"), 0);
    let token = run(&format!("{ADMIN} token create checkout --role client"), 0).stdout;
    fs::write(dir.join("token"), &token).expect("it is writable");
    let token = token.trim();
    let shop = format!("{CA} --tls-cert certs/shop.crt --tls-key certs/shop.key");
    run(&format!("{CA} QUORATE_TOKEN={token} check login alice"), 0);
    run(&format!("{CA} --token-file token bench --policy shop-cart --callers 2 --duration 200ms"), 0);
    run(&format!("{shop} check shop-cart alice"), 0);
    run(&format!("{ADMIN} snapshot save backup"), 0);
    assert_eq!(fs::metadata(dir.join("backup")).expect("it was saved").permissions().mode() & 0o777, 0o600);

    quorate(dir, &format!("context set prod --endpoints https://{address} --tls-ca certs/ca.crt --token {token}"), 0);
    quorate(dir, "check login alice --context prod", 0);

    for call in ["check login alice", "context set mistaken"] {
        let stderr = run(&format!("{CA} --token-file {token} {call}"), 2).stderr;
        assert!(stderr.contains("looks like a token") && !stderr.contains(token), "{call}");
    }

    let by_name = address.replace("127.0.0.1", "localhost");
    for (credentials, cause) in [
        ("--timeout 1m".to_owned(), "plaintext"),
        (CA.to_owned(), "no credentials"),
        (format!("{CA} QUORATE_TOKEN=wrong"), "invalid token"),
        (format!("{CA} --token=Bearer\u{a0}wrong"), "contains spaces"),
        ("QUORATE_TLS_CA=other/ca.crt".to_owned(), "unknown CA"),
        (format!("{CA} --tls-cert other/admin.crt --tls-key other/admin.key"), "unknown CA"),
        (format!("{CA} --tls-cert certs/g.crt --tls-key certs/g.key"), "certificate"),
        (format!("{ADMIN} --endpoints {by_name}"), "wrong host name"),
        // Port 1 is privileged and unused.
        (format!("{ADMIN} --endpoints {by_name},127.0.0.1:1"), "wrong host name"),
    ] {
        for call in ["check login alice", "cluster status"] {
            let stderr = run(&format!("{credentials} {call}"), 4).stderr;
            assert!(stderr.contains(cause), "{credentials} {call}: {stderr}");
        }
    }
    assert!(run("--context prod policy rm login --yes", 4).stderr.contains("role"));
    run(&format!("{shop} check login alice"), 4);
    run(&format!("{ADMIN} token revoke checkout"), 0);
    let stderr = run("--context prod check login alice", 4).stderr;
    assert!(!stderr.contains(token) && !cluster.log(0).contains(token));
}
