//! Tests of the tables and the JSON of the `quorate policy` commands.

use quorate_core::{AlgorithmDef, Cost, Micros, Mode, Rate};

use super::*;

fn policies() -> [PolicyDef; 2] {
    let mut user = PolicyDef::new(
        "per-user",
        AlgorithmDef::TokenBucket { capacity: 2000, refill: Rate { units: 100, period: Micros(60_000_000) } },
    );
    user.max_cost = Cost::new(50);
    user.on_unavailable = OnUnavailable::Local { share_ppm: Some(100_000) };
    let mut gate = PolicyDef::new(
        "gate",
        AlgorithmDef::LeakyBucket { queue: 20, rate: Rate { units: 5, period: Micros(1_000_000) } },
    );
    gate.description = "One each 200 ms".into();
    [user, gate]
}

#[test]
fn policies_are_listed_by_name() {
    let view = PolicySetView::of(3, &policies());
    assert_eq!(
        view.table(),
        "\
NAME      ALGORITHM     ALLOWS               MODE     MAX COST  IF UNAVAILABLE  IF FULL  DESCRIPTION
gate      leaky_bucket  5/s, queue 20        enforce         -  fail_closed     refuse   One each 200 ms
per-user  token_bucket  2,000, refill 100/m  enforce        50  local           refuse
"
    );
    assert_eq!(
        serde_json::to_string(&view.policies[1]).unwrap(),
        r#"{"name":"per-user","id":0,"algorithm":"token_bucket","capacity":2000,"rate_units":100,"rate_period_us":60000000,"mode":"enforce","max_cost":50,"on_unavailable":"local","share_ppm":100000,"on_full":"refuse","description":""}"#
    );
}

#[test]
fn changes_end_with_the_policy_set_version() {
    let change = |name: &str, change| ChangeView::of(name.into(), change, None);
    let mut view = ChangesView {
        version: 4,
        changes: vec![change("a", "added"), change("b", "unchanged")],
        ..ChangesView::default()
    };
    assert_eq!(view.table(), "added      a\nunchanged  b\npolicy set 4 is active on every shard\n");
    view.dry_run = true;
    assert_eq!(
        view.table(),
        "added      a\nunchanged  b\nnothing was changed: this was a dry run against policy set 4\n"
    );
    view.changes.remove(0);
    assert_eq!(view.table(), "unchanged  b\nnothing to change: policy set 4 is already up to date\n");
}

