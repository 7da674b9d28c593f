//! Rules that hash the values of their entries.

use quorate_client::identity::envoy::is_secret_name;

use super::*;

/// The first half of the SHA-256 of `abc`.
const HASH: &str = "ba7816bf8f01cfea414140de5dae2223";
const DAY: &str = "rate_limit: {unit: day, requests_per_unit: 5}";

#[tokio::test]
async fn keys_and_metrics_have_only_the_hash() {
    let rules = format!(
        "  - {{key: any, hash_value: true, detailed_metric: true, {DAY}}}
  - {{key: exact, value: abc, hash_value: true, descriptors: [{{key: path, value_to_metric: true, {DAY}}}]}}
  - {{key: star, value: 'a*', hash_value: true, {DAY}}}
  - {{key: plain, hash_value: true, rate_limit: {{policy: bucket, key_from: plain, past_use: false}}}}
  - {{key: listed, {DAY}}}"
    );
    let service = Service::with(&rules, |settings| settings.hash_values = vec!["listed".into()]).await;
    let calls =
        "any=abc any=abc,@9 exact=abc,path=p star=abc plain=abc listed=abc other=o,listed=abc,@9 other=o,any=abc,@9";
    service.expect(&[(calls, "OK 4 7 4 4 1 4 8 8")]).await;
    for key in ["any=#", "exact=#|path=p", "star=#", "listed=#", "other=o|listed=#", "other=o|any=#"] {
        assert!(service.cluster.granted("envoy/day", &format!("d|{}", key.replace('#', HASH))) > 0, "{key}");
    }
    assert_eq!(service.cluster.granted("bucket", HASH), 1);

    let mut shown = service.rls.0.config.load().as_ref().unwrap().dump();
    service.rls.write_metrics(&mut shown);
    assert!(!shown.contains("abc"), "{shown}");
    for label in [format!("key1=\"any_{HASH}\""), format!("key1=\"exact_{HASH}\",key2=\"path_p\"")] {
        assert!(shown.contains(&label), "{label} is not in\n{shown}");
    }
}

#[tokio::test]
async fn recognized_secrets_are_hashed_unless_the_rule_says_otherwise() {
    let rules = format!(
        "  - {{key: X-Api-Key, detailed_metric: true, {DAY}}}
  - {{key: jwt, value: abc, {DAY}}}
  - {{key: cookie, value: 'a*', share_threshold: true, {DAY}}}
  - {{key: 'y-*', detailed_metric: true, {DAY}}}
  - {{key: tokens, {DAY}}}
  - {{key: has_api_key, {DAY}}}
  - {{key: token, hash_value: false, {DAY}}}"
    );
    let service = Service::new(&rules).await;
    let calls =
        "X-Api-Key=abc jwt=abc cookie=abc,@5 y-token=abc y-team=b password=abc,@5 tokens=b has_api_key=b token=b";
    service.expect(&[(calls, &format!("OK{}", " 4".repeat(9)))]).await;
    for key in calls.split(' ').map(|descriptor| descriptor.trim_end_matches(",@5").replace("abc", HASH)) {
        assert_eq!(service.cluster.granted("envoy/day", &format!("d|{key}")), 1, "{key}");
    }
    let mut shown = service.rls.0.config.load().as_ref().unwrap().dump();
    service.rls.write_metrics(&mut shown);
    service.rls.0.stats.write_plain(&mut shown).unwrap();
    assert!(!shown.contains("abc"), "{shown}");
}

#[test]
fn names_of_secrets_are_told_from_ordinary_ones() {
    let secrets = "PHPSESSID session sid connect.sid auth x-auth basicAuth pwd x-functions-key client_key token_value \
                   tokenValue cookie_value authorization_value auth_header x-token-v2 api_token_2 JSESSIONID";
    for name in secrets.split(' ') {
        assert!(is_secret_name(name), "{name}");
    }
    let ordinary = "generic_key header_match query_match remote_address masked_remote_address source_cluster author \
                    tokens token_type auth_method session_type has_session oauth ssid possession header_value key v2";
    for name in ordinary.split(' ') {
        assert!(!is_secret_name(name), "{name}");
    }
}
