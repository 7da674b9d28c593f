//! Issued certificates, and the files that hold them.

use std::fs;
use std::time::Duration;

use super::{HOST, Pki, assert_fails, handshake};
use quorate_tls::issue::{self, Authority, Request};
use quorate_tls::{Role, Tls, inspect};

#[cfg(unix)]
#[test]
fn only_the_owner_can_read_keys() {
    use std::os::unix::fs::PermissionsExt as _;
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("new/certs");
    issue::init(&dir).unwrap().client("admin", Role::Admin).unwrap().replace(&dir, "admin").unwrap();
    let mode = |name| fs::metadata(dir.join(name)).unwrap().permissions().mode() & 0o777;
    assert_eq!(["", "ca.key", "admin.key"].map(mode), [0o700, 0o600, 0o600]);
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 4);
}

#[test]
fn keys_are_p256() {
    let dir = tempfile::tempdir().unwrap();
    issue::init(dir.path()).unwrap().node("a", &["a"]).unwrap().write(dir.path(), "a").unwrap();
    for name in ["ca.key", "admin.key", "a.key"] {
        let key = rcgen::KeyPair::from_pem(&fs::read_to_string(dir.path().join(name)).unwrap()).unwrap();
        assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256, "{name}");
    }
}

#[test]
fn existing_file_stops_all_writing() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("admin.key"), "mine").unwrap();
    assert_fails(issue::init(dir.path()), "admin.key exists already");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    assert_eq!(fs::read_to_string(dir.path().join("admin.key")).unwrap(), "mine");
    assert_fails(Authority::load(dir.path()), "there is no CA in");
}

#[test]
fn invalid_requests_are_rejected() {
    let ca = Authority::new(issue::CA_VALIDITY).unwrap();
    for name in ["", "../a", ".a", "a b", &"a".repeat(65)] {
        assert_fails(ca.client(name, Role::Client), "is not a valid name");
    }
    assert_fails(ca.client("CA", Role::Admin), "belongs to the CA");
    assert_fails(ca.node("a", &[""; 0]), "needs 1 to 100 hosts");
    for host in ["", "a:7600", "https://a", "127.0.0.1:7600", "*.1.2.3.4", "[a]", "ä.test"] {
        assert_fails(ca.node("a", &[host]), "is not a valid host");
    }
    let mut restricted_admin = Request::new("a", Role::Admin);
    restricted_admin.policies = vec!["a".into()];
    assert_fails(ca.issue(&restricted_admin), "only the role");
    assert!(!format!("{ca:?}").contains("PRIVATE"));
}

#[test]
fn certificate_has_its_patterns_and_ends_with_its_ca() {
    let dir = tempfile::tempdir().unwrap();
    let ca = issue::init_valid_for(dir.path(), Duration::from_secs(3_600)).unwrap();
    let mut request = Request::new("shop", Role::Client);
    request.policies = vec!["shop-*".into()];
    ca.issue(&request).unwrap().write(dir.path(), "shop").unwrap();
    let [ca, shop] = ["ca.crt", "shop.crt"].map(|name| inspect(dir.path().join(name)).unwrap().remove(0));
    assert_eq!((ca.is_ca, shop.is_ca, shop.not_after, &shop.issuer), (true, false, ca.not_after, &ca.subject));
    assert_eq!(shop.identity.unwrap().policies, ["shop-*"]);
}

#[tokio::test]
async fn ca_is_found_in_a_bundle_by_its_key() {
    let (pki, other) = (Pki::new(), Pki::new());
    let anonymous = Tls::from_ca_pem(pki.authority.pair().certificate.as_str()).unwrap();
    fs::write(pki.path("ca.crt"), [&other, &pki].map(|one| one.authority.pair().certificate.as_str()).concat())
        .unwrap();
    let loaded = Authority::load(pki.dir()).unwrap();
    assert_eq!(loaded.pair().certificate, pki.authority.pair().certificate);
    loaded.node("a", &["*.nodes.test", HOST]).unwrap().replace(pki.dir(), "node").unwrap();
    handshake(&anonymous, &pki.node(), "b.nodes.test").await.0.unwrap();
    fs::copy(other.path("ca.crt"), pki.path("ca.crt")).unwrap();
    assert_fails(Authority::load(pki.dir()), "matches no CA in");
}
