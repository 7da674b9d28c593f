//! Tests of reading logs and of the verdicts. A test on real processes covers the rest.

use std::io::Write as _;

use quorate_core::{CreditChange, CreditLot, Expiry, KeyCredits, Stamp};
use quorate_proto::v1::RestoreGap;
use regex::Regex;
use serde_json::{Value, json};

use super::changes::{Logs, Wallet};
use super::line::{Parsed, Unreadable, parse};
use super::report::Report;
use super::verdict::{Doubt, Known, Skip, Timeline, Verdict};

const TARGET: &str = "quorate_node::services::keys::credit_log";
const TIME: &str = "2027-03-25T10:00:00.000251Z";
const MESSAGE: &str =
    r##"acknowledged /v1/credits/add {"id":"p 1","key":"\u0930\u093e\u092e \"a\" #033[0m","policy":"w","units":5}"##;
const DAY: i64 = 86_400_000_000;
const BACKUP: i64 = 20_000 * DAY;
const RESTORE: i64 = BACKUP + 2 * DAY;

fn text() -> String {
    format!("{TIME}  INFO {TARGET}: {MESSAGE}")
}

fn as_json(target: &str, message: &str) -> String {
    json!({"timestamp": TIME, "level": "INFO", "message": message, "target": target}).to_string()
}

fn read(bytes: &[u8]) -> (Vec<Wallet>, Value) {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(bytes).unwrap();
    let mut report = Report::default();
    let logs = Logs::read(&[file.path().to_owned()], None, &mut report).unwrap();
    (logs.into_wallets().into_values().collect(), serde_json::to_value(report).unwrap())
}

#[track_caller]
fn assert_has_the_purchase(bytes: &[u8]) -> Value {
    let (wallets, report) = read(bytes);
    let found = Vec::from_iter(wallets.iter().flat_map(|it| &it.changes).map(|it| (it.credit.clone(), it.made_us)));
    let expected = (CreditChange::add("राम \"a\" #033[0m", "p 1", 5), 1_805_968_800_000_251);
    assert_eq!(found, [expected], "{:.300}", String::from_utf8_lossy(bytes));
    report
}

#[test]
fn line_is_read_behind_every_collector() {
    let colored = format!("\x1b[2m{TIME}\x1b[0m \x1b[32m INFO\x1b[0m \x1b[2m{TARGET}\x1b[0m\x1b[2m:\x1b[0m {MESSAGE}");
    let prefixes = [
        "",
        "Mar  5 10:00:00 a quorated[812]: ",
        "2020-01-01T10:00:00+0100 host.example quorated[812]: ",
        "Thu 2020-01-01 10:00:00 UTC a 3f2a9c81d0e4[812]: ",
        "[  812.123456] a quorated[812]: ",
        "Mar 25 10:00:00 a quorated: ",
        "<30>1 2020-01-01T10:00:00.1Z a quorated 812 - - ",
        "node-1  | ",
        "\x1b[36mnode-1  |\x1b[0m 2020-01-01T10:00:00.123456789Z ",
        "Mar 25 10:00:00 a docker[7]: node-1  | ",
        "[pod/quorate-0/quorate] 2020-01-01T10:00:00.123456789Z ",
        "2020-01-01T10:00:00.123456789Z stderr F ",
        "2020-01-01T10:00:00Z {job=\"nodes\", host=\"a\"} ",
        "quorate-0 node ",
        "node-0.log:12:",
    ];
    for line in [text(), as_json(TARGET, MESSAGE), colored.replace('\x1b', "#033"), colored] {
        let (start, end) = line.split_at(50);
        let docker = |log: &str| json!({"log": log, "stream": "stderr", "time": "2020-01-01T10:00:00Z"});
        let wrapped = [
            json!({"__CURSOR": "s=1", "MESSAGE": line}).to_string(),
            json!({"__CURSOR": "s=1", "MESSAGE": line.as_bytes()}).to_string(),
            format!("{}\n{}", docker(start), docker(&format!("{end}\r\n"))),
            format!("2020-01-01T10:00:00Z stderr P {start}\n2020-01-01T10:00:00Z stderr F {end}"),
        ];
        for log in prefixes.iter().map(|prefix| format!("{prefix}{line}")).chain(wrapped) {
            assert_eq!(assert_has_the_purchase(log.as_bytes())["unreadable_lines"], 0);
        }
    }
}

