//! Forward auth from the rules file to the response, over a fake cluster.

use http_body_util::BodyExt as _;
use quorate_client::layer::Dialect;
use quorate_client::testing::FakeCluster;
use tower::ServiceExt as _;

use super::*;

const POLICIES: &str = r#"
policy = [
    { name = "login", algorithm = "sliding_log", limit = 2, window = "1m" },
    { name = "site", algorithm = "sliding_log", limit = 1000, window = "1m" },
    { name = "paid", algorithm = "sliding_log", limit = 1000, window = "1m" },
    { name = "trial", algorithm = "sliding_log", limit = 1, window = "1m", mode = "shadow" },
    { name = "slow", algorithm = "leaky_bucket", queue = 5, rate = "3/m" },
    { name = "paced", algorithm = "leaky_bucket", queue = 5, rate = "1/s" },
]"#;

const SITE: &str = r#"
rule = [
    { path = ["/health", "/static/*"], last = true },
    { host = "*.example.org", path = "/login", method = "post", policy = "login", last = true },
    { policy = "site" },
]"#;

const CLIENT: &str = "203.0.113.7";

struct Gateway {
    cluster: FakeCluster,
    routes: Router,
}

impl Gateway {
    async fn new(rules: &str) -> Gateway {
        let (cluster, file) = (FakeCluster::from_toml(POLICIES).unwrap(), tempfile::NamedTempFile::new().unwrap());
        std::fs::write(&file, rules).unwrap();
        let client = cluster.connect_with(Client::builder().deadline(Duration::from_secs(5))).await.unwrap();
        let auth = ForwardAuth::new(Some(file.path()), client, Responder::new([Dialect::XRateLimit])).await.unwrap();
        Gateway { cluster, routes: auth.routes() }
    }

    async fn send(&self, route: &str, peer: &str, headers: &[(&str, &str)]) -> Response<Body> {
        let request = Request::get(route).extension(Peer((peer.parse::<std::net::IpAddr>().unwrap(), 1).into()));
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        self.routes.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap()
    }

    async fn status(&self, headers: &[(&str, &str)]) -> u16 {
        self.send("/auth", "127.0.0.1", headers).await.status().as_u16()
    }

    async fn ask(&self, route: &str, method: &str, host: &str, uri: &str) -> Response<Body> {
        let described = [("x-forwarded-method", method), ("x-forwarded-host", host), ("x-forwarded-uri", uri)];
        self.send(route, "127.0.0.1", &[&described[..], &[("x-forwarded-for", CLIENT)]].concat()).await
    }
}

#[tokio::test]
async fn denial_is_429_with_retry_after_and_403_for_nginx() {
    let gateway = Gateway::new(SITE).await;
    for remaining in ["1", "0"] {
        let granted = gateway.ask("/auth", "POST", "www.example.org", "/login").await;
        assert_eq!(granted.status(), 200);
        assert_eq!(granted.headers()["x-ratelimit-remaining"], remaining);
    }
    let denied = gateway.ask("/auth?policy=site", "POST", "www.example.org", "/login").await;
    assert_eq!((denied.status().as_u16(), denied.headers()["retry-after"].as_bytes()), (429, &b"60"[..]));
    let body = denied.into_body().collect().await.unwrap().to_bytes();
    assert_eq!(serde_json::from_slice::<serde_json::Value>(&body).unwrap()["policies"][0], "login");

    let denied = gateway.ask("/auth/nginx", "POST", "www.example.org", "/login").await;
    assert_eq!((denied.status().as_u16(), denied.headers()[STATUS].as_bytes()), (403, &b"429"[..]));
    assert!(denied.headers().contains_key("retry-after"));
    assert!(denied.into_body().collect().await.unwrap().to_bytes().is_empty());
    assert_eq!(gateway.cluster.asked("site", CLIENT), 0, "the rule is the last");
}