#[test]
fn changed_policy_shows_old_and_new_values() {
    let [old, mut gate] = policies();
    let mut updated = old.clone();
    updated.algorithm =
        AlgorithmDef::TokenBucket { capacity: 20, refill: Rate { units: 100, period: Micros(1_000_000) } };
    (updated.mode, updated.max_cost, updated.on_unavailable) = (Mode::Shadow, None, OnUnavailable::FailOpen);
    let view = ChangesView {
        version: 4,
        changes: vec![ChangeView::of("per-user".into(), "changed", Some((&old, &updated)))],
        ..ChangesView::default()
    };
    assert_eq!(
        view.table(),
        "changed  per-user: capacity 2,000 → 20, refill 100/m → 100/s, mode enforce → shadow, max_cost 50 → -, on_unavailable local → \
         fail_open, share 0.1 → -\npolicy set 4 is active on every shard\n"
    );
    let json = serde_json::to_string(&view.changes[0]).unwrap();
    assert!(json.starts_with(r#"{"name":"per-user","change":"changed","before":{"name":"per-user","id":0,"#), "{json}");
    gate.mode = Mode::Shadow;
    assert_eq!(
        differences(&updated, &gate),
        "algorithm token_bucket → leaky_bucket, capacity 20 → -, queue - → 20, rate 100/s → 5/s, on_unavailable fail_open → \
         fail_closed, description - → One each 200 ms"
    );
}

#[test]
fn options_are_listed_and_compared() {
    let [user, _] = policies();
    let (mut old, mut updated) = (user.clone(), user);
    (old.escrow, old.lease) = (Some(Portion::Ppm(25_000)), Some(Portion::Units(1_500)));
    updated.escrow = Some(Portion::Units(20));
    let table = PolicySetView::of(1, std::slice::from_ref(&old)).table();
    assert!(table.contains("  2,000, refill 100/m, escrow 2.5%, lease 1,500  enforce"), "{table}");
    let change = ChangeView::of("per-user".into(), "changed", Some((&old, &updated)));
    assert_eq!(change.differences, "escrow 2.5% → 20, lease 1,500 → -");
    let json = serde_json::to_string(&change.before).unwrap();
    assert!(json.contains(r#","escrow":"2.5%","lease":1500,"mode""#), "{json}");
}

#[test]
fn policy_log_renders_as_table_and_json() {
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    let changed = RecordView {
        version: 12,
        at_us: 1_000_000_000_999_999,
        changed: names(&["per-user"]),
        ..RecordView::default()
    };
    let more = RecordView {
        version: 9,
        at_us: 5,
        added: names(&["login-2", "gate"]),
        removed: names(&["login"]),
        unlisted: 1200,
        ..RecordView::default()
    };
    assert_eq!(changed.row(), ["12", "2001-09-09 01:46:40 UTC", "changed per-user"]);
    assert_eq!(more.row(), ["9", "1970-01-01 00:00:00 UTC", "added login-2, gate; removed login; and 1,200 more"]);
    assert_eq!(
        serde_json::to_string(&changed).unwrap(),
        r#"{"version":12,"at_us":1000000000999999,"added":[],"changed":["per-user"],"removed":[],"unlisted":0}"#
    );
}

fn file(text: &str) -> quorate_core::policy::file::PolicyFile {
    quorate_core::policy::file::parse_file(text, "file").unwrap()
}

fn window(fields: &str) -> Vec<PolicyDef> {
    file(&format!("[[policy]]\nname = 'p'\nalgorithm = 'fixed_window'\nlimit = 10\n{fields}")).defs
}

#[test]
fn long_windows_show_their_next_reset() {
    // 2026-03-02 12:00:00 UTC.
    let now = quorate_core::Stamp(1_772_452_800_000_000);
    let first_line = |fields| {
        let resets = ResetView::of_all(&window(fields), now);
        let table = AppliedView { policies: ChangesView::default(), overrides: Vec::new(), resets }.table();
        table.lines().next().unwrap().to_owned()
    };
    assert!(first_line("window = '23h'").starts_with("nothing to change"));
    assert_eq!(first_line("window = '1d'"), "p: next reset at 2026-03-03 00:00:00 UTC, in 12h");
    assert_eq!(
        first_line("window = '30d'"),
        "p: next reset at 2026-03-08 00:00:00 UTC, in 5d12h; windows of 30d count from 1970, so use calendar for weeks \
         or months"
    );
    assert_eq!(
        first_line("calendar = 'month'\ntimezone = 'Europe/Paris'"),
        "p: next reset at 2026-04-01 00:00:00 Europe/Paris (2026-03-31 22:00:00 UTC), in 29d10h"
    );
}

#[test]
fn diff_names_every_option_that_changes() {
    let (before, after) = (window("window = '1h'\nblock_for = '1m'"), window("calendar = 'week'\ncaller_limit = true"));
    let changes = EditView::between(&before, &after);
    assert_eq!(
        DiffView { from: 1, to: Some(2), file: None, changes, overrides: Vec::new() }.table(),
        "from policy set 1 to policy set 2:\nchanged  p: window 1h → -, calendar - → week, timezone - → UTC, starts_on \
         - → monday, caller_limit false → true, block_for 1m → -\n"
    );
    assert!(EditView::between(&after, &after).is_empty());
}

#[test]
fn many_overrides_are_counted_rather_than_listed() {
    let text: String = (0..60).map(|key| format!("[[override]]\npolicy = 'p'\nkey = 'k{key}'\nlimit = 5\n")).collect();
    let (specs, now) = (file(&text).overrides, quorate_core::Stamp(0));
    let edit = |(index, spec): (usize, _)| OverrideEditView::new(spec, (index < 3).then_some(&specs[index].value), now);
    let overrides = specs.iter().enumerate().map(edit).collect();
    let table = AppliedView { policies: ChangesView::default(), overrides, resets: Vec::new() }.table();
    let end = "added      override p k52: limit 5 until it is removed\nadded      7 more overrides\nunchanged  3 \
               overrides\nthe overrides are set; policy set 0 is unchanged\n";
    assert!(table.ends_with(end) && table.lines().count() == 53, "{table}");
}
