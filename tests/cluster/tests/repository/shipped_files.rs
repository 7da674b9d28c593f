//! The files in `deploy/` and the reference pages agree with the node's code.

use std::fs;
use std::sync::Arc;

use quorate_node::internals::clock::Wall;
use quorate_node::internals::disk::Space;
use quorate_node::internals::metrics::{self, MemberReading, Reading};
use quorate_node::internals::settings::{SETTINGS, Setting, Settings, Sources, load};

use crate::files::{self, read};

/// `deploy/node.toml` must list every setting once with its real default, and must load unmodified.
#[test]
fn example_config_lists_every_setting() {
    let example = read("deploy/node.toml");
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
    let settings = load(&Sources { file: Some(("node.toml".into(), example.clone())), ..Sources::default() }).unwrap();
    assert_eq!(Settings { given: Vec::new(), ..settings }, Settings::in_dir("/var/lib/quorate"));
}

/// systemd treats death by SIGHUP as a clean exit, and would not restart the node by default.
#[test]
fn systemd_unit_restarts_the_node_after_sighup() {
    let unit = read("deploy/quorated.service");
    assert!(unit.lines().any(|line| line == "RestartForceExitStatus=SIGHUP"));
}

/// Snapshot threads lower their priority, which needs a system call from the `@resources` group.
#[test]
fn systemd_unit_allows_lowering_thread_priority() {
    let unit = read("deploy/quorated.service");
    let mut forbidden = unit.lines().filter_map(|line| line.strip_prefix("SystemCallFilter=~")).peekable();
    assert!(forbidden.peek().is_some() && forbidden.all(|calls| !calls.contains("@resources")));
}

/// `docs/settings.md` is generated from the table. Regenerate it with `QUORATE_BLESS=1 cargo test --workspace
/// --test repository`.
#[test]
fn settings_page_matches_the_table() {
    let row = |setting: &Setting| {
        // A default that depends on the cluster's age is only in the text.
        let of_new_cluster =
            setting.meaning.split_once(" in a new cluster").and_then(|(text, _)| text.rsplit(' ').next());
        let default = of_new_cluster.unwrap_or(setting.default);
        let default = if default.is_empty() { String::new() } else { format!("`{default}`") };
        let (name, env, flag) = (setting.name, setting.env(), setting.flag());
        format!("| `{name}`<br>`{env}`<br>`--{flag}` | {default} | {} | {} |\n", setting.allowed(), setting.meaning)
    };
    let rows: String = SETTINGS.iter().map(row).collect();
    let page = format!(
        "# Node settings\n\n\
         Settings come from flags, environment variables, the `--config` file and defaults, in that order of\n\
         precedence. [deploy/node.toml](../deploy/node.toml) is an annotated file to start from. A node with unknown\n\
         or invalid settings does not start, and reports all of them at once, each with its source.\n\
         `quorated --check-config` makes the same checks without starting, and exits with 0 or 2.\n\n\
         Values take the usual [spellings](policies.md#spellings). A `_bytes` setting also takes a size (`4GiB`,\n\
         `512 MB`; not `4G`, which is ambiguous), an `_ms` setting a duration (`1.5s`), and a list a TOML array.\n\n\
         | setting | default | allowed | meaning |\n|---|---|---|---|\n{rows}"
    );
    assert_generated("docs/settings.md", &page);
}

#[test]
fn policies_page_shows_the_table_of_combinations() {
    let page = quorate_core::policy::combinations_page();
    let table = page.split("\n\n").find(|part| part.starts_with('|')).expect("the page has a table");
    assert!(read("docs/policies.md").contains(table), "docs/policies.md must have this table:\n{table}");
}

/// Asserts that the file at `path` holds `page`. With `QUORATE_BLESS`, writes it first.
fn assert_generated(path: &str, page: &str) {
    let file = files::root().join(path);
    if std::env::var_os("QUORATE_BLESS").is_some() {
        fs::write(&file, page).expect("the page can be written");
    }
    assert_eq!(fs::read_to_string(&file).unwrap_or_default(), page);
}

#[test]
fn metrics_page_lists_every_metric() {
    let member = MemberReading {
        status: Default::default(),
        policies: Default::default(),
        space: Some(Space { free: 1, total: 1 }),
        tally: Arc::default(),
        log_syncs: Default::default(),
    };
    let text = metrics::text(Wall(0), Some(&Reading { refusals: Vec::new(), member: Some(member) }));
    assert!(text.contains("# TYPE quorate_shard_keys gauge"), "{text}");
    let page = read("docs/operations/metrics.md");
    for metric in text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')) {
        let name = match metric {
            (name, "counter") => format!("`{name}_total`"),
            (name, "info") => format!("`{name}_info`"),
            (name, _) => format!("`{name}`"),
        };
        assert!(page.contains(&name), "{name} is missing in docs/operations/metrics.md");
    }
}