#[tokio::test]
async fn no_spelling_evades_a_rule() {
    let gateway = Gateway::new(SITE).await;
    for _ in 0..2 {
        assert_eq!(gateway.ask("/auth", "POST", "www.example.org", "/login").await.status(), 200);
    }
    let uris = [
        "//login",
        "/login/",
        "/LOGIN",
        "/%6cogin",
        "/login?x=/health",
        "/login;x",
        "/static/../login",
        "http://other/login",
    ];
    for uri in uris {
        assert_eq!(gateway.ask("/auth", "POST", "www.example.org", uri).await.status(), 429, "{uri}");
    }
    for host in ["WWW.Example.ORG", "www.example.org:443", "www.example.org."] {
        assert_eq!(gateway.ask("/auth", "post", host, "/login").await.status(), 429, "{host}");
    }
    assert_eq!(gateway.ask("/auth", "GET", "www.example.org", "/login").await.status(), 200);
    assert_eq!(gateway.ask("/auth", "POST", "www.example.com", "/login").await.status(), 200);
}

#[tokio::test]
async fn exemption_needs_every_reading_of_the_path() {
    let gateway = Gateway::new(SITE).await;
    for (uri, charged) in [
        ("/health", 0),
        ("/static", 0),
        ("/static/a%20b.css?v=1", 0),
        ("/HEALTH", 1),
        ("/orders/../health", 1),
        ("/static/../orders", 1),
    ] {
        let before = gateway.cluster.granted("site", CLIENT);
        assert_eq!(gateway.ask("/auth", "GET", "example.org", uri).await.status(), 200);
        assert_eq!(gateway.cluster.granted("site", CLIENT) - before, charged, "{uri}");
    }
}

#[tokio::test]
async fn rule_covers_its_path_with_any_format_suffix() {
    let rules = r#"rule = [
        { path = ["/health", "/favicon.ico", "/*.css", "/login.js"], last = true },
        { path = ["/login", "/users/*/keys", "/report.v2"], policy = "paid", last = true },
        { policy = "site" },
    ]"#;
    let gateway = Gateway::new(rules).await;
    let granted = || ["paid", "site"].map(|policy| gateway.cluster.granted(policy, CLIENT));
    for (uri, charged) in [
        ("/login", [1, 0]),
        ("/login.json", [1, 1]),
        ("/LOGIN.Xml/?a=b.c", [1, 1]),
        ("/login%2Ejson", [1, 1]),
        ("/login.json;v=1", [1, 1]),
        ("/login.en.html", [1, 1]),
        ("/login.", [1, 1]),
        ("/login/.json", [1, 1]),
        ("/x/../login.json", [1, 1]),
        ("/users/a.b/keys.json", [1, 1]),
        ("/report.v2.csv", [1, 1]),
        // An exemption by wildcard does not hide the rule, and one by name does.
        ("/login.css", [1, 0]),
        ("/login.js", [0, 0]),
        // A suffix neither reaches an exemption nor ends one.
        ("/health.json", [0, 1]),
        ("/favicon.ico", [0, 0]),
        ("/theme.min.css", [0, 0]),
        ("/login.json/more", [0, 1]),
        ("/logins.json", [0, 1]),
    ] {
        let before = granted();
        assert_eq!(gateway.ask("/auth", "POST", "example.org", uri).await.status(), 200, "{uri}");
        let after = granted();
        assert_eq!([after[0] - before[0], after[1] - before[1]], charged, "{uri}");
    }
}

#[tokio::test]
async fn suffix_or_override_gives_no_fresh_key() {
    let rules = r#"rule = [
        { path = "/login", policy = "paid", key = "path" },
        { path = "/files/*", policy = "paid", key = "path" },
        { method = "DELETE", policy = "site", key = "method" },
    ]"#;
    let gateway = Gateway::new(rules).await;
    for uri in ["/login", "/login.json", "/login.a1?_method=delete", "/files/a.png"] {
        assert_eq!(gateway.ask("/auth", "POST", "example.org", uri).await.status(), 200, "{uri}");
    }
    let charged = [("paid", "/login"), ("paid", "/files/a.png"), ("paid", "/files/a"), ("site", "DELETE")];
    assert_eq!(charged.map(|(policy, key)| gateway.cluster.granted(policy, key)), [3, 1, 0, 1]);
}

