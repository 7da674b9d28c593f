//! Tests of loading settings, of their error messages, and of the shipped configuration files.

use super::*;

fn sources(file: &str, env: &[(&str, &str)], flags: &[(&'static str, &str)]) -> Sources {
    Sources {
        file: Some(("node.toml".into(), file.into())),
        env: env.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect(),
        flags: flags.iter().map(|(name, value)| (*name, value.to_string())).collect(),
    }
}

fn problems(file: &str, env: &[(&str, &str)], flags: &[(&'static str, &str)]) -> String {
    load(&sources(file, env, flags)).expect_err("the settings must be rejected").to_string()
}

#[test]
fn precedence_is_flag_then_environment_then_file_then_default() {
    let file = "data_dir = \"f\"\nzone = \"file\"\nthreads = 2\n[raft]\nheartbeat_ms = 90\n";
    let env = [("QUORATE_ZONE", "env"), ("QUORATE_THREADS", "3"), ("HOME", "/root")];
    let settings = load(&sources(file, &env, &[("zone", "flag")])).unwrap();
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
    let env = [("QUORATE_LOG_SEGMENT_BITES", "1"), ("QUORATE_INSECURE", "yes"), ("QUORATE_ENDPOINTS", "a:1")];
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
node.toml:11: raft.election_min_ms cannot be a float; it must be a whole number from 30 to 60000
node.toml:12: rafd is not a setting; raft was probably meant
QUORATE_INSECURE: insecure cannot be \"yes\"; it must be true or false
QUORATE_LOG_SEGMENT_BITES: QUORATE_LOG_SEGMENT_BITES is not a setting; QUORATE_LOG_SEGMENT_BYTES was probably meant
--threads: threads cannot be \"0\"; it must be a whole number from 1 to 256"
    );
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
        unauthenticated; to allow that, pass --insecure (insecure = true)"
    );
    let message = problems("data_dir = \"d\"\n", &[("QUORATE_ADVERTISE", "node-1:7600")], &[]);
    assert!(message.starts_with("QUORATE_ADVERTISE: advertise is node-1:7600, which is not loopback"), "{message}");
    let message = problems("data_dir = \"d\"\nlisten = \"0.0.0.0:7600\"\n", &[], &[("insecure", "true")]);
    assert!(message.ends_with("set advertise to the host:port by which others reach this node"), "{message}");
    let file = "data_dir = \"d\"\nlisten = \"0.0.0.0:7600\"\nadvertise = \"node-1:7600\"\ninsecure = true\n";
    assert_eq!(load(&sources(file, &[], &[])).unwrap().advertise, "node-1:7600");
    let message = problems("data_dir = \"d\"\n[metrics]\nlisten = \"0.0.0.0:7680\"\n", &[], &[]);
    assert!(message.starts_with("node.toml:3: metrics.listen is 0.0.0.0:7680, which is not loopback"), "{message}");
    for loopback in ["127.0.0.2:1", "[::1]:7600"] {
        load(&sources("data_dir = \"d\"", &[("QUORATE_LISTEN", loopback)], &[])).unwrap();
    }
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
    let message = load(&Sources::default()).unwrap_err().to_string();
    assert!(message.starts_with("settings: data_dir is not set"), "{message}");
}

#[test]
fn kubernetes_service_variables_are_ignored() {
    let env = [
        ("QUORATE_SERVICE_HOST", "10.0.0.1"),
        ("QUORATE_PORT", "tcp://10.0.0.1:7600"),
        ("QUORATE_PORT_7600_TCP_ADDR", "x"),
    ];
    load(&sources("data_dir = \"d\"", &env, &[])).unwrap();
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
        assert_eq!(load(&sources("data_dir = \"d\"", &[], &[("logging.level", level)])).is_ok(), good, "{level}");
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

/// `deploy/node.toml` must list every setting once with its real default, and must load unmodified.
#[test]
fn example_config_lists_every_setting() {
    let example = include_str!("../../../../deploy/node.toml");
    let is_setting = |line: &str| {
        line.split_once(" = ").is_some_and(|(name, _)| name.bytes().all(|b| b.is_ascii_lowercase() || b == b'_'))
    };
    let full: Vec<&str> =
        example.lines().map(|line| line.strip_prefix('#').filter(|rest| is_setting(rest)).unwrap_or(line)).collect();
    let table: toml::Table = full.join("\n").parse().unwrap();
    let mut found = std::collections::BTreeMap::new();
    for (name, value) in &table {
        match value {
            toml::Value::Table(inner) => {
                found.extend(inner.iter().map(|(leaf, value)| (format!("{name}.{leaf}"), value)))
            }
            value => _ = found.insert(name.clone(), value),
        }
    }
    for setting in SETTINGS {
        let value = found.remove(setting.name).unwrap_or_else(|| panic!("{} is missing", setting.name));
        let shown = value.as_str().map_or_else(|| value.to_string(), str::to_string);
        assert!(setting.default.is_empty() || shown == setting.default, "{}: {shown}", setting.name);
    }
    assert!(found.is_empty(), "not settings: {found:?}");
    let settings = load(&sources(example, &[], &[])).unwrap();
    assert_eq!(settings, Settings::in_dir("/var/lib/quorate"));
}

#[test]
fn queue_must_hold_a_full_frame() {
    let queue = |commands: usize| load(&sources("data_dir = \"d\"", &[], &[("checks.queue", &commands.to_string())]));
    assert_eq!(queue(quorate_core::caps::COMMANDS_PER_FRAME).unwrap().checks.queue, 1_024);
    assert!(queue(quorate_core::caps::COMMANDS_PER_FRAME - 1).is_err());
}

/// systemd treats death by SIGHUP as a clean exit, and would not restart the node by default.
#[test]
fn systemd_unit_restarts_the_node_after_sighup() {
    let unit = include_str!("../../../../deploy/quorated.service");
    assert!(unit.lines().any(|line| line == "RestartForceExitStatus=SIGHUP"));
}

/// Snapshot threads lower their priority, which needs a system call from the `@resources` group.
#[test]
fn systemd_unit_allows_lowering_thread_priority() {
    let unit = include_str!("../../../../deploy/quorated.service");
    let mut forbidden = unit.lines().filter_map(|line| line.strip_prefix("SystemCallFilter=~")).peekable();
    assert!(forbidden.peek().is_some() && forbidden.all(|calls| !calls.contains("@resources")));
}

/// `docs/settings.md` is generated from the table. Regenerate it with `QUORATE_BLESS=1 cargo test -p quorate-node --lib
/// settings`.
#[test]
fn settings_page_matches_the_table() {
    let row = |setting: &Setting| {
        let default = if setting.default.is_empty() { String::new() } else { format!("`{}`", setting.default) };
        let (name, env, flag) = (setting.name, setting.env(), setting.flag());
        format!("| `{name}`<br>`{env}`<br>`--{flag}` | {default} | {} | {} |\n", setting.allowed(), setting.meaning)
    };
    let rows: String = SETTINGS.iter().map(row).collect();
    let page = format!(
        "# Node settings\n\n\
         Settings come from flags, environment variables, the `--config` file and defaults, in that order of\n\
         precedence. [deploy/node.toml](../deploy/node.toml) is an annotated file to start from. A node with unknown\n\
         or invalid settings does not start, and reports all of them at once, each with its source.\n\n\
         | setting | default | allowed | meaning |\n|---|---|---|---|\n{rows}"
    );
    let file = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../docs/settings.md");
    if std::env::var_os("QUORATE_BLESS").is_some() {
        std::fs::write(&file, &page).unwrap();
    }
    assert_eq!(std::fs::read_to_string(&file).unwrap_or_default(), page);
}
