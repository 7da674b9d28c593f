//! Tokens, and the cache of their clients.

use std::time::Duration;

use quorate_client::identity::Peer;
use quorate_client::layer::Responder;
use quorate_tls::issue::{Authority, CA_VALIDITY};
use quorate_tls::{Role, Tls};
use tokio::time::sleep;

use super::super::callers::Callers;
use super::super::{RemoteCallers, SetupError, caps};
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
async fn check_in_flight_at_a_revocation_gets_401_and_may_have_been_charged() {
    let (fake, _) = start();
    fake.revoked.lock().unwrap().insert("good-before".to_owned());
    let callers = Callers::new(fake, Responder::new([]));
    for (token, code) in [("good-before", "unauthenticated"), ("good", "forbidden")] {
        let refusal = Problem::new(Code::Forbidden, "access refused").after_earlier_attempt();
        let cause = callers.explain(Some(token), refusal).await.cause();
        assert_eq!(json!(cause), json!({ "code": code, "may_have_charged": true }));
    }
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

#[tokio::test(start_paused = true)]
async fn caller_on_another_machine_gets_only_what_it_has_authenticated_for() {
    use RemoteCallers::{All, NoneInPlaintext, NoneUnverified, WithToken};
    let (served, forbidden, unauthenticated) = ((200, ""), (403, "forbidden"), (401, "unauthenticated"));
    for (remote_callers, peer, without_token, with_token) in [
        (NoneInPlaintext, "192.0.2.7:1", forbidden, forbidden),
        (NoneInPlaintext, "[::ffff:192.0.2.7]:1", forbidden, forbidden),
        (NoneUnverified, "[2001:db8::7]:1", forbidden, forbidden),
        (WithToken, "192.0.2.7:1", unauthenticated, served),
        (All, "192.0.2.7:1", served, served),
        (NoneInPlaintext, "127.0.0.2:1", served, served),
        (NoneUnverified, "[::ffff:127.0.0.1]:1", served, served),
        (WithToken, "[::1]:1", served, served),
    ] {
        let (fake, api) = start_with(&Options { remote_callers, ..Options::new(Vec::new()) });
        let check = json!({ "policy": "open", "key": "alice" });
        for (path, body) in [("/v1/check", check.clone()), ("/v1/batch", json!({ "calls": [{ "check": check }] }))] {
            for (token, expected) in [(None, without_token), (Some("Bearer good"), with_token)] {
                let mut request = Request::post(path).extension(Peer(peer.parse().unwrap()));
                if let Some(token) = token {
                    request = request.header("authorization", token);
                }
                let answer = send(&api, request.body(Body::from(body.to_string())).unwrap()).await;
                assert_eq!(answer.outcome(), expected, "{remote_callers:?}, {peer}, {path}, {token:?}");
            }
        }
        let allowed = [without_token, with_token].iter().filter(|outcome| **outcome == served).count();
        assert_eq!(fake.nodes.granted("open", "alice"), 2 * allowed as u64);
    }
}