#[tokio::test]
async fn method_override_adds_limits_and_avoids_none() {
    let rules = r#"rule = [
        { method = ["GET", "OPTIONS"], last = true },
        { method = "DELETE", policy = "paid", last = true },
        { policy = "site" },
    ]"#;
    let gateway = Gateway::new(rules).await;
    let granted = || ["paid", "site"].map(|policy| gateway.cluster.granted(policy, CLIENT));
    let ask = async |method: &str, query: &str, more: &[(&str, &str)]| {
        let uri = format!("/a?{query}");
        let described = [("x-forwarded-for", CLIENT), ("x-forwarded-method", method), ("x-forwarded-uri", &uri)];
        let before = granted();
        let status = gateway.status(&[&described[..], more].concat()).await;
        let after = granted();
        (status, [after[0] - before[0], after[1] - before[1]])
    };
    for name in ["X-HTTP-Method-Override", "X-HTTP-Method", "X-Method-Override", "X_HTTP_Method_Override"] {
        for value in ["DELETE", " delete ", "DELETE, other", "POST,DELETE"] {
            assert_eq!(ask("POST", "", &[(name, value)]).await, (200, [1, 1]), "{name}: {value}");
        }
        assert_eq!(ask("POST", "", &[(name, ""), (name, "DELETE")]).await, (200, [1, 1]), "{name}");
        assert_eq!(ask("POST", "", &[(name, "GET")]).await, (200, [0, 1]), "{name} reaches no exemption");
    }
    for query in [
        "_method=DELETE",
        "a=?&_method=delete&b",
        "a=1;_method=DELETE",
        "%5Fmethod=%44ELETE",
        "_METHOD=DELETE",
        "+.method=DELETE",
        "_method[]=DELETE",
        "_method=x&_method=DELETE",
    ] {
        assert_eq!(ask("POST", query, &[]).await, (200, [1, 1]), "{query}");
    }
    for query in ["", "method=DELETE", "payment_method=DELETE", "a=_method=DELETE", "_method=getUser", "_method=GET"] {
        assert_eq!(ask("POST", query, &[]).await, (200, [0, 1]), "{query}");
    }
    assert_eq!(ask("GET", "_method=DELETE", &[]).await, (200, [1, 0]));
    assert_eq!(ask("DELETE", "_method=GET", &[]).await, (200, [1, 0]));
    assert_eq!(ask("OPTIONS", "_method=DELETE", &[]).await, (200, [0, 0]), "a preflight is not the request");
    assert_eq!(ask("POST", "_method=PUT", &[("x-http-method", "DELETE")]).await, (400, [0, 0]));
}

