//! New files take effect, and bad ones do not.

use std::fs;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use super::{HOST, Pki, assert_fails, handshake};
use quorate_tls::{Role, Tls};

fn name(tls: &Tls) -> String {
    tls.certificate().unwrap().identity.unwrap().name
}

#[cfg(unix)]
#[tokio::test]
async fn swapped_link_is_noticed() {
    use std::os::unix::fs::symlink;
    let pki = Pki::new();
    for version in ["v1", "v2"] {
        pki.authority.node(version, &[HOST]).unwrap().write(&pki.path(version), "tls").unwrap();
    }
    symlink("v1", pki.path("..data")).unwrap();
    for file in ["tls.crt", "tls.key"] {
        symlink(format!("..data/{file}"), pki.path(file)).unwrap();
    }
    let tls = Tls::for_node(pki.path("ca.crt"), pki.path("tls.crt"), pki.path("tls.key")).unwrap();
    assert_eq!((tls.reload(), name(&tls).as_str()), (Ok(false), "v1"));
    symlink("v2", pki.path("..data_tmp")).unwrap();
    fs::rename(pki.path("..data_tmp"), pki.path("..data")).unwrap();
    tls.clone().refresh().await;
    assert_eq!((tls.generation(), handshake(&tls, &tls, HOST).await.1.unwrap().unwrap().name.as_str()), (1, "v2"));
}

#[test]
fn bad_certificate_keeps_the_old_one_until_a_good_one_arrives() {
    let (pki, other) = (Pki::new(), Pki::new());
    let tls = pki.node();
    for (pair, problem) in [
        (other.authority.node("b", &[HOST]).unwrap(), "unknown CA"),
        (pki.authority.node("b", &["b.test"]).unwrap(), "wrong host name"),
        (pki.authority.client("b", Role::Admin).unwrap(), "not node"),
        (pki.valid_between(Role::Node, -200, -100), "expired at"),
        (pki.valid_between(Role::Node, 1_000, 2_000), "is not valid before"),
    ] {
        pair.replace(pki.dir(), "node").unwrap();
        assert_fails(tls.reload(), problem);
    }
    let good = pki.authority.node("b", &[HOST]).unwrap();
    fs::write(pki.path("node.crt"), &good.certificate).unwrap();
    assert_fails(tls.reload(), "does not match");
    fs::remove_file(pki.path("node.key")).unwrap();
    assert_fails(tls.reload(), "cannot read the key file");
    assert_eq!((name(&tls).as_str(), tls.generation(), tls.reload_error().is_some()), ("a", 0, true));
    fs::write(pki.path("node.key"), &good.key).unwrap();
    assert_eq!((tls.reload(), name(&tls).as_str(), tls.reload_error()), (Ok(true), "b", None));
}

#[test]
fn ca_rotates_through_a_bundle_and_despite_a_bad_certificate() {
    let (old, new) = (Pki::new(), Pki::new());
    let tls = old.node();
    let chains = [&old, &new].map(|pki| [CertificateDer::from_pem_file(pki.path("node.crt")).unwrap()]);
    let trusted = || chains.each_ref().map(|chain| tls.trusts_client(chain) && tls.trusts_server(chain));
    let trust = |pkis: &[&Pki]| {
        let bundle: String = pkis.iter().map(|pki| pki.authority.pair().certificate.as_str()).collect();
        fs::write(old.path("ca.crt"), bundle).unwrap();
    };
    trust(&[&new]);
    assert_fails(tls.reload(), "unknown CA");
    assert_eq!(trusted(), [true, false]);
    trust(&[&old, &new]);
    fs::write(old.path("node.key"), "").unwrap();
    assert_fails(tls.reload(), "is empty");
    assert_eq!(trusted(), [true, true]);
    new.authority.node("b", &[HOST]).unwrap().replace(old.dir(), "node").unwrap();
    trust(&[&new]);
    assert_eq!((tls.reload(), trusted()), (Ok(true), [false, true]));
}
