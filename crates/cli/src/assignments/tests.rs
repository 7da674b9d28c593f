//! Tests of the reader of assignments.

use super::times::WrittenAnchor;
use super::*;

fn read_with(bytes: impl AsRef<[u8]>, layout: &Layout) -> Result<File, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), bytes).unwrap();
    let read = read(file.path(), layout, &["free".into(), "pro".into()], &[]);
    read.map_err(|error| error.to_string().replace(&policies::name(file.path()), "f"))
}

fn described(file: &File) -> Vec<String> {
    let anchor = |it: &Assignment| it.anchor.map(|anchor| anchor.to_string()).unwrap_or_default();
    file.rows.iter().map(Row::last_assignment).map(|it| format!("{}/{}/{}", it.key, it.plan, anchor(it))).collect()
}

fn rows(bytes: impl AsRef<[u8]>) -> Vec<String> {
    described(&read_with(bytes, &Layout::default()).unwrap())
}

fn error(text: &str) -> String {
    read_with(text, &Layout::default()).unwrap_err()
}

#[test]
fn files_are_read_as_spreadsheets_and_programs_save_them() {
    let tabs = "\u{feff}key\tplan\tanchor\r\nmüller\tpro\t2026-03-15\r\n'007\tfree\t\r\n";
    let objects =
        [r#"{"key":"müller","plan":"pro","anchor":"2026-03-15"}"#, r#"{"key":"007","plan":"free","anchor":null}"#];
    let (lines, array) = (objects.join("\n\n"), format!("[\n{}\n]", objects.join(",\n")));
    let files: [&[u8]; 9] = [
        "\u{feff}key,plan,anchor\r\nmüller,pro,2026-03-15\r\n007,free\r\n,,\r\n007,free,".as_bytes(),
        "sep=;\rCustomers;;\r\rName;Plan;Key ; Anchor\r\"a;b\";pro;müller;2026-03-15 00:00\r;free;007;\r".as_bytes(),
        &tabs.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>(),
        "key, plan, anchor\n müller, \"pro\", 2026-03-15\n007, free\n".as_bytes(),
        " key | plan | Anchor (UTC)\n---+---+---\n müller | pro | 15.3.2026\n 007 | free |\n(2 rows)".as_bytes(),
        "key,plan,billing_cycle_anchor,note\nmüller,pro,3/15/26,x\n007,free,NULL,\n".as_bytes(),
        "key,plan,anchor,address\nmüller,pro,20260315,\"\"\"M\"\"\n\nRoad 1, 2, a, b\"\n007,free\n".as_bytes(),
        lines.as_bytes(),
        array.as_bytes(),
    ];
    for file in files {
        assert_eq!(rows(file), ["müller/pro/2026-03-15T00:00:00", "007/free/"]);
    }
}

#[test]
fn encoding_is_that_of_the_mark_or_the_named_one_and_is_never_guessed() {
    let named = |name| Layout { encoding: Some(parse_encoding(name).unwrap()), ..Layout::default() };
    let text = "key,plan\na,pro\nmüller€,pro\n";
    let windows = b"key,plan\na,pro\nm\xfcller\x80,pro\n".to_vec();
    let unmarked = Vec::from_iter(text.encode_utf16().flat_map(u16::to_be_bytes));
    let marked = format!("\u{feff}{text}").into_bytes();
    for (file, name) in [(&windows, "Windows-1252"), (&unmarked, "utf-16be"), (&marked, "latin1")] {
        assert_eq!(described(&read_with(file, &named(name)).unwrap()), ["a/pro/", "müller€/pro/"], "{name}");
    }
    let error = |file: &[u8]| read_with(file, &Layout::default()).unwrap_err();
    assert!(error(&windows).starts_with("f:3: the line has bytes that are invalid"), "{}", error(&windows));
    assert!(error(b"{\"key\":\"\xfc\",\"plan\":\"pro\"}").starts_with("f:1: the line has bytes that are invalid"));
    assert!(error(&unmarked).contains("UTF-16 without a byte-order mark"));
    assert_eq!(rows("\u{feff}[{\"key\":\"\u{fffd}\",\"plan\":\"pro\"}]"), ["\u{fffd}/pro/"]);
    assert!(parse_encoding("klingon").is_err());
}

#[test]
fn every_bad_row_is_reported_with_its_line() {
    let file =
        "key,plan,anchor\na,pro\n\n\n,pro\nb,gold\nc,pro,3/4/26\na,free\n1.2E+15,pro\nd,e,pro,x\n\"f,pro\ng,pro\n";
    let expected = [
        "f:5: the key has 0 bytes",
        "f:6: no plan is named \"gold\"",
        "f:7: invalid anchor \"3/4/26\": it could start with the day or with the month",
        "f:8: the key \"a\" has another plan or anchor on line 2",
        "f:9: the key \"1.2E+15\" is a rounded number",
        "f:10: the row has more cells than the header",
        "f:11: a quoted cell does not end",
        "f has invalid rows (7)",
    ];
    assert_eq!(Vec::from_iter(error(file).lines().map(|line| line.split(';').next().unwrap())), expected);
    let flood = error(&format!("key,plan\n{}", "a,Pro\n".repeat(80)));
    assert_eq!(Vec::from_iter(flood.lines().skip(50)), ["and 30 more", "f has invalid rows (80)"]);
}

#[test]
fn files_that_could_lose_rows_or_anchors_are_refused() {
    for (file, expected) in [
        ("a,pro\n", "f: there is no header"),
        ("id,Plan\na,pro\n", r#"f: there is no column "key"; the columns are "id", "Plan""#),
        ("a,pro\nkey,plan\nz,pro\n", "f:1: the row is above the header"),
        ("key,plan,note\na,pro,\"x\nb,pro,5\"\n", "f:2: a quoted cell does not end"),
        ("note,key,plan\n\"x,a,pro\n\"y\",b,pro\n", "f:2: a quoted cell does not end"),
        ("key,plan\na,pro\nTotal\n", "f:3: the row \"Total\" has only 1 of the header's 2 cells"),
        (
            "key,plan,old_anchor,new_anchor\na,pro,2026-01-01,2026-01-02",
            "f: the anchor could be in \"old_anchor\", \"new_anchor\"",
        ),
        ("key,plan,anchor\na,pro,13/1/26\nb,pro,1/13/26", "f:3: invalid anchor \"1/13/26\": it has its day and"),
        ("key,plan,scheduled_plan,scheduled_at\na,pro,free", "f:2: the scheduled change has no time"),
        ("key,plan,scheduled_at,scheduled_plan\na,,2030-01-01", "f:2: the key \"a\" has no plan"),
        (r#"{"key":1.5,"plan":"pro"}"#, "f:1: the field key is missing, or is not a string"),
        (r#"{"key":["a","b"],"plan":"pro"}"#, "f:1: the field key is missing, or is not a string"),
        (r#"{"members":[{"key":"a","plan":"pro"}"#, "f cannot be read: its JSON array does not end"),
    ] {
        assert!(error(file).starts_with(expected), "{}", error(file));
    }
}

#[test]
fn oversized_file_is_refused_by_its_size() {
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(caps::IMPORT_BYTES + 1).unwrap();
    let error = read(file.path(), &Layout::default(), &[], &[]).unwrap_err().to_string();
    assert!(error.ends_with("it is larger than 256 MiB; split it"), "{error}");
}

#[test]
fn anchors_keep_their_kind_and_a_later_row_settles_the_date_order() {
    let file =
        "key,plan,anchor\na,pro,3/4/2026\nb,pro,1773570120\nc,pro,2026-03-15 12:22:00 +0200\nd,pro,3/15/2026 10:22";
    assert_eq!(
        rows(file),
        [
            "a/pro/2026-03-04T00:00:00",
            "b/pro/2026-03-15T10:22:00Z",
            "c/pro/2026-03-15T10:22:00Z",
            "d/pro/2026-03-15T10:22:00"
        ]
    );
}

#[test]
fn flags_choose_columns_and_guesses_get_warnings() {
    let file = "Customer ID,Price,Start\nÐî,pro,2026-03-15\n";
    let mut layout = Layout { key: Some("customer_id".into()), plan: Some("price".into()), ..Layout::default() };
    let warnings = read_with(file, &layout).unwrap().warnings;
    assert!(warnings[0].contains("no anchor column was found, and these are ignored: \"Start\""), "{warnings:?}");
    let warnings = read_with("key,plan\na\0,pro\n'b\\t,pro", &Layout::default()).unwrap().warnings;
    assert!(matches!(&warnings[..], [only] if only.ends_with(r#":2: the key "a\u0000" has an invisible character"#)));
    layout.anchor = Some("start".into());
    assert_eq!(described(&read_with(file, &layout).unwrap()), ["Ðî/pro/2026-03-15T00:00:00"]);
}

#[test]
fn anchor_gets_a_warning_only_if_its_zone_matters() {
    for (anchor, zone, warns) in [
        ("2026-03-15T12:00:00+01:00[Europe/Copenhagen]", "UTC", true),
        ("2026-03-01T00:00:00+01:00[Europe/Copenhagen]", "Europe/Berlin", false),
        ("2026-03-01T00:00:00+01:00", "UTC", true),
        ("2026-03-15T00:00:00+01:00", "UTC", false),
        ("2026-04-30T23:00:00Z", "Europe/Berlin", true),
        ("2026-03-15T10:22:00Z", "Europe/Berlin", false),
        ("2026-03-01", "Europe/Berlin", false),
    ] {
        let file = tempfile::NamedTempFile::new().unwrap();
        let policy = "[[policy]]\nname = 'm'\nalgorithm = 'fixed_window'\nlimit = 1\ncalendar = 'month'";
        let plan = "[[plan]]\nname = 'pro'\nlimits.m = {}";
        std::fs::write(file.path(), format!("{policy}\ntimezone = '{zone}'\n{plan}")).unwrap();
        let defs = policies::read_file(file.path()).unwrap().merged_with(&[], "f").unwrap();
        let warning = anchor.parse::<WrittenAnchor>().unwrap().zone_warning("pro", &defs);
        assert_eq!(warning.is_some(), warns, "{anchor} in {zone}");
    }
}

#[test]
fn ambiguous_column_is_refused_until_a_flag_settles_it() {
    let anchors = ["old_anchor", "prevBillingAnchor", "anchor_updated_at", "household_anchor"];
    let anchors = anchors.map(|name| (name, "2026-03-01", "--no-anchor"));
    let schedules = [
        ("scheduled_at", "2026-03-01"),
        ("Scheduled At", "2026-03-01"),
        ("scheduled_anchor", "2026-03-01"),
        ("scheduled_plan", "free"),
        ("scheduled_end_period", "soon"),
    ];
    for (name, value, flag) in anchors.into_iter().chain(schedules.map(|(name, value)| (name, value, "--no-scheduled")))
    {
        let json = format!(r#"{{"key":"a","plan":"pro","{name}":"{value}"}}"#);
        for text in [format!("key,plan,{name}\na,pro,{value}"), json] {
            assert!(error(&text).contains(flag), "{}", error(&text));
            let layout = Layout {
                no_anchor: flag == "--no-anchor",
                no_scheduled: flag == "--no-scheduled",
                ..Layout::default()
            };
            let file = read_with(&text, &layout).unwrap();
            assert_eq!(described(&file), ["a/pro/"], "{text}");
            assert!(file.rows[0].scheduled.is_none() && file.warnings.is_empty(), "{file:?}");
        }
    }
    assert_eq!(rows("key,plan,scheduled_at\na,pro,"), ["a/pro/"]);
}

#[test]
fn flags_decide_whether_a_row_schedules_a_change() {
    for (columns, scheduled, no_scheduled, expected) in
        [("", true, false, true), (",scheduled_plan", false, false, true), (",scheduled_plan", false, true, false)]
    {
        let layout = Layout { scheduled, no_scheduled, ..Layout::default() };
        let file = read_with(format!("key,plan,scheduled_at{columns}\na,pro,2030-01-01"), &layout).unwrap();
        assert_eq!((file.rows[0].scheduled.is_some(), file.warnings.len()), (expected, 0));
    }
}

#[test]
fn anchor_is_read_from_a_column_with_a_known_name() {
    for columns in ["anchor,billing_anchor", "billing_cycle_anchor,created", "Billing Anchor (UTC),created"] {
        let file = read_with(format!("key,plan,{columns}\na,pro,2026-03-15,2026-04-01"), &Layout::default()).unwrap();
        assert_eq!((described(&file), file.warnings.len()), (vec!["a/pro/2026-03-15T00:00:00".to_owned()], 0));
    }
    for columns in
        ["billing_anchor,billing_cycle_anchor", "billing_cycle_anchor,new_anchor", "old_anchor,Billing Anchor"]
    {
        assert!(error(&format!("key,plan,{columns}\na,pro,,")).contains("--anchor"), "{columns}");
    }
}

#[test]
fn quoted_spaces_are_kept_with_a_warning_unless_keys_are_trimmed() {
    let text = "key,plan\n\"K1 \",pro";
    let file = read_with(text, &Layout::default()).unwrap();
    assert_eq!(described(&file), ["K1 /pro/"]);
    assert!(file.warnings[0].contains("--trim-keys"), "{file:?}");
    let file = read_with(text, &Layout { trim_keys: true, ..Layout::default() }).unwrap();
    assert_eq!((described(&file), file.warnings.len()), (vec!["K1/pro/".to_owned()], 0));
}

#[test]
fn conditions_choose_rows_and_an_unused_status_is_warned_of() {
    let table = "key,plan,Status\na,pro, ACTIVE\nb,free,Past due\nc,pro,canceled\n";
    let json = r#"{"key":"a","plan":"pro","Status":" ACTIVE"}
{"key":"b","plan":"free","Status":"Past due"}
{"key":"c","plan":"pro","Status":"canceled"}"#;
    for text in [table, json] {
        let only = |conditions: &[&str]| {
            let conditions = conditions.iter().map(|it| Condition::parse(it).unwrap()).collect();
            read_with(text, &Layout { conditions, ..Layout::default() })
        };
        let file = only(&["status = active, past_due"]).unwrap();
        assert_eq!(described(&file), ["a/pro/", "b/free/"]);
        assert!(matches!(&file.warnings[..], [one] if one.contains("--where: 1 (status \"canceled\")")), "{file:?}");
        assert_eq!(described(&only(&["status=active,past_due", "plan=pro"]).unwrap()), ["a/pro/"]);
        assert!(only(&[]).unwrap().warnings[0].contains("the column \"Status\" is ignored"));
        assert!(only(&["state=active"]).unwrap_err().starts_with("f: --where: "));
        assert!(only(&["status=activ"]).unwrap_err().starts_with("f: no row meets all conditions"));
    }
    for bad in ["status", "=active", "status!=canceled"] {
        assert!(Condition::parse(bad).is_err(), "{bad}");
    }
}