#[test]
fn line_is_read_in_the_json_of_every_collector() {
    let parsed: Value = serde_json::from_str(&as_json(TARGET, MESSAGE)).unwrap();
    for line in [text(), as_json(TARGET, MESSAGE)] {
        for entry in [
            json!({ "container_id": "1f", "source": "stderr", "log": line }),
            json!({ "date": 1.5, "log": line }),
            json!({ "message": line, "source_type": "journald" }),
            json!({ "labels": {}, "line": line, "timestamp": TIME }),
            json!({ "logName": "stderr", "textPayload": line }),
            json!({ "logName": "stderr", "jsonPayload": parsed }),
            json!({ "ingestionTime": 5, "message": line }),
        ] {
            assert_has_the_purchase(format!("{entry}\n").as_bytes());
        }
    }
}

#[test]
fn loss_of_lines_since_the_backup_is_reported() {
    let dropped = "WARN quorate_http::stderr: log lines were dropped because standard error took no more lines=7";
    let suppressed = "Mar 25 10:00:30 n1 systemd-journald[9]: Suppressed 81 messages from quorated.service";
    let log = format!("1969-12-31T00:00:00Z  {dropped}\n{TIME}  {dropped}\n{suppressed}\n{}\n", text());
    let report = assert_has_the_purchase(log.as_bytes());
    assert_eq!((&report["unreadable_lines"], &report["unreadable"][0]["line"]), (&json!(2), &json!(2)), "{report}");
}

#[test]
fn line_that_is_too_long_is_reported() {
    let report = assert_has_the_purchase(format!("[{}{}]\n{}\n", " ".repeat(2 << 20), text(), text()).as_bytes());
    assert!(report["unreadable"].to_string().contains("longer than 1 MiB"), "{report}");
}

#[test]
fn log_is_read_in_any_encoding_and_a_cut_line_is_reported() {
    let log = format!("{0}\r\n{0}\r\n", text());
    assert_has_the_purchase(format!("\u{feff}{log}").as_bytes());
    assert_has_the_purchase(&Vec::from_iter(format!("\u{feff}{log}").encode_utf16().flat_map(u16::to_le_bytes)));
    assert_has_the_purchase(&[b"caf\xe9 \xff\n", &vec![b'x'; 3 << 20][..], b"\n", log.as_bytes()].concat());
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(log.as_bytes()).unwrap();
    assert_has_the_purchase(&gzip.finish().unwrap());

    for line in [text(), as_json(TARGET, MESSAGE)] {
        let report = assert_has_the_purchase(format!("{log}{}", &line[..line.len() - 1]).as_bytes());
        assert_eq!(report["unreadable"][0]["line"], 3);
    }
}

#[test]
fn text_inside_another_line_is_never_a_change() {
    for forged in [text(), as_json(TARGET, MESSAGE)] {
        let denial = format!("{TIME}  INFO quorate_node::hot_keys: denied key={forged}");
        let in_node_lines = [format!("a quorated[1]: {denial}"), as_json("quorate_node::auth", &forged), denial];
        for line in in_node_lines {
            assert!(matches!(parse(&line, None), Ok(Parsed::Other { .. })), "{line}");
        }
        let starts = [
            "login failed: ",
            "web-1  | user ",
            "web-1  | user x | ",
            "web-1  | user a quorated[1]: ",
            "Mar 25 10:00:00 a shop[7]: user ",
            "Mar 25 10:00:00 a shop[7]: user quorated[1]: ",
            "[2027-03-25 10:00:00] [info] ",
            "10.0.0.1 - - [25/Mar/2027:10:00:00 +0000] \"GET /",
        ];
        let others = starts.iter().map(|start| format!("{start}{forged}"));
        for line in others.chain([json!({"level": "info", "message": forged}).to_string()]) {
            assert_eq!(parse(&line, None), Err(Unreadable::Prefix), "{line}");
        }
    }
    let own = format!("eu west rack seven> {}", text());
    assert_eq!(parse(&own, None), Err(Unreadable::Prefix));
    assert_eq!(parse(&own, Some(&Regex::new("[a-z ]+> ").unwrap())), parse(&text(), None));
}