#[tokio::test]
async fn other_machines_get_403_unless_they_are_listed() {
    let mut gateway = Gateway::new(r#"rule = [{ policy = "site" }]"#).await;
    let statuses = async |gateway: &Gateway| {
        let mut statuses = Vec::new();
        for peer in ["127.0.0.1", "::1", "10.0.0.1", CLIENT] {
            statuses.push(gateway.send("/auth", peer, &[("x-forwarded-for", "127.0.0.1")]).await.status().as_u16());
        }
        statuses
    };
    assert_eq!(statuses(&gateway).await, [200, 200, 403, 403]);
    let client = gateway.cluster.connect().await.unwrap();
    gateway.routes = ForwardAuth::new(None, client, Responder::new([])).await.unwrap().routes();
    assert_eq!(statuses(&gateway).await, [500, 500, 403, 403]);
}

#[tokio::test]
async fn dot_segments_that_servers_resolve_differently_are_refused() {
    let gateway = Gateway::new(SITE).await;
    let uris = [
        "/static/%2e%2e/login",
        "/static/..%2Flogin",
        "/orders/..%2Fhealth",
        "/x%2Fy/../login",
        "/login//..",
        "/login/..;/..",
        "/login/%2E%2e/..",
        "/a%2Fb\\..\\login",
        "/login/x/..#",
        "/x#/../login",
    ];
    for uri in uris {
        assert_eq!(gateway.ask("/auth", "POST", "www.example.org", uri).await.status(), 400, "{uri}");
    }
}

#[tokio::test]
async fn only_trusted_proxies_are_believed() {
    let rules = r#"trusted_proxies = "10.0.0.0/8"
        rule = [{ address = "192.0.2.0/24", last = true }, { policy = "site" }]"#;
    let gateway = Gateway::new(rules).await;
    let forwarded = [("x-forwarded-for", "192.0.2.1, 203.0.113.7, 10.0.0.2")];
    assert_eq!(gateway.send("/auth", "127.0.0.1", &forwarded).await.status(), 403);
    assert_eq!(gateway.send("/auth", "::ffff:10.0.0.1", &forwarded).await.status(), 200);
    assert_eq!(gateway.send("/auth", "10.0.0.1", &[("x-forwarded-for", "192.0.2.1")]).await.status(), 200);
    assert_eq!([CLIENT, "192.0.2.1"].map(|key| gateway.cluster.granted("site", key)), [1, 0]);
}

#[tokio::test]
async fn headers_choose_rules_and_keys() {
    let rules = r#"trusted_headers = ["X-Plan"]
        rule = [
            { header = { x-plan = ["pro", "team-*"] }, policy = "paid", key = "header:x-user", cost = 3, last = true },
            { policy = "site", key = ["header:x-user", "everyone"], fallback_key = "address" },
            { policy = "paid", key = "bearer", missing_key = "anonymous" },
            { policy = "paid", key = "bearer", missing_key = "anonymous", cost = 2 },
            { policy = "login", key = "api-key:x-key", missing_key = "skip" },
            { policy = "trial", key = "header:x-absent" },
        ]"#;
    let gateway = Gateway::new(rules).await;
    assert_eq!(gateway.status(&[("x-plan", "team-5"), ("x-user", "{kim}")]).await, 200);
    assert_eq!(gateway.status(&[("x-plan", "pro"), ("x-user", &"x".repeat(5_000))]).await, 200);
    assert_eq!(gateway.status(&[("x-plan", "pro")]).await, 400, "there is no key");
    assert_eq!(gateway.status(&[("x-plan", "pro"), ("x-plan", "free"), ("x-user", "kim")]).await, 400);
    assert_eq!(gateway.status(&[("x-key", "a"), ("x-key", "b")]).await, 400, "an ambiguous key is not skipped");
    assert_eq!(gateway.status(&[("x-user", "kim")]).await, 200);
    assert_eq!(gateway.status(&[("x-forwarded-for", CLIENT)]).await, 200);
    let charged =
        [("paid", "%7Bkim%7D"), ("site", "kim|everyone"), ("site", "%or:203.0.113.7"), ("paid", "%anonymous")];
    assert_eq!(charged.map(|(policy, key)| gateway.cluster.granted(policy, key)), [3, 1, 1, 4]);
}

#[tokio::test]
async fn request_that_the_rules_cannot_judge_is_refused() {
    let gateway = Gateway::new(r#"rule = [{ path = "/a", policy = "absent" }]"#).await;
    assert_eq!(gateway.status(&[]).await, 400);
    assert_eq!(gateway.status(&[("x-forwarded-uri", "/b"), ("x-forwarded-uri", "/a")]).await, 400);
    assert_eq!(gateway.status(&[("x-forwarded-uri", &"/b".repeat(caps::PATH_BYTES))]).await, 400);
    assert_eq!(gateway.status(&[("x-forwarded-uri", "/b")]).await, 200);
    assert_eq!(gateway.status(&[("x-forwarded-uri", "/a")]).await, 500);
}

#[tokio::test(start_paused = true)]
async fn leaky_bucket_delays_the_answer_and_an_outage_is_503() {
    let (gateway, start) = (Gateway::new(r#"rule = [{ policy = "paced" }]"#).await, tokio::time::Instant::now());
    assert_eq!([gateway.status(&[]).await, gateway.status(&[]).await], [200, 200]);
    assert_eq!(start.elapsed().as_secs(), 1);
    gateway.cluster.set_unavailable(true);
    assert_eq!(gateway.status(&[]).await, 503);
}

#[tokio::test(start_paused = true)]
async fn request_that_would_wait_beyond_max_delay_is_denied() {
    let gateway = Gateway::new("max_delay = '100ms'\nrule = [{ policy = 'paced' }]").await;
    assert_eq!([gateway.status(&[]).await, gateway.status(&[]).await], [200, 429]);
}

#[tokio::test(start_paused = true)]
async fn default_delay_ends_before_a_proxy_gives_up() {
    let gateway = Gateway::new("rule = [{ policy = 'slow' }]").await;
    assert_eq!(gateway.status(&[]).await, 200);
    // Their turns are in 20 s and 40 s.
    let mut statuses = <[u16; 2]>::from(tokio::join!(gateway.status(&[]), gateway.status(&[])));
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 429]);
    assert_eq!(gateway.cluster.granted("slow", "127.0.0.1"), 2);
}

fn mistakes(text: &[u8]) -> Vec<String> {
    let Err(error) = parse(text, Path::new("rules.toml")) else { return Vec::new() };
    error.to_string().lines().map(str::to_owned).collect()
}

#[test]
fn every_mistake_is_reported_with_its_line() {
    let lines = [
        ("trusted_proxies = [\"10.0.0.0/33\"]", "trusted_proxies: \"10.0.0.0/33\" is not an address"),
        ("[[rule]]", "the rule has no policy"),
        ("polcy = \"a\"", "unknown field \"polcy\""),
        ("host = \"example.org:80\"", "host: \"example.org:80\" is not a host"),
        ("path = [\"/a\", \"b\\n\"]", "path: \"b\\n\" is not a path"),
        ("method = []", "method must have 1 to 256 entries"),
        ("header = { x-plan = \"pro\" }", "callers could choose this rule by sending x-plan"),
        ("key = \"cookie\"", "key: \"cookie\" is not a key"),
        ("cost = -1", "cost must be a whole number"),
        ("last = \"yes\"", "last must be true or false"),
    ];
    let found = mistakes(lines.map(|(line, _)| line).join("\r\n").as_bytes());
    assert_eq!(found.len(), lines.len(), "{found:#?}");
    for (at, (found, (_, expected))) in found.iter().zip(lines).enumerate() {
        assert!(found.starts_with(&format!("rules.toml:{}: {expected}", at + 1)), "{found}");
    }
}

#[test]
fn large_malformed_file_gives_one_mistake() {
    let found = mistakes("=\n".repeat(quorate_http::caps::FILE_BYTES as usize / 2).as_bytes());
    assert!(found.len() == 1 && found[0].starts_with("rules.toml:1: invalid TOML"), "{found:?}");
}

#[test]
fn file_without_usable_rules_is_refused() {
    let cases: [(&[u8], &str); 5] = [
        (b"", "rules.toml:1: the file must have 1 to 1024 rules"),
        (b"\n[rule]\npolicy = \"a\"", "rules.toml:2: the file must have 1 to 1024 rules"),
        (b"[[rule]]\npolicy = a", "rules.toml:2: invalid TOML"),
        (b"[[rule]]\n\n\xff", "rules.toml:3: byte 1 of the line is 0xff"),
        (b"[[rule]]\nlast = true\n[[rule]]\npolicy = \"a\"", "rules.toml:3: the rule can never apply"),
    ];
    for (text, expected) in cases {
        let found = mistakes(text);
        assert!(found.len() == 1 && found[0].starts_with(expected), "{found:?}");
    }
}

#[test]
fn value_that_never_matches_is_refused() {
    let of = |condition| mistakes(format!("trusted_headers = 'x'\n[[rule]]\npolicy = 'a'\n{condition}").as_bytes());
    for (condition, expected) in [
        ("method = 'PSOT'", "method: \"PSOT\" is no known method"),
        ("method = ['get', 'POST.']", "method: \"POST.\" is no known method"),
        ("method = 'ANY'", "method: \"ANY\" is no known method"),
        ("path = '/login '", "path: \"/login \" has a stray space"),
        ("path = '/:page'", "path: \"/:page\" is compared as text"),
        ("path = '/users/<id>'", "path: \"/users/<id>\" is compared as text"),
        ("path = '/a, /b'", "path: \"/a, /b\" is one path"),
        ("path = '/login$'", "path: \"/login$\" is no regular expression"),
        ("path = '/api/.*'", "path: \"/api/.*\" matches only names that start with a dot"),
        ("host = '.example.org'", "host: \".example.org\" never matches"),
        ("host = '[example]'", "host: \"[example]\" never matches"),
        ("header = { x = 'pro ' }", "header: \"pro \" never matches"),
    ] {
        let found = of(condition);
        assert!(found.len() == 1 && found[0].starts_with(&format!("rules.toml:4: {expected}")), "{found:?}");
    }
    for condition in ["method = 'propfind'", "path = ['/v1/*:cancel', '/a b', '/.well-known/*']", "host = '[::1]'"] {
        assert!(of(condition).is_empty(), "{condition}");
    }
}

#[tokio::test]
async fn percent_encoding_names_a_character_that_would_be_refused() {
    let gateway = Gateway::new("rule = [{ path = ['/%3Apage', '/cost%24', '/git/%2E*'], policy = 'site' }]").await;
    for uri in ["/:page", "/cost$", "/git/.config", "/page", "/git/config"] {
        assert_eq!(gateway.ask("/auth", "GET", "example.org", uri).await.status(), 200);
    }
    assert_eq!(gateway.cluster.granted("site", CLIENT), 3);
}

#[test]
fn rule_that_an_earlier_one_hides_is_refused() {
    let of = |first, second| {
        mistakes(format!("rule = [\n{{ {first}, last = true }},\n{{ {second}, policy = 'a' }},\n]").as_bytes())
    };
    for (first, second) in [
        ("path = '/api/*'", "path = ['/api/a', '/api/*/b'], method = 'POST'"),
        ("host = '*.example.org'", "host = 'API.example.org'"),
        ("method = 'GET'", "method = 'head'"),
        ("address = '10.0.0.0/8'", "address = '10.1.0.0/16'"),
    ] {
        let expected = "rules.toml:3: the rule can never apply: that on line 2 has `last = true` and all its requests; \
                        move this one above it, or remove it";
        assert_eq!(of(first, second), [expected], "{second}");
        assert!(of(second, first).is_empty(), "{second}");
    }
    assert_eq!(of("method = 'PSOT'", "method = 'GET'").len(), 1, "an invalid condition hides nothing");
}

#[tokio::test]
async fn plain_header_is_the_key_and_is_charged_once() {
    let rules = r#"
trusted_headers = ["x-customer"]
rule = [
    { policy = "paid", key = "plain-header:X-Customer", fallback_key = "address" },
    { policy = "paid", key = ["plain-header:x-customer"], cost = 3, missing_key = "skip" },
    { policy = "site", key = "header:x-customer", missing_key = "skip" },
]"#;
    let gateway = Gateway::new(rules).await;
    assert_eq!(gateway.status(&[("x-customer", "{acmé}|5%")]).await, 200);
    assert_eq!(gateway.cluster.granted("paid", "{acmé}|5%"), 3);
    assert_eq!(gateway.cluster.granted("site", "%7Bacmé%7D|5%25"), 1);
    assert_eq!(gateway.status(&[("x-customer", ""), ("x-forwarded-for", CLIENT)]).await, 200);
    assert_eq!(gateway.cluster.granted("paid", &format!("%or:{CLIENT}")), 1);
    assert_eq!(gateway.status(&[("x-customer", "a"), ("x-customer", "b")]).await, 400);
}

#[test]
fn plain_header_must_be_trusted_and_the_whole_key() {
    for (line, expected) in [
        ("key = 'plain-header:x-id'", "key: callers could choose any key by sending \"x-id\""),
        ("key = ['plain-header:x-id', 'path']", "key: plain-header must be the rule's whole `key`"),
        ("fallback_key = 'plain-header:x-id'", "fallback_key: plain-header must be the rule's whole `key`"),
    ] {
        let text = format!("[[rule]]\npolicy = 'paid'\n{line}");
        let error = parse(text.as_bytes(), Path::new("rules.toml")).err().expect(line).to_string();
        assert!(error.contains(&format!("rules.toml:3: {expected}")), "{error}");
    }
}

#[tokio::test]
async fn refusals_count_as_unserved_also_behind_nginx_but_strangers_are_harmless() {
    let reason = |response: Response<Body>| NotServed::of(&response).map(|mark| mark.reason);
    let proxied = [("x-forwarded-for", CLIENT)];
    let mut gateway = Gateway::new(r#"rule = [{ policy = "site" }]"#).await;
    let removed = Gateway::new(r#"rule = [{ policy = "removed" }]"#).await;
    for route in ["/auth", "/auth/nginx"] {
        assert_eq!(reason(gateway.send(route, "127.0.0.1", &proxied).await), None);
        assert_eq!(reason(gateway.send(route, CLIENT, &proxied).await), Some(Reason::UntrustedProxy));
        assert_eq!(reason(gateway.send(route, CLIENT, &[]).await), Some(Reason::Unauthenticated));
        assert_eq!(reason(removed.send(route, "127.0.0.1", &proxied).await), Some(Reason::UnknownPolicy));
    }
    let client = gateway.cluster.connect().await.unwrap();
    gateway.routes = ForwardAuth::new(None, client, Responder::new([])).await.unwrap().routes();
    assert_eq!(reason(gateway.send("/auth", CLIENT, &proxied).await), Some(Reason::NoRules));
    assert_eq!(reason(gateway.send("/auth", CLIENT, &[]).await), Some(Reason::Unauthenticated));
}
