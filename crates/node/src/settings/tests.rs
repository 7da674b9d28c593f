//! Tests of loading settings, and of their error messages.

use super::*;

/// Loads the settings without the record of their sources.
fn load_values(sources: &Sources) -> Result<Settings, super::problem::Problems> {
    load(sources).map(|settings| Settings { given: Vec::new(), ..settings })
}

fn sources(file: &str, env: &[(&str, &str)], flags: &[(&'static str, &str)]) -> Sources {
    Sources {
        file: Some(("node.toml".into(), file.into())),
        env: env.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect(),
        flags: flags.iter().map(|(name, value)| (*name, value.to_string())).collect(),
    }
}

fn problems(file: &str, env: &[(&str, &str)], flags: &[(&'static str, &str)]) -> String {
    load_values(&sources(file, env, flags)).expect_err("the settings must be rejected").to_string()
}

#[test]
fn precedence_is_flag_then_environment_then_file_then_default() {
    let file = "data_dir = \"f\"\nzone = \"file\"\nthreads = 2\n[raft]\nheartbeat_ms = 90\n";
    let env = [("QUORATE_ZONE", "env"), ("QUORATE_THREADS", "3"), ("HOME", "/root")];
    let settings = load_values(&sources(file, &env, &[("zone", "flag")])).unwrap();
    assert_eq!(settings.zone, "flag");
    assert_eq!(settings.threads, 3);
    assert_eq!(settings.raft.heartbeat, Duration::from_millis(90));
    assert_eq!(settings.raft.election_max, Duration::from_millis(700));
    assert_eq!(settings.data_dir, PathBuf::from("f"));
    assert_eq!(settings.advertise, "127.0.0.1:7600");
}

#[test]
fn all_problems_are_reported_at_once() {
    let file = "\
data_dir = 7
thread = 4
listen = \"nowhere\"
color = true

[log]
sync = \"never\"
segment_bytes = 12
[raft]
heartbeat_ms = -5
election_min_ms = 900.5
[rafd]
x = 1
";
    let env = [
        ("QUORATE_LOG_SEGMENT_BITES", "1"),
        ("QUORATE_INSECURE", "maybe"),
        ("QUORATE_ENDPOINTS", "a:1"),
        ("QUORATE_URL", "http://a"),
    ];
    assert_eq!(
        problems(file, &env, &[("threads", "0")]),
        "\
node.toml:1: data_dir cannot be 7; it must be a path
node.toml:2: thread is not a setting; threads was probably meant
node.toml:3: listen cannot be \"nowhere\"; it must be an IP address and a port, such as 127.0.0.1:7600
node.toml:4: color is not a setting; `quorated --help` lists all
node.toml:7: log.sync cannot be \"never\"; it must be \"always\" or \"interval\"
node.toml:8: log.segment_bytes cannot be 12; it must be a whole number from 1048576 to 1073741824
node.toml:10: raft.heartbeat_ms cannot be -5; it must be a whole number from 10 to 10000
node.toml:11: raft.election_min_ms cannot be 900.5; it must be a whole number from 30 to 60000
node.toml:12: rafd is not a setting; raft was probably meant
QUORATE_INSECURE: insecure cannot be \"maybe\"; it must be true or false
QUORATE_LOG_SEGMENT_BITES: QUORATE_LOG_SEGMENT_BITES is not a setting; QUORATE_LOG_SEGMENT_BYTES was probably meant
--threads: threads cannot be \"0\"; it must be a whole number from 1 to 256"
    );
}

#[test]
fn ordinary_spellings_mean_the_same_in_every_source() {
    let canonical = "data_dir = 'd'\njoin = 'a:1,b:2'\ninsecure = true\nconnections = 10000\n\
        memory.state_bytes = 4294967296\nlog.sync = 'interval'\nlog.segment_bytes = 512000000\n\
        raft.election_max_ms = 1500\nlogging.format = 'json'\nlogging.level = 'warn'\n";
    let expected = load_values(&sources(canonical, &[], &[])).unwrap();
    assert_eq!((expected.memory.state_bytes, expected.join.as_str()), (Some(4 << 30), "a:1,b:2"));
    let spelled = [
        ("data_dir", "d"),
        ("join", "a:1, b:2"),
        ("insecure", "Yes"),
        ("connections", "10,000"),
        ("memory.state_bytes", "4GiB"),
        ("log.sync", "Interval"),
        ("log.segment_bytes", "512 MB"),
        ("raft.election_max_ms", "1.5 seconds"),
        ("logging.format", "JSON"),
        ("logging.level", "WARNING"),
    ];
    assert_eq!(load_values(&sources("", &[], &spelled)).unwrap(), expected);
    let variable = |name: &str| SETTINGS.iter().find(|setting| setting.name == name).unwrap().env();
    let env = spelled.map(|(name, text)| (variable(name), text.to_owned())).to_vec();
    assert_eq!(load_values(&Sources { env, ..Sources::default() }).unwrap(), expected);
    let quoted: String = spelled.map(|(name, text)| format!("{name} = '{text}'\n")).concat();
    assert_eq!(load_values(&sources(&quoted, &[], &[])).unwrap(), expected);
    let typed = canonical.replace("'a:1,b:2'", "['a:1', 'b:2']").replace("10000", "1e4").replace("1500", "1_500.0");
    assert_eq!(load_values(&sources(&typed, &[], &[])).unwrap(), expected);
    assert_eq!(load_values(&sources("data_dir = 'd'\njoin = []", &[], &[])).unwrap(), Settings::in_dir("d"));
}

#[test]
fn given_settings_are_listed_in_canonical_form() {
    let file = "data_dir = 'a\\\"b'\ninsecure = true\nraft.election_max_ms = 00:00:02";
    let flags = [("insecure", "n"), ("join", "http://[::1]:1,2 b:3,4")];
    let given = load(&sources(file, &[("QUORATE_MEMORY_STATE_BYTES", "4gb")], &flags)).unwrap().given;
    let lines: Vec<String> = given.iter().map(|g| format!("{} {} {}", g.source, g.name, g.value)).collect();
    assert_eq!(
        lines,
        [
            r#"node.toml:1 data_dir "a\\\"b""#,
            r#"--join join "[::1]:1,[::1]:2,b:3,b:4""#,
            "--insecure insecure false",
            "QUORATE_MEMORY_STATE_BYTES memory.state_bytes 4000000000",
            "node.toml:3 raft.election_max_ms 2000",
        ]
    );
    assert!(load_values(&sources("data_dir = 'd'", &[], &[("insecure", "Y")])).unwrap().insecure);
    for join in ["7600", "7600,a:1", "a:1,0", "a:1,70000"] {
        assert!(problems("data_dir = 'd'", &[], &[("join", join)]).contains("it must be hosts and ports"), "{join}");
    }
}

#[test]
fn suggestions_keep_the_meaning() {
    let message = problems("data_dir = 'd'\ninsecure = True", &[], &[]);
    assert!(message.ends_with("; write insecure = true"), "{message}");
    assert_eq!(
        problems("data_dir = 'd'\nsecure = true", &[("QUORATE_SECURE", "true")], &[]),
        "node.toml:2: secure is not a setting; `quorated --help` lists all
QUORATE_SECURE: QUORATE_SECURE is not a setting; `quorated --help` lists all"
    );
}

#[test]
fn ambiguous_and_inexact_values_are_quoted_and_explained() {
    let file = "\
data_dir = 'd'
threads = '1,5'
connections = 4.000
join = ['a:1',
    7600]
memory.state_bytes = '4G'
log.segment_bytes = '1MB'
log.sync_interval_ms = '1.5ms'
raft.heartbeat_ms = '1 min'
raft.election_max_ms = '1M'
";
    assert_eq!(
        problems(file, &[], &[]),
        "\
node.toml:2: threads cannot be \"1,5\"; its separator could mark a fraction or thousands; write a fraction as 1.5 and thousands as 1500 or 1,500
node.toml:3: connections cannot be 4.000; its point could mark a fraction or thousands; write 4 or 4000
node.toml:4: join cannot be ['a:1', 7600]; it must be hosts and ports, such as node-1.example.com:7600,node-2.example.com:7600
node.toml:6: memory.state_bytes cannot be \"4G\"; G could mean a power of 1000 or of 1024; write GB for the first or GiB for the second
node.toml:7: log.segment_bytes cannot be \"1MB\"; that is 1000000 bytes; it must be a whole number from 1048576 to 1073741824
node.toml:8: log.sync_interval_ms cannot be \"1.5ms\"; it is not a whole number of milliseconds; round it
node.toml:9: raft.heartbeat_ms cannot be \"1 min\"; that is 60000 ms; it must be a whole number from 10 to 10000
node.toml:10: raft.election_max_ms cannot be \"1M\"; M could mean minutes or months; write m for minutes, or days such as 30d for a month"
    );
}

#[test]
fn one_mistake_gives_one_error() {
    assert_eq!(
        problems("Data-Dir = 'd'", &[], &[]),
        "node.toml:1: Data-Dir is not a setting; data_dir was probably meant"
    );
    assert_eq!(
        problems("data_dir = 'd'\nadvertise = 'a:1'", &[("QUORATE_INSECUR", "true")], &[]),
        "QUORATE_INSECUR: QUORATE_INSECUR is not a setting; QUORATE_INSECURE was probably meant"
    );
    let fenced = problems("```toml\ndata_dir = 'd'\n```\n", &[], &[]);
    assert!(fenced.lines().all(|line| line.ends_with("remove this Markdown code fence")), "{fenced}");
    let unquoted = problems("data_dir = 'd'\n[memory]\nstate_bytes = 4GiB\n", &[], &[]);
    assert!(unquoted.ends_with("; write state_bytes = \"4GiB\"") && unquoted.lines().count() == 1, "{unquoted}");
}

#[test]
fn metrics_need_a_port_of_their_own() {
    let flags = |metrics| [("metrics.listen", metrics), ("insecure", "true")];
    for metrics in ["127.0.0.1:7600", "0.0.0.0:7600"] {
        assert_eq!(
            problems("data_dir = 'd'", &[], &flags(metrics)),
            format!("--metrics-listen: metrics.listen is {metrics}, but listen uses that port; choose another port")
        );
    }
    for metrics in ["127.0.0.2:7600", "127.0.0.1:7601"] {
        let settings = load_values(&sources("data_dir = 'd'", &[], &flags(metrics))).unwrap();
        assert_eq!(settings.metrics.listen, metrics.parse().ok());
    }
}

#[test]
fn setting_in_the_wrong_section_is_reported_as_misplaced_not_missing() {
    let file = "\
listen = \"0.0.0.0:7600\"
segment_bytes = 67108864
checks = 3
[raft]
data_dir = \"d\"
advertise = \"node-1:7600\"
insecure = true
join = \"nowhere\"
[log]
queue = 5000
listen = \"127.0.0.1:7680\"
[rafd]
heartbeat_ms = 100
zone = \"a\"
[server]
threads = 2
";
    assert_eq!(
        problems(file, &[], &[]),
        "\
node.toml:2: `segment_bytes` is above the first section, but belongs in [log]
node.toml:3: checks is a section: write [checks] and put its settings below that line
node.toml:5: `data_dir` is in [raft], but belongs above the first section
node.toml:6: `advertise` is in [raft], but belongs above the first section
node.toml:7: `insecure` is in [raft], but belongs above the first section
node.toml:8: `join` is in [raft], but belongs above the first section
node.toml:8: join cannot be \"nowhere\"; it must be hosts and ports, such as node-1.example.com:7600,node-2.example.com:7600
node.toml:10: `queue` is in [log], but belongs in [checks]
node.toml:11: `listen` is in [log], but belongs above the first section or in [metrics]
node.toml:12: rafd is not a setting; raft was probably meant
node.toml:14: `zone` is in [rafd], but belongs above the first section
node.toml:15: server is not a setting; `quorated --help` lists all
node.toml:16: `threads` is in [server], but belongs above the first section"
    );
}

#[test]
fn toml_syntax_error_reports_its_line() {
    let message = problems("data_dir = \"d\"\nzone = \n", &[], &[]);
    assert!(message.starts_with("node.toml:2: not TOML: "), "{message}");
    let message = problems("data_dir = \"d\"\nzone = \"a\"\nzone = \"b\"\n", &[], &[]);
    assert!(message.starts_with("node.toml:3: not TOML: duplicate key"), "{message}");
}

#[test]
fn non_loopback_address_requires_insecure() {
    let message = problems("data_dir = \"d\"\nlisten = \"0.0.0.0:7600\"\n", &[], &[]);
    assert_eq!(
        message,
        "node.toml:2: listen is 0.0.0.0:7600, which is not loopback: traffic would be unencrypted and \
        unauthenticated; set tls.ca, tls.cert and tls.key, or pass --insecure (insecure = true)"
    );
    let message = problems("data_dir = \"d\"\n", &[("QUORATE_ADVERTISE", "node-1:7600")], &[]);
    assert!(message.starts_with("QUORATE_ADVERTISE: advertise is node-1:7600, which is not loopback"), "{message}");
    let message = problems("data_dir = \"d\"\nlisten = \"0.0.0.0:7600\"\n", &[], &[("insecure", "true")]);
    assert!(message.ends_with("set advertise to the host:port by which others reach this node"), "{message}");
    let file = "data_dir = \"d\"\nlisten = \"0.0.0.0:7600\"\nadvertise = \"node-1:7600\"\ninsecure = true\n";
    assert_eq!(load_values(&sources(file, &[], &[])).unwrap().advertise, "node-1:7600");
    let message = problems("data_dir = \"d\"\n[metrics]\nlisten = \"0.0.0.0:7680\"\n", &[], &[]);
    assert!(message.starts_with("node.toml:3: metrics.listen is 0.0.0.0:7680, which is not loopback"), "{message}");
    for loopback in ["127.0.0.2:1", "[::1]:7600"] {
        load_values(&sources("data_dir = \"d\"", &[("QUORATE_LISTEN", loopback)], &[])).unwrap();
    }
}

#[test]
fn http_is_off_by_default_and_follows_the_rules_of_listeners() {
    let http = |line: &str| {
        let loaded = load(&sources(&format!("data_dir = 'd'\n{line}"), &[], &[]));
        loaded.map(|settings| settings.http).map_err(|problems| problems.to_string())
    };
    for (line, address) in [
        ("", ""),
        ("http = 'OFF'", ""),
        ("http = false", ""),
        ("http = 8080", "127.0.0.1:8080"),
        ("http = 'localhost:8080'", "127.0.0.1:8080"),
        ("http = '0.0.0.0:8080'\ninsecure = true", "0.0.0.0:8080"),
    ] {
        assert_eq!(http(line), Ok(address.parse().ok()), "{line}");
    }
    for (line, problem) in [
        ("http = '0.0.0.0:8080'", "http is 0.0.0.0:8080, which is not loopback"),
        ("http = 7600", "http is 127.0.0.1:7600, but listen uses that port"),
        ("http = 9\nmetrics.listen = '127.0.0.1:9'", "but metrics.listen uses that port"),
        ("http = true", "it must be a port, an IP address and a port such as 127.0.0.1:8080, or off"),
    ] {
        assert!(http(line).unwrap_err().contains(problem), "{line}: {:?}", http(line));
    }
}

#[test]
fn certificates_require_authentication_and_need_no_insecure() {
    let file = "data_dir = 'd'\nlisten = '0.0.0.0:1'\nadvertise = 'a:1'\nmetrics.listen = '0.0.0.0:2'\ntls.ca = 'ca'";
    let security = |flags| load(&sources(file, &[("QUORATE_NODE_TLS_CERT", "my cert ")], flags)).unwrap().security;
    assert_eq!(security(&[("tls.key", "key")]), SecuritySettings::new("ca", "my cert ", "key", Auth::Required));
    assert_eq!(security(&[("tls.key", "key"), ("auth", "Optional")]).auth, Auth::Optional);
}

#[test]
fn client_variables_are_ignored() {
    let names = ["TLS_CA", "TLS_CERT", "TLS_KEY", "TOKEN", "TOKEN_FILE", "CONTEXT"];
    let env = names.map(|name| (format!("QUORATE_{name}"), "x".to_owned())).to_vec();
    let settings = load_values(&Sources { env, ..sources("data_dir = 'd'", &[], &[]) }).unwrap();
    assert_eq!(settings, Settings::in_dir("d"));
}

#[test]
fn incomplete_security_settings_are_rejected() {
    assert_eq!(
        problems("data_dir = 'd'", &[("QUORATE_TLS_KEY", "key")], &[("tls.ca", "ca"), ("tls.cert", "cert")]),
        "--tls-ca: tls.key is not set, and TLS needs all of tls.ca, tls.cert and tls.key; specify it with --tls-key, \
        QUORATE_NODE_TLS_KEY or the settings file"
    );
    assert_eq!(
        problems("data_dir = 'd'\nauth = 'required'", &[], &[]),
        "node.toml:2: auth is required, but the node has no certificates; set tls.ca, tls.cert and tls.key"
    );
}

#[test]
fn inconsistent_raft_timings_are_rejected() {
    assert_eq!(
        problems("data_dir = \"d\"\n[raft]\nheartbeat_ms = 250\nelection_max_ms = 300\n", &[], &[]),
        "node.toml:3: raft.heartbeat_ms (250) must be at most a third of raft.election_min_ms (300)
node.toml:4: raft.election_max_ms (300) must be more than raft.election_min_ms (300)"
    );
}

#[test]
fn data_dir_is_required() {
    let message = load_values(&Sources::default()).unwrap_err().to_string();
    assert!(message.starts_with("settings: data_dir is not set"), "{message}");
}

#[test]
fn kubernetes_service_variables_are_ignored() {
    let env = [
        ("QUORATE_SERVICE_HOST", "10.0.0.1"),
        ("QUORATE_PORT", "tcp://10.0.0.1:7600"),
        ("QUORATE_PORT_7600_TCP_ADDR", "x"),
    ];
    load_values(&sources("data_dir = \"d\"", &env, &[])).unwrap();
}

#[test]
fn unreachable_addresses_are_not_advertisable() {
    for good in ["a:1", "node-1.example.com:7600", "10.0.0.1:7600", "[::1]:7600", "localhost:7600"] {
        assert!(is_advertisable(good), "{good}");
    }
    for bad in
        ["", "a", ":7600", "a:0", "a:70000", "0.0.0.0:7600", "[::]:7600", "1.2.3:5", "a b:1", "http://a:1", "-a:1"]
    {
        assert!(!is_advertisable(bad), "{bad}");
    }
}

#[test]
fn logging_level_must_be_a_valid_filter() {
    for (level, good) in [
        ("info", true),
        ("DEBUG", true),
        ("info,quorate_node::raft=debug", true),
        ("inof", false),
        ("", false),
        ("a=b", false),
    ] {
        assert_eq!(
            load_values(&sources("data_dir = \"d\"", &[], &[("logging.level", level)])).is_ok(),
            good,
            "{level}"
        );
    }
}

#[test]
fn errors_are_deduplicated_and_bounded() {
    let errors_of = |text: &str| problems(text, &[], &[]);
    let deep = errors_of(&"[".repeat(200_000));
    assert!(deep.lines().count() <= 3, "{deep}");
    let many: String = (0..200).map(|i| format!("nonsense_{i} = 1\n")).collect();
    let many = errors_of(&many);
    assert_eq!(many.lines().count(), quorate_core::caps::REPORTED_ERRORS + 1);
    assert_eq!(many.lines().last().unwrap(), "node.toml:51: and 151 more errors");
    let long = errors_of(&format!("{} = 1\n", "x".repeat(100_000)));
    assert!(long.len() < 500, "{} bytes", long.len());
}

#[test]
fn port_must_be_a_plain_number_in_range() {
    for bad in ["a:+1", "a:-1", "a: 1", "a:", "a:0", "a:65536"] {
        assert!(!is_advertisable(bad), "{bad}");
    }
    assert!(is_advertisable("a:7600"));
    for host in ["a", "10.0.0.1", "[::1]"] {
        assert!(!is_advertisable(&format!("{host}:{:0>999}", 7600)), "{host}");
    }
}

#[test]
fn queue_must_hold_a_full_frame() {
    let queue =
        |commands: usize| load_values(&sources("data_dir = \"d\"", &[], &[("checks.queue", &commands.to_string())]));
    assert_eq!(queue(quorate_core::caps::COMMANDS_PER_FRAME).unwrap().checks.queue, 1_024);
    assert!(queue(quorate_core::caps::COMMANDS_PER_FRAME - 1).is_err());
}

#[test]
fn forming_settings_are_read_and_checked_against_each_other() {
    let file = "data_dir = 'd'\ninitial_members = ['a:1', 'b:1', 'c:1']\ninitial_shards = 6\ninitial_replicas = 3";
    let forming = load(&sources(file, &[("QUORATE_REJOIN", "true")], &[])).unwrap().forming;
    assert_eq!(forming.initial_members, ["a:1", "b:1", "c:1"]);
    assert_eq!((forming.initial_shards, forming.initial_replicas, forming.rejoin), (6, 3, true));
    assert_eq!(
        load_values(&sources("data_dir = 'd'", &[("QUORATE_INITIAL_MEMBERS", "")], &[])),
        Ok(Settings::in_dir("d"))
    );
    let many = (1..=65).map(|port| format!("a:{port}")).collect::<Vec<_>>().join(",");
    let cases: [(&[(&'static str, &str)], &str); 8] = [
        (&[("initial_members", "a:1,A:1")], "twice; name each node once"),
        (&[("initial_members", &many)], "lists 65 nodes, but a cluster has at most 64"),
        (&[("initial_members", "LocalHost:1"), ("advertise", "localhost:1")], "spell both the same"),
        (&[("initial_members", "a:1,b:1"), ("initial_replicas", "2")], "it must be 1, 3 or 5"),
        (&[("initial_members", "a:1,b:1"), ("initial_replicas", "3")], "lists only 2"),
        (&[("initial_members", "a:0"), ("rejoin", "true")], "initial_members cannot be"),
        (&[("initial_shards", "3")], "--initial-shards: initial_shards has no effect without initial_members"),
        (&[("rejoin", "true")], "set initial_members or join"),
    ];
    for (flags, expected) in cases {
        let message = problems("data_dir = 'd'", &[], flags);
        assert!(message.contains(expected) && message.lines().count() == 1, "{message}");
    }
}