/// Returns the line of release 0.6.0 about the lot `p`, at `wall_us` on its node's clock.
fn old_line(action: &str, wall_us: i64) -> String {
    let time = jiff::Timestamp::from_microsecond(wall_us).unwrap();
    let units = if action == "add" { r#","units":5"# } else { "" };
    format!(
        "{time:.6}  INFO {TARGET}: acknowledged /v1/credits/{action} {{\"id\":\"p\",\"key\":\"k\",\"policy\":\"w\"{units}}}\n"
    )
}

/// Returns both lines of a node whose wall clock shows the day after the backup.
fn lines(action: &str, at_us: i64, repeat: bool) -> String {
    let units = (action == "add").then_some(5);
    let body = json!({"id": "p", "key": "k", "policy": "w", "units": units, "at_us": at_us, "key_hash": "0a", "repeat": repeat});
    let time = jiff::Timestamp::from_microsecond(BACKUP + DAY).unwrap();
    format!("{time:.6}  INFO {TARGET}::events: {action} {body}\n{}", old_line(action, BACKUP + DAY))
}

fn with_lot(units: u64) -> KeyCredits {
    let (mut credits, mut lot) = (KeyCredits::default(), CreditLot::default());
    (lot.id, lot.units, lot.left) = ("p".into(), units, units);
    credits.lots.push(lot);
    credits
}

fn timeline(days: i64) -> Timeline {
    let earlier = RestoreGap { backup_us: BACKUP - 12 * DAY, restore_us: BACKUP - 10 * DAY };
    let gaps = vec![earlier, RestoreGap { backup_us: BACKUP, restore_us: RESTORE }];
    Timeline { gaps, now_us: RESTORE + days * DAY }
}

/// Returns the verdicts of a run `days` after the restore.
fn judge(log: &str, days: i64, cluster: &KeyCredits, backup: Option<&KeyCredits>) -> Vec<Verdict> {
    let wallet = read(log.as_bytes()).0.remove(0);
    timeline(days).judge(&wallet.changes, Known { cluster, backup, erasures: &wallet.erasures })
}

#[test]
fn only_missing_adds_are_sent() {
    use Verdict::{Doubtful, Missing};
    let (none, lot) = (&KeyCredits::default(), &with_lot(5));
    let [before, forgotten, present, erased] =
        [Skip::BeforeBackup, Skip::Forgotten, Skip::Present, Skip::Erased].map(Verdict::Skip);
    let add = |days: i64| lines("add", BACKUP + days * DAY, false);
    let repeat = |days: i64| lines("add", BACKUP + days * DAY, true);
    let old = |days: i64| old_line("add", BACKUP + days * DAY);
    let erase = |at_us| lines("erase", at_us, false);
    let cases = [
        ("in the gap", add(1), 0, none, None, Missing),
        ("recovered", add(1), 0, lot, None, present),
        ("other units", add(1), 0, &with_lot(6), None, Verdict::Conflict(6)),
        ("spent long ago, whatever the wall clock says", add(-80), 0, none, None, before),
        ("repeated in the gap", add(-39) + &repeat(1), 5, none, None, before),
        ("ID used again", add(-80) + &add(1), 0, none, None, Missing),
        ("only a repeat", repeat(1), 5, none, None, Doubtful(Doubt::Repeat)),
        ("only a repeat, of the backup", repeat(1), 5, none, Some(lot), forgotten),
        ("only a repeat, of the gap", repeat(1), 5, none, Some(none), Missing),
        ("five weeks later", add(1), 35, none, None, Missing),
        ("seven weeks later", add(1), 49, none, Some(none), Doubtful(Doubt::Late)),
        ("seven weeks after a recovery", add(1) + &add(3), 49, none, None, forgotten),
        ("lost by an earlier restore", add(-11), 0, none, Some(none), Missing),
        ("lost by a restore long ago", add(-11), 30, none, Some(none), forgotten),
        ("between two restores", add(-5), 0, none, None, before),
        ("erased in the gap", add(1) + &lines("erase", BACKUP + DAY + 1, false), 0, none, None, erased),
        ("bought after an erasure", add(1) + &erase(BACKUP - 1), 0, none, None, Missing),
        ("bought after a lost erasure", add(1) + &erase(BACKUP + 1), 0, none, None, Doubtful(Doubt::AfterErasure)),
        (
            "erased again",
            add(1) + &erase(BACKUP + 1) + &erase(RESTORE + 1),
            0,
            none,
            None,
            Doubtful(Doubt::AfterErasure),
        ),
        ("erased twice in the gap", add(1) + &erase(BACKUP + 1) + &erase(RESTORE - 1), 0, none, None, erased),
        ("erased since the restore", add(1) + &erase(RESTORE + 1), 0, none, None, erased),
        ("0.6.0, in the gap", old(1), 0, none, None, Missing),
        ("0.6.0, spent long ago", old(-80), 0, none, None, before),
        ("0.6.0, with a slow clock", old(-1), 0, none, None, Doubtful(Doubt::Clock)),
        ("0.6.0, with a fast clock", old(4), 0, none, None, Missing),
        ("0.6.0, repeated or used again", old(-80) + &old(1), 0, none, None, Doubtful(Doubt::Repeat)),
        ("0.6.0, used again", old(-80) + &old(1), 0, none, Some(none), Missing),
        ("0.6.0, a repeat of the backup's lot", old(1), 5, none, Some(lot), forgotten),
    ];
    for (name, log, days, cluster, backup, expected) in cases {
        assert_eq!(judge(&log, days, cluster, backup), [expected], "{name}");
    }
}

#[test]
fn void_is_sent_unless_its_lot_is_forgotten() {
    let (none, void) = (&KeyCredits::default(), lines("void", BACKUP + DAY, false));
    assert_eq!(judge(&void, 49, &with_lot(5), None), [Verdict::Missing]);
    assert_eq!(judge(&void, 0, none, None), [Verdict::Missing]);
    assert_eq!(judge(&void, 5, none, Some(&with_lot(5))), [Verdict::Skip(Skip::Forgotten)]);
    let of_old_lot = lines("add", BACKUP - 80 * DAY, false) + &void;
    assert_eq!(judge(&of_old_lot, 0, none, None), [Verdict::Skip(Skip::BeforeBackup), Verdict::Missing]);
    let of_first_use = lines("void", BACKUP - 80 * DAY, false) + &lines("add", BACKUP + DAY, false);
    assert_eq!(judge(&of_first_use, 0, none, None), [Verdict::Skip(Skip::BeforeBackup), Verdict::Missing]);
}

#[test]
fn debt_is_forgiven_once() {
    let none = &KeyCredits::default();
    let forgive = |log: String, days, cluster| {
        let mut changes = read(log.as_bytes()).0.pop().unwrap_or_default().changes;
        timeline(days).forgive(&mut changes, "k", 5, "backup");
        assert_eq!(changes[0].credit, CreditChange::add("k", "restore-2024-10-04T00:00:00Z", 5));
        timeline(days).judge(&changes, Known { cluster, backup: Some(none), erasures: &[] })
    };
    let gift = |id: &str, at_us| lines("add", at_us, false).replace("\"p\"", &format!("\"restore-{id}\""));
    assert_eq!(forgive(gift("2024-09-22T00:00:00Z", BACKUP + DAY), 0, none), [Verdict::Missing]);
    assert_eq!(forgive(String::new(), 49, none), [Verdict::Doubtful(Doubt::Late)]);
    assert_eq!(forgive(gift("2024-10-04T00:00:00Z", RESTORE + 1), 49, none), [Verdict::Skip(Skip::Forgotten)]);
    let mut by_hand = with_lot(5);
    (by_hand.lots[0].id, by_hand.lots[0].added_at) = ("restore-2024-10".into(), Some(Stamp(RESTORE + 1)));
    assert_eq!(forgive(String::new(), 0, &by_hand), [Verdict::Skip(Skip::Present)]);
}

#[test]
fn lot_keeps_the_expiry_of_its_first_add() {
    let expiring = |at_us, time| old_line("add", at_us).replace("{\"id", &format!("{{\"expires\":\"{time}\",\"id"));
    let expiry = |log: String| read(log.as_bytes()).0[0].changes[0].credit.expiry;
    assert_eq!(expiry(expiring(BACKUP + 1, TIME) + &old_line("add", BACKUP)), Expiry::Never);
    assert_eq!(expiry(expiring(BACKUP, "9999-12-31T23:59:59Z")), Stamp(253_402_300_799_000_000).into());
}
