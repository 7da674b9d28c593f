//! Tokens, and the cache of their clients.

use std::time::Duration;

use quorate_tls::issue::{Authority, CA_VALIDITY};
use quorate_tls::{Role, Tls};
use tokio::time::sleep;

use super::super::{SetupError, caps};
use super::*;

#[tokio::test(start_paused = true)]
async fn only_a_valid_token_gets_a_client_and_it_gets_one() {
    let (fake, api) = start();
    for number in 0..10 {
        let refused = check_as(&api, &format!("bad{number}"), "open").await;
        assert_eq!(refused.outcome(), (401, "unauthenticated"));
        assert!(refused.headers.contains_key("www-authenticate"));
    }
    assert_eq!(fake.clients.load(SeqCst), 0);
    let answers = futures::future::join_all((0..10).map(|_| check_as(&api, "good", "open"))).await;
    assert!(answers.iter().all(|answer| answer.status == 200));
    assert_eq!((fake.clients.load(SeqCst), fake.nodes.granted("open", "alice")), (1, 10));
}

#[tokio::test(start_paused = true)]
async fn revocation_ends_a_client_that_the_nodes_still_serve() {
    let (fake, api) = start();
    assert_eq!(check_as(&api, "good", "open").await.status, 200);
    fake.revoked.lock().unwrap().insert("good".to_owned());
    sleep(2 * caps::VERIFY_INTERVAL).await;
    assert_eq!(check_as(&api, "good", "open").await.outcome(), (401, "unauthenticated"));
}

#[tokio::test(start_paused = true)]
async fn outage_fails_open_only_for_known_callers_within_their_rights() {
    let (fake, api) = start();
    for token in ["good", "good-api"] {
        assert_eq!(check_as(&api, token, "api").await.status, 200);
    }
    fake.go_down();
    sleep(Duration::from_secs(30)).await;
    assert_eq!(check_as(&api, "good", "open").await.status, 200);
    assert_eq!(check_as(&api, "good-api", "open").await.outcome(), (503, "unavailable"));
    assert_eq!(check_as(&api, "good-but-new", "open").await.outcome(), (503, "unavailable"));
}

#[tokio::test(start_paused = true)]
async fn full_cache_sends_unary_calls_until_a_client_is_idle() {
    let (fake, api) = start();
    for number in 0..caps::CLIENTS {
        assert_eq!(check_as(&api, &format!("good{number}"), "missing").await.status, 404);
    }
    assert_eq!(check_as(&api, "good-late", "open").await.body["detail"], UNARY);
    for (authorization, status) in [("Bearer bad", 401), ("Bearer good-late", 200)] {
        let body = json!({ "policy": "api", "key": "alice" });
        assert_eq!(post(&api, "/v1/reset", &[("authorization", authorization)], body).await.status, status);
    }
    tokio::time::advance(caps::VERIFY_INTERVAL).await;
    sleep(2 * caps::VERIFY_INTERVAL).await;
    tokio::time::advance(caps::CLIENT_IDLE_TIMEOUT).await;
    sleep(caps::VERIFY_INTERVAL).await;
    assert_eq!(check_as(&api, "good-late", "open").await.status, 200);
    assert_eq!(fake.clients.load(SeqCst), caps::CLIENTS + 2, "the late caller had one more for its reset");

    api.close().await;
    let verifications = fake.verifications.load(SeqCst);
    sleep(3 * caps::VERIFY_INTERVAL).await;
    assert_eq!(fake.verifications.load(SeqCst), verifications, "no task outlives its caller");
}

#[tokio::test]
async fn token_is_not_sent_in_plaintext_and_no_certificate_is_lent() {
    let node = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    node.set_nonblocking(true).unwrap();
    let mut options = Options::new(vec![node.local_addr().unwrap().to_string()]);
    let refused = check_as(&Api::new(options.clone()).unwrap(), "good", "api").await;
    assert!(refused.status == 401 && refused.body["detail"].as_str().unwrap().contains("without TLS"), "{refused:?}");
    assert!(node.accept().is_err(), "the node was not contacted");

    let authority = Authority::new(CA_VALIDITY).unwrap();
    let own = authority.client("gateway", Role::Admin).unwrap();
    let trust = Tls::from_ca_pem(authority.pair().certificate.as_str()).unwrap();
    options.trust = Some(trust.with_identity_pem(own.certificate.as_str(), own.key.as_str()).unwrap());
    assert!(matches!(Api::new(options), Err(SetupError::ClientCertificate)));
}
