//! Tests of `quorate backtest --log` and `--report`, through the program.

use std::fs;
use std::io::Write as _;
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

const POLICIES: &str = r#"
[[policy]]
name = "p"
algorithm = "token_bucket"
capacity = 1
refill = "1/10s"
"#;

/// 2026-03-02 12:00:00 UTC.
const NOON_US: i64 = 1_772_452_800_000_000;

/// A folder with a policy file, in which the program runs.
struct Folder(TempDir);

struct Output {
    code: i32,
    out: String,
    err: String,
}

impl Folder {
    fn new(policies: &str) -> Folder {
        Folder(tempfile::tempdir().unwrap()).with("p.toml", policies)
    }

    fn with(self, name: &str, content: impl AsRef<[u8]>) -> Folder {
        fs::write(self.0.path().join(name), content).unwrap();
        self
    }

    /// Runs a backtest with the space-separated `flags`. Its standard input is the file `stdin`, if there is one.
    fn run(&self, flags: &str) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.args(["backtest", "--policies", "p.toml"]).args(flags.split(' ')).current_dir(self.0.path());
        if let Ok(input) = fs::File::open(self.0.path().join("stdin")) {
            command.stdin(input);
        }
        let output = command.env_clear().output().unwrap();
        let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        Output { code: output.status.code().unwrap(), out, err }
    }
}

/// Returns each request of `log` as its milliseconds after noon, its key and its cost.
fn requests(log: impl AsRef<[u8]>, flags: &str) -> Vec<String> {
    let each_alone = "[[policy]]\nname = 'p'\nalgorithm = 'fixed_window'\nlimit = 1000000\nwindow = '1ms'";
    let Output { code, out, err } =
        Folder::new(each_alone).with("log", log).run(&format!("--log log -o jsonl {flags}"));
    assert_eq!(code, 0, "{err}");
    let request = |line: Value| {
        let (ms, cost) = ((line["at_us"].as_i64().unwrap() - NOON_US) / 1_000, line["remaining"].as_u64().unwrap());
        format!("{ms} {} {}", line["key"].as_str().unwrap(), 1_000_000 - cost)
    };
    out.lines().map(|line| request(serde_json::from_str(line).unwrap())).collect()
}

fn gzip(text: &str) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn standard_formats_give_the_client_the_path_and_the_size() {
    let common = r#"
203.0.113.7 - anna b [02/Mar/2026:13:00:00 +0100] "GET /a?q=\" x HTTP/1.1" 200 512 "-" "curl \"8\""
shop.example:443 2001:db8::1 - - [02/Mar/2026:12:00:01 +0000] "POST /b HTTP/2.0" 200 7"#;
    let envoy = r#"
[2026-03-02T12:00:00.000Z] "GET /a HTTP/1.1" 200 - 0 512 3 2 "203.0.113.7, 10.0.0.1" "a"b" "id" "shop" "10.1.1.1:80"
[2026-03-02T12:00:01.000Z] "POST /b HTTP/2" 200 - via_upstream - "-" 9 7 3 2 "-" "curl" "id" "shop" "10.1.1.1:80" in|80 127.0.0.6:1 10.1.1.1:80 [2001:db8::1]:5000 - default"#;
    let balancer = r#"
h2 2026-03-02T12:00:02.000000Z app/lb/1 2001:db8::1:5000 - -1 -1 -1 200 - 9 7 "POST https://shop:443/b HTTP/2.0" "curl" - - arn "Root=1" "shop" "-" 0 2026-03-02T12:00:01.000000Z "forward" "-" "-"
2026-03-02T12:00:00.000000Z lb 203.0.113.7:2817 10.0.0.1:80 0.1 0.1 0.1 200 200 0 512 "GET http://shop:80/a?q=/ HTTP/1.1" "curl" - -"#;
    for log in [common, envoy, balancer] {
        let found = requests(log, "--key IP --key Path --cost bytes");
        assert_eq!(found, ["0 203.0.113.7|/a 512", "1000 2001:db8::1|/b 7"], "{log}");
    }
    let grepped = r#"
/var/log/a.1:203.0.113.7 - - [02/Mar/2026:12:00:00 +0000] "GET / HTTP/1.1" 200 1
a.2:2001:db8::1 - - [02/Mar/2026:12:00:01 +0000] "GET / HTTP/1.1" 200 1"#;
    assert_eq!(requests(grepped, "--key ip"), ["0 203.0.113.7 1", "1000 2001:db8::1 1"]);
    let iis = "#Date: 2026-03-02 12:00:00\n#Fields: date time c-ip\n2026-03-02 12:00:01 203.0.113.7";
    assert_eq!(requests(iis, "--key c-ip"), ["1000 203.0.113.7 1"]);
    assert_eq!(requests(common, "--key remote_user"), ["0 anna b 1"]);
}

#[test]
fn json_lines_and_spreadsheet_exports_give_the_same_requests() {
    let csv = "Time,User ID,Tokens\n2026-03-02 12:00:01.5,\"Jü, €\",1200\n2026-03-02 12:00:00,7,2\n";
    let utf16: Vec<u8> = format!("\u{feff}{csv}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let logs: [&[u8]; 12] = [
        "#Version: 1.0\n#Fields: date time user-id tokens\n2026-03-02\t12:00:01.5\tJü, €\t1200\n2026-03-02\t12:00:00\t7\t2".as_bytes(),
        csv.as_bytes(),
        &utf16,
        &gzip(&format!("\u{feff}{}", csv.replace('\n', "\r\n"))),
        &csv.replace('\n', "\r").into_bytes(),
        "sep=;\nExport;;\n;;\nZeit;USER_ID;tokens\n02.03.2026 12:00:01,5;Jü, €;1200,0\n2.3.26 12:00;7;2\n;;".as_bytes(),
        "date\ttime\tuserId\ttokens\n2026-03-02\t12:00:01.5\tJü, €\t1,200\n2026-03-02\t12:00:00\t 7 \t2.0".as_bytes(),
        "id,user_id,tokens,note,created\n1772452899,\"Jü, €\",1200,\"a\n\nb\",1772452801500\n1,7,2,,1772452800000"
            .as_bytes(),
        "ts|user_id|tokens\n1772452801500000000|Jü, €|1200\n1.7724528e9|7|2".as_bytes(),
        r#"{"@timestamp": "2026-03-02T13:00:01.5+01:00", "user": {"id": "J\u00fc, €"}, "tokens": "1200", "x": [{}, 1]}
           {"@timestamp": "2026-03-02T12:00:00Z", "user": {"id": 7}, "tokens": 2.0}"#
            .as_bytes(),
        r#"{"ts": 1772452801.5, "user_id": "Jü, €", "tokens": 1200, "request_time": 0.25}
           {"ts": 1772452800, "User_Id": 7, "tokens": 2, "request_time": 0.5}"#
            .as_bytes(),
        r#"{"at_us": 1772452801500000.0, "user_id": ["Jü, €"], "tokens": 1200}
           {"at_us": "2026-03-02T12:00:00Z", "user_id": 7, "tokens": 2}"#
            .as_bytes(),
    ];
    for log in logs {
        let text = String::from_utf8_lossy(log);
        assert_eq!(requests(log, "--key user_id --cost TOKENS"), ["0 7 2", "1500 Jü, € 1200"], "{text}");
    }
}

#[test]
fn log_and_assignments_have_encodings_of_their_own() {
    let policies = "[[policy]]\nname = 'p'\nalgorithm = 'fixed_window'\nlimit = 1\nwindow = '1d'\n[[plan]]\nname = 'pro'\nlimits.p.limit = 2";
    let log = "time,user\n2026-03-02 12:00:00,José\n2026-03-02 12:00:01,José\n";
    let folder = Folder::new(policies).with("log", log).with("a.csv", b"key,plan\nJos\xe9,pro\n");
    let arguments = "--log log --key user --assignments a.csv -o json";
    let Output { code, err, .. } = folder.run(arguments);
    assert!(code != 0 && err.contains("--assignments-encoding"), "{err}");
    let Output { out, err, .. } = folder.run(&format!("{arguments} --assignments-encoding windows-1252"));
    let summary: serde_json::Value = serde_json::from_str(&out).expect(&err);
    assert_eq!(["granted", "denied"].map(|count| &summary["policies"][0][count]), [2, 0], "{out}");
}

#[test]
fn invalid_bytes_matter_only_where_they_are_used() {
    let line = |path: &[u8], agent: &[u8]| {
        [b"192.0.2.1 - - [02/Mar/2026:12:00:00 +0000] \"GET ", path, b" HTTP/1.1\" 200 5 \"-\" \"", agent, b"\"\n"]
            .concat()
    };
    let log = [line(b"/a", b"caf\xe9"), line(b"/\xff", b"-"), line("/\u{fffd}".as_bytes(), b"-")].concat();
    assert_eq!(requests(&log, "--key ip").len(), 3);
    assert_eq!(requests(&log, "--key path --encoding utf-8"), ["0 /a 1", "0 /\u{fffd} 1"]);
    let policy = "[[policy]]\nname = 'p'\nalgorithm = 'fixed_window'\nlimit = 1\nwindow = '1s'";
    for arguments in ["--log log --key path", "--log log --key ip --where path!=/café"] {
        let Output { code, err, .. } = Folder::new(policy).with("log", &log).run(arguments);
        assert!(code != 0 && err.starts_with("quorate: log:2: ") && err.contains("--encoding utf-8"), "{err}");
    }
    assert_eq!(requests(&log, "--key ip --where path!=/a").len(), 2);
    let Output { out, .. } = Folder::new(policy).with("log", log).run("--log log --key path --encoding utf-8");
    assert!(out.contains("key has invalid bytes") && out.contains("log:2"), "{out}");

    let table = b"time,id,name\n2026-03-02 12:00:00,7,J\xfc \x80\n";
    assert_eq!(requests(table, "--key id"), ["0 7 1"]);
    assert_eq!(requests(table, "--key name --encoding windows-1252"), ["0 Jü € 1"]);
    let Output { code, err, .. } = Folder::new(policy).with("log", table).run("--log log --key name");
    assert!(code != 0 && err.starts_with("quorate: log:2: ") && err.contains("--encoding windows-1252"), "{err}");
}

#[test]
fn unclear_dates_and_units_follow_a_later_line_or_a_flag() {
    assert_eq!(requests("t,k\n3/2/2026 12:00,a\n3/13/2026 12:00,b", "--key k"), ["0 a 1", "950400000 b 1"]);
    assert_eq!(requests("t,k\n2/3/2026 12:00,a\n13/3/2026 12:00,b", "--key k"), ["0 a 1", "950400000 b 1"]);
    assert_eq!(requests("t,k\n2/3/2026 12:00,a", "--key k --date-order dmy"), ["0 a 1"]);
    assert_eq!(requests("t,k\n46083.5000115741,a", "--key k --time-unit spreadsheet"), ["1000 a 1"]);
    assert_eq!(requests(r#"{"at_ms": 5, "k": "a"}"#, "--key k"), [format!("{} a 1", 5 - NOON_US / 1_000)]);
}

#[test]
fn ambiguous_or_unreadable_log_is_an_error_that_names_the_cause() {
    let truncated = gzip("time,k\n2026-03-02 12:00:00,a\n");
    let cases: [(&[u8], &str); 21] = [
        (br#"{"ts": 1772452800, "k": 12345678901234567890123}"#, "log:1: the key is a number with too many digits"),
        (b"t,k\n2/3/2026 12:00,a", "log:2: the date in \"2/3/2026 12:00\" is ambiguous"),
        (
            b"t,k\n13/3/2026 12:00,a\n3/14/2026 12:00,a",
            "log:3: the time \"3/14/2026 12:00\" has its day and month in the other order than line 2",
        ),
        (b"time,k\n1200,a", "log:2: the time \"1200\" is no Unix time from 1990 to 2100, so its unit is ambiguous"),
        (b"time,k\n1.77245E+12,a", "log:2: the time \"1.77245E+12\" has lost digits in a spreadsheet"),
        (b"time,k\n1772452800,1.23457E+17", "log:2: the key \"1.23457E+17\" has lost digits in a spreadsheet"),
        (b"time,k\n12:00:00,a", "log:2: the time \"12:00:00\" has no date"),
        (b"time,k\n2026-03-02 12:00 IST,a", "log:2: the time \"2026-03-02 12:00 IST\" has an ambiguous time zone"),
        (
            b"start,end,k\n2026-03-02 12:00,2026-03-02 12:01,a",
            "log: several fields could be the time of a request: \"start\", \"end\"",
        ),
        (b"time,K, K\n2026-03-02 12:00,a,b", "log: \"k\" is ambiguous: it matches the columns \"K\", \"K\""),
        (br#"{"ts": 1772452800, "k": "a", "k": "b"}"#, "log:1: \"k\" is ambiguous: several fields have that name"),
        (b"time,user\n2026-03-02 12:00,a", "log: there is no column \"k\"; the columns are \"time\", \"user\""),
        (br#"{"ts": 1772452800, "a": {"b": 1}}"#, "log: no line has a field \"k\"; the fields are \"ts\", \"a.b\""),
        (
            b"::1 - - [02/Mar/2026:12:00:00 +0000] \"-\" 400 0",
            "log: this common or combined log has no field \"k\"; its fields are ip, time,",
        ),
        (b"2026-03-02 12:00,a\n", "log: there is no column \"k\", and no header row"),
        (b"time,k\r\n\r\n2026-03-02 12:00,\"a\r\n2026-03-02 12:01,b\r\n", "log:3: a quoted cell does not end"),
        (
            b"time,k\nsoon,a",
            "log: no line holds a request with the key \"k\"; skipped 1 line: invalid time (log:2: \"soon\")",
        ),
        (b"hello\x1b[2J", "log: its format is unknown"),
        (b"[{\"k\": 1}]", "log: it is a JSON array"),
        (b"PK\x03\x04", "log: cannot be read: it is a zip archive or a spreadsheet's workbook"),
        (&truncated[..truncated.len() - 6], "log: cannot be read: its gzip data is truncated or damaged"),
    ];
    for (log, expected) in cases {
        let Output { code, out, err } = Folder::new(POLICIES).with("log", log).run("--log log --key k");
        assert!(err.starts_with(&format!("quorate: {expected}")) && !err.contains('\x1b'), "{expected}: {err}");
        assert_eq!((code, out.as_str()), (1, ""), "{expected}");
    }
    for cost in ["2,5", "1,200", "1.200"] {
        let folder = Folder::new(POLICIES).with("log", format!("time;k;n\n2026-03-02 12:00;a;{cost}"));
        let Output { err, .. } = folder.run("--log log --key k --cost n");
        assert!(err.starts_with(&format!("quorate: log:2: the cost \"{cost}\" is not usable: ")), "{err}");
    }
}

#[test]
fn skipped_lines_are_counted_by_reason() {
    let (good, long) = ("2026-03-02 12:00:00.5", "x".repeat(1 << 20));
    let log = format!(
        "Report\ntime,k,n\n{good},a,1\n\n{good},,1\n{good},-,1\ntime,k,n\nTotal,a,3\n{good},a,many\n{good},a,\n\
         {good},a,b,1\n{long}\n{good},{},1\n{good},b,1\n",
        &long[..1025]
    );
    let Output { code, out, err } = Folder::new(POLICIES).with("log", log).run("--log log --key k --cost n");
    let expected = format!(
        "format: CSV, time from \"time\"
2 requests in 0s, from 2026-03-02 12:00:00.500000 UTC to 2026-03-02 12:00:00.500000 UTC
skipped 2 lines: no key (first: log:5)
skipped 1 line: longer than 1 MiB (log:12)
skipped 1 line: above the header row (log:1: \"Report\")
skipped 1 line: repeats the header row (log:7)
skipped 1 line: more cells than the header row (log:11: \"{good},a,b,1\")
skipped 1 line: key longer than 1,024 bytes (log:13: \"{}…\")
skipped 1 line: invalid time (log:8: \"Total\")
skipped 1 line: no cost (log:10)
skipped 1 line: cost is not a number from 0 to 10^12 (log:9: \"many\")
",
        &long[..80]
    );
    assert!(code == 0 && out.ends_with(&expected), "{out}{err}");
}

#[test]
fn logs_are_merged_by_time_and_policies_run_independently() {
    let more = "[[policy]]\nname = 'q'\nalgorithm = 'sliding_log'\nlimit = 1\nwindow = '1m'\nmode = 'shadow'\n\
                [[override]]\npolicy = 'q'\nkey = 'a'\nlimit = 3\n";
    let folder = Folder::new(&format!("{POLICIES}{more}"))
        .with("one.gz", [gzip("time,key\n1772452850,a\n"), gzip("1772452812,a\n")].concat())
        .with("stdin", "{\"time\": 1772452835, \"key\": \"a\"}\n{\"time\": 1772452823, \"key\": \"a\"}\n");
    let p = r#"{"policy":"p","mode":"enforce","asked":4,"granted":4,"denied":0,"denied_elsewhere":0,"keys_denied":0,"most_denied":[]}"#;
    let q = r#"{"policy":"q","mode":"shadow","asked":4,"granted":3,"denied":1,"denied_elsewhere":0,"keys_denied":1,"most_denied":[{"key":"a","denied":1}]}"#;
    let both = folder.run("--log one.gz --log - --key key -o json");
    assert_eq!(both.out, format!("{{\"policies\":[{p},{q}]}}\n"));
    assert!(both.err.contains("4 requests in 38s, from 2026-03-02 12:00:12 UTC to "), "{}", both.err);
    assert_eq!(folder.run("--log one.gz - --key key -o json --policy p").out, format!("{{\"policies\":[{p}]}}\n"));
    let unknown = folder.run("--log one.gz --key key --policy r");
    assert_eq!((unknown.code, &*unknown.err), (6, "quorate: unknown policy \"r\"; known policies: p, q\n"));
    for flags in ["--log one.gz", "--log - - --key key", "--log one.gz --key key --report ./one.gz"] {
        assert_eq!(folder.run(flags).code, 2, "{flags}");
    }
    let advice = folder.run("--trace -").err;
    assert!(advice.starts_with("quorate: standard input:1: ") && advice.contains("use --log instead"), "{advice}");
}

#[test]
fn times_that_are_too_coarse_for_a_policy_produce_a_warning() {
    let warns = |seconds: &str| {
        let log: String = (10..20).map(|minute| format!("2026-03-02 12:{minute}{seconds},a\n")).collect();
        let Output { err, .. } = Folder::new(POLICIES).with("log", format!("time,k\n{log}")).run("--log log --key k");
        err.contains("the log's times are whole minutes, which is too coarse for policy p")
    };
    assert_eq!([warns(""), warns(":07")], [true, false]);
}

/// Returns the text of a page, with single spaces between its words.
fn words(page: &str) -> String {
    let texts = page.split('<').filter_map(|part| Some(part.split_once('>')?.1));
    texts.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ")
}

#[test]
fn report_names_the_limits_and_shows_keys_as_text() {
    // In one window, 1,000 keys make one request each, and three keys make 30, 40 and 50.
    let hostile = "</code><script>alert(1)</script>&\u{202e}";
    let keys = (0..1_000).map(|n| n.to_string());
    let keys =
        keys.chain([("a", 30), ("b", 40), (hostile, 50)].into_iter().flat_map(|(key, n)| vec![key.to_owned(); n]));
    let log: String = keys.enumerate().map(|(n, key)| format!("{},{key}\n", NOON_US + n as i64 * 10_000)).collect();
    for (algorithm, limits) in [
        ("'fixed_window'\nlimit = 35\nwindow = '1h'", "at most 1% 40 10 at most 0.1% 49 1 none 50 0 as tested 35 20"),
        ("'leaky_bucket'\nqueue = 34\nrate = '1/h'", "at most 1% 39 10 at most 0.1% 48 1 none 49 0 as tested 34 20"),
    ] {
        let policy = format!("[[policy]]\nname = 'p'\nalgorithm = {algorithm}");
        let folder = Folder::new(&policy).with("<b>", format!("time,key\n{log}"));
        assert_eq!(folder.run("--log <b> --key key --report out.html").code, 0);
        let page = fs::read_to_string(folder.0.path().join("out.html")).unwrap();
        let shown = "&lt;/code&gt;&lt;script&gt;alert(1)&lt;/script&gt;&amp;\\u202e 50 15 30.0% b 40 5 12.5%";
        for expected in [limits, shown, "on &lt;b&gt;", "Checks 1,120 Granted 1,100 Denied 20", "0 granted, 10 denied"]
        {
            assert!(words(&page).contains(expected), "{expected}: {}", words(&page));
        }
        assert!(["<script", "src=", "url(", "//"].iter().all(|outside| !page.contains(outside)));
    }
}

#[test]
fn failed_run_leaves_an_existing_report_alone() {
    let folder = Folder::new(POLICIES).with("out.html", "old");
    assert_eq!(folder.run("--log nowhere --key ip --report out.html").code, 1);
    assert_eq!(fs::read_to_string(folder.0.path().join("out.html")).unwrap(), "old");
    assert_eq!(fs::read_dir(folder.0.path()).unwrap().count(), 2);
    assert!(folder.run("--log nowhere --key ip --report no/out.html").err.contains("cannot write the report no/out"));
}

#[test]
fn report_replaces_only_a_page() {
    let folder = Folder::new(POLICIES).with("log", format!("t,k\n{NOON_US},a")).with("other.log", "precious lines");
    let refused = folder.run("--log log --key k --report other.log");
    assert!(refused.code == 1 && refused.err.contains("is no HTML page"), "{}", refused.err);
    assert_eq!(fs::read_to_string(folder.0.path().join("other.log")).unwrap(), "precious lines");
    assert_eq!([(); 2].map(|()| folder.run("--log log --key k --report page").code), [0, 0]);
}

#[test]
fn report_is_written_although_the_output_is_closed() {
    let folder = Folder::new(POLICIES).with("log", format!("t,k\n{}", format!("{NOON_US},a\n").repeat(5_000)));
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args("backtest --policies p.toml --log log --key k -o jsonl --report out.html".split(' '));
    assert!(command.current_dir(folder.0.path()).env_clear().stdout(writer).output().unwrap().status.success());
    assert!(words(&fs::read_to_string(folder.0.path().join("out.html")).unwrap()).contains("Checks 5,000 Granted 1"));
}

#[test]
fn report_names_no_limit_if_every_check_is_above_max_cost() {
    let folder = Folder::new(&format!("{POLICIES}max_cost = 1")).with("log", format!("t,k,n\n{NOON_US},a,2"));
    assert_eq!(folder.run("--log log --key k --cost n --report out.html").code, 0);
    let page = words(&fs::read_to_string(folder.0.path().join("out.html")).unwrap());
    assert!(page.contains("Which capacity? Every check is above max_cost") && !page.contains("To deny"), "{page}");
}

#[test]
fn time_unit_that_gives_implausible_dates_is_warned_of() {
    for (time, unit, is_warned_of) in [
        (NOON_US / 1_000, "s", true),
        (NOON_US / 1_000_000, "ms", true),
        (NOON_US / 1_000, "ms", false),
        (5, "s", false),
    ] {
        let folder = Folder::new(POLICIES).with("log", format!("time,k\n{time},a"));
        let Output { code, err, .. } = folder.run(&format!("--log log --key k --time-unit {unit}"));
        assert_eq!((code, err.contains("if it starts at 2026-03-02 12:00:00 UTC")), (0, is_warned_of), "{err}");
    }
}

/// The part of a combined log's line that follows the user, at noon.
const COMBINED: &str = r#"[02/Mar/2026:12:00:00 +0000] "GET / HTTP/1.1" 200 5 "-" "demo/1""#;

/// Returns what a backtest of `log` writes to standard error, if its output is JSON.
fn notes(log: &str, flags: &str) -> String {
    Folder::new(POLICIES).with("log", log).run(&format!("--log log -o json {flags}")).err
}

#[test]
fn summary_shows_the_first_keys_as_text() {
    let log: String = ["a", "a", "b\x1b[2J", "c", "d", "e", "f"].map(|key| format!("{NOON_US},{key}\n")).concat();
    let Output { out, .. } = Folder::new(POLICIES).with("log", format!("time,k\n{log}")).run("--log log --key k");
    assert!(out.contains("\nfirst keys: \"a\", \"b\\u001b[2J\", \"c\", \"d\", \"e\"\nformat: CSV, "), "{out}");
}

#[test]
fn haproxy_lines_give_the_client_without_its_port() {
    let log = r#"
Mar  2 12:00:00 lb haproxy[7]: 192.0.2.1:50000 [02/Mar/2026:12:00:00.100] web app/s1 0/0/1/2/3 200 9 - - ---- 1/1/0/0/0 0/0 {Demo/1 (X11; Linux; x64)|203.0.113.7} {a} "GET /a?b HTTP/1.1"
2001:db8::1:443 [02/Mar/2026:12:00:01.000] web~ app/<NOSRV> -1/-1/-1/-1/+0 503 +7 - - SC-- 1/1/0/0/0 0/0 "GET /cut
haproxy[7]: 192.0.2.1:50002 [02/Mar/2026:12:00:02.000] db pg/s1 0/0/5007 212 -- 0/0/0/0/3 0/0"#;
    assert_eq!(requests(log, "--key ip --cost bytes"), ["100 192.0.2.1 9", "1000 2001:db8::1 7", "2000 192.0.2.1 212"]);
    assert_eq!(requests(log, "--key frontend --key path"), ["100 web|/a 1", "1000 web|/cut 1"]);
    assert_eq!(requests(log, "--key capture_2"), ["100 203.0.113.7 1"]);
    assert!(notes(log, "--key ip").contains("format: HAProxy log, "));
}

#[test]
fn w3c_directives_can_repeat_and_change_the_fields() {
    let restart = "#Software: Demo\n#Date: 2026-03-02 12:00:00\n#Fields: date time";
    let log = format!(
        "{restart} s-ip c-ip\n2026-03-02 12:00:00 10.0.0.1 192.0.2.1\n\
         {restart} s-ip c-ip\n2026-03-02 12:00:01 10.0.0.1 192.0.2.1\n\
         {restart} c-ip cs(User-Agent) s-ip\n2026-03-02 12:00:02 192.0.2.2 \"a b\" 10.0.0.1\n"
    );
    assert_eq!(requests(&log, "--key c-ip"), ["0 192.0.2.1 1", "1000 192.0.2.1 1", "2000 192.0.2.2 1"]);
    let err = notes(&log, "--key c-ip");
    assert!(err.contains("format: W3C extended log, ") && !err.contains("skipped"), "{err}");
    assert!(notes(&log, "--key ip").contains("has no field \"ip\"; its fields are \"date\", \"time\", \"s-ip\""));
}

#[test]
fn wrappers_are_removed_and_named() {
    let docker = |text: &str| {
        format!("{}\n", serde_json::json!({"log": text, "stream": "stdout", "time": "2026-03-02T12:00:09Z"}))
    };
    let stamp = "2026-03-02T12:00:09.000000000Z";
    for line in [format!("192.0.2.1 - - {COMBINED}"), r#"{"ts":1772452800,"ip":"192.0.2.1"}"#.to_owned()] {
        let (start, end) = line.split_at(5);
        for (log, wrapper) in [
            (docker(&format!("{line}\n")), "inside Docker's JSON"),
            (docker(&line), "inside Docker's JSON"),
            ([docker(start), docker(&format!("{end}\r\n"))].concat(), "inside Docker's JSON"),
            (format!("{stamp} stdout P {start}\n{stamp} stdout F {end}"), "inside a Kubernetes container log"),
            (format!("web-1  | {line}"), "after Compose's prefix"),
            (format!("\x1b[36mweb_1  |\x1b[0m {stamp} {line}"), "after a timestamp after Compose's prefix"),
            (format!("[pod/web/app] {line}"), "after kubectl's prefix"),
        ] {
            assert_eq!(requests(&log, "--key ip"), ["0 192.0.2.1 1"], "{log}");
            assert!(notes(&log, "--key ip").contains(&format!(" {wrapper}, time from ")), "{log}");
        }
    }
    assert_eq!(requests(docker("text\n"), "--key stream"), ["9000 stdout 1"]);
    assert_eq!(requests("user | time\nanna | 1772452800", "--key user"), ["0 anna 1"]);
}

#[test]
fn json_after_a_prefix_uses_its_own_time_or_else_that_of_the_prefix() {
    for log in [
        r#"Mar  2 12:00:09 host app[7]: {"ts":1772452800,"request":{"client_ip":"192.0.2.1"}}"#,
        r#"2026-03-02T12:00:09Z app {"ts":1772452800,"request":{"client_ip":"192.0.2.1"}}"#,
        "2026/03/02 12:00:00.000\tINFO\thandled request\t{\"request\": {\"client_ip\": \"192.0.2.1\"}}",
    ] {
        assert_eq!(requests(log, "--key request.client_ip"), ["0 192.0.2.1 1"], "{log}");
    }
    assert_eq!(requests(format!("192.0.2.1 - - {COMBINED} {{\"ip\":1}}"), "--key ip"), ["0 192.0.2.1 1"]);
}

#[test]
fn json_request_counts_at_its_arrival() {
    for (start, expected) in [
        (r#""StartUTC":"2026-03-02T12:00:00.250Z","StartLocal":"2026-03-02T13:00:00.250+01:00""#, "250 a 1"),
        (r#""start_time":"2026-03-02T12:00:00.250Z""#, "250 a 1"),
        (r#""start_time":"2026-01-01T00:00:00Z""#, "125000 a 1"),
    ] {
        assert_eq!(requests(format!(r#"{{"k":"a",{start},"time":"2026-03-02T12:02:05Z"}}"#), "--key k"), [expected]);
    }
}

#[test]
fn addresses_lose_their_ports_and_other_keys_stay() {
    for (logged, key) in [
        ("192.0.2.1:40000", "192.0.2.1"),
        ("[2001:db8::1]:443", "2001:db8::1"),
        ("2001:db8::1:50000", "2001:db8::1"),
        ("2001:db8::1:443", "2001:db8::1:443"),
        ("tenant:42", "tenant:42"),
        ("/find?ip=192.0.2.1,192.0.2.2", "/find?ip=192.0.2.1,192.0.2.2"),
    ] {
        let log = format!(r#"{{"start_time":"2026-03-02T12:00:00Z","k":"{logged}"}}"#);
        assert_eq!(requests(&log, "--key k"), [format!("0 {key} 1")]);
        assert_eq!(notes(&log, "--key k").contains("(addresses without their ports)"), logged != key);
    }
    for prefix in ["127.0.1.1:80 192.0.2.1", "Mar  2 12:00:00 10.0.0.9 nginx: 192.0.2.1", "192.0.2.1:40000"] {
        assert_eq!(requests(format!("{prefix} - - {COMBINED}"), "--key ip"), ["0 192.0.2.1 1"], "{prefix}");
    }
}

#[test]
fn forwarded_list_gives_its_first_address_or_the_client_behind_trusted_proxies() {
    let list = "192.0.2.1, 203.0.113.7, 198.51.100.1";
    let json = |fields: &str| format!(r#"{{"ts":1772452800,"remote_addr":"10.0.0.1:5",{fields}}}"#);
    for (log, key) in [
        (format!("10.0.0.1 - - {COMBINED} \"{list}\""), "forwarded_for"),
        (format!("\"{list}\" 10.0.0.1 - - {COMBINED}"), "ip"),
        (format!("{list} 10.0.0.1 - - {COMBINED}"), "ip"),
        (format!("{list} - - {COMBINED}"), "ip"),
        (format!("10.0.0.1 ({list}) - - {COMBINED}"), "forwarded_for"),
        (format!("#Fields: date time xff\n2026-03-02 12:00:00 {}", list.replace(' ', "+")), "xff"),
        (json(r#""xff":["192.0.2.1","203.0.113.7:9, 198.51.100.1"]"#), "xff"),
        (json(r#""forwarded":"for=192.0.2.1, for=203.0.113.7;proto=https""#), "forwarded"),
    ] {
        assert_eq!(requests(&log, &format!("--key {key}")), ["0 192.0.2.1 1"], "{log}");
        assert!(notes(&log, &format!("--key {key}")).contains("which a client can forge"), "{log}");
        let trusting = format!("--key {key} --trusted-proxies 10.0.0.0/8,198.51.100.0/24");
        assert_eq!(requests(&log, &trusting), ["0 203.0.113.7 1"], "{log}");
        assert!(!notes(&log, &trusting).contains("warning"), "{log}");
    }
}

#[test]
fn forwarded_list_counts_only_if_the_peer_is_trusted() {
    for (peer, list, flags, client) in [
        ("10.0.0.1", "192.0.2.1", "", "192.0.2.1"),
        ("203.0.113.7", "192.0.2.1", "", "203.0.113.7"),
        ("10.0.0.1", "-", "", "10.0.0.1"),
        ("10.0.0.1", "192.0.2.1, unknown", "", "10.0.0.1"),
        ("10.0.0.1", "2001:db8:1:2::7", "", "2001:db8:1:2::/64"),
        ("10.0.0.1", "2001:db8:1:2::7", " --ipv6-prefix 48", "2001:db8:1::/48"),
    ] {
        let json = format!(r#"{{"ts":1772452800,"remote_addr":"{peer}","http_x_forwarded_for":"{list}"}}"#);
        for log in [format!("{peer} - - {COMBINED} \"{list}\""), json] {
            let found = requests(&log, &format!("--key remote_addr --trusted-proxies 10.0.0.0/8{flags}"));
            assert_eq!(found, [format!("0 {client} 1")], "{log}");
        }
    }
    let log = format!("10.0.0.1 - - {COMBINED} \"192.0.2.1\"");
    assert!(notes(&log, "--key ip").contains("most requests were forwarded for another address"));
    assert!(notes(&log, "--key path --trusted-proxies ::1").contains("--trusted-proxies has no effect"));
    assert!(notes(&log, "--key ip --trusted-proxies 10.0.0.0/33").contains("is not a valid network"));
}

#[test]
fn text_with_delimiters_is_an_unknown_format() {
    for line in [
        r#"[02/Mar/2026:12:00:00 +0000] - 200 200 - GET https a.example "/" [Client 192.0.2.1] "Demo (X11; Linux)" "-""#,
        r#"owner bucket [02/Mar/2026:12:00:00 +0000] 192.0.2.1 - ID REST.GET.OBJECT a "GET /a HTTP/1.1" 200 "a, b""#,
        "[pid: 7|app: 0|req: 1/1] 192.0.2.1 () {34 vars in 600 bytes} [Mon Mar  2 12:00:00 2026] GET / => generated",
        "2026-03-02 12:00:00,123 INFO request from 192.0.2.1",
    ] {
        let err = notes(&format!("{line}\n{line}\n"), "--key ip");
        assert!(err.starts_with("quorate: log: its format is unknown") && err.contains("--pattern"), "{err}");
    }
}

#[test]
fn pattern_reads_any_layout() {
    let line = "192.0.2.1:5 took 3 [Mon Mar  2 12:00:01 2026]";
    let pattern = r"--pattern ^(?<ip>\S+)\stook\s(?<n>\d+)\s\[(?<when>.+)\]";
    for log in [format!("{line}\nstarting"), format!("web-1  | {line}")] {
        assert_eq!(requests(&log, &format!("{pattern} --key ip --cost n")), ["1000 192.0.2.1 3"], "{log}");
    }
    let with_prefix = r"--pattern ^(?<app>\S+)\s+\|.*\[(?<time>.+)\] --key app";
    assert_eq!(requests(format!("web-1  | {line}"), with_prefix), ["1000 web-1 1"]);
    for (flags, expected) in [
        (format!("{pattern} --key user"), "the pattern has no group \"user\"; its groups are \"ip\", \"n\", \"when\""),
        ("--pattern (.*) --key ip".to_owned(), "the pattern has no named groups"),
        ("--pattern ( --key ip".to_owned(), "unclosed group"),
        ("--pattern (?<time>x)(?<ip>y) --key ip".to_owned(), "malformed for its format (regular expression)"),
    ] {
        let err = notes(line, &flags);
        assert!(err.contains(expected), "{err}");
    }
}

#[test]
fn caller_limit_comes_from_a_field_or_is_warned_of() {
    let window = "algorithm = 'fixed_window'\nlimit = 1\nwindow = '1m'";
    let policies = format!("[[policy]]\nname = 'p'\n{window}\ncaller_limit = true\n[[policy]]\nname = 'q'\n{window}");
    let rows = ["a,3", "a,3", "a,3", "a,3", "b,", "b,", "c,many"].map(|row| format!("{NOON_US},{row}\n")).concat();
    let folder = Folder::new(&policies).with("log", format!("time,k,plan\n{rows}"));
    let granted = |out: &str| {
        let totals: Value = serde_json::from_str(out).unwrap();
        [0_usize, 1].map(|policy| totals["policies"][policy]["granted"].as_u64().unwrap())
    };
    let Output { out, err, .. } = folder.run("--log log --key k --limit plan -o json --report out.html");
    assert_eq!(granted(&out), [4, 2], "{err}");
    assert!(err.contains("judged the requests without a limit (2) by its own limit of 1"), "{err}");
    assert!(err.contains("skipped 1 line: limit is not a number from 0 to 10^12 (log:8: \"many\")"), "{err}");
    let page = words(&fs::read_to_string(folder.0.path().join("out.html")).unwrap());
    assert!(page.contains("none 4 0") && page.contains("The suggested values ignore"), "{page}");
    let Output { out, err, .. } = folder.run("--log log --key k -o json");
    assert_eq!(granted(&out), [3, 3]);
    assert!(err.contains("policy p has caller_limit, but judged every request by its own limit of 1"), "{err}");
    assert!(folder.run("--log log --key k --limit plan --policy q").err.contains("--limit has no effect"));
}

#[test]
fn first_column_has_one_meaning_in_a_whole_file() {
    let log = |first: &str| format!("198.51.100.1 192.0.2.1 - - {COMBINED}\n{first} 192.0.2.2 - - {COMBINED}");
    for (first, expected, warns) in [
        ("shop.example", ["0 192.0.2.1 1", "0 192.0.2.2 1"], false),
        ("203.0.113.7, 10.0.0.1", ["0 198.51.100.1 1", "0 203.0.113.7 1"], false),
        ("203.0.113.7", ["0 198.51.100.1 1", "0 203.0.113.7 1"], true),
    ] {
        assert_eq!(requests(log(first), "--key ip"), expected);
        assert_eq!(notes(&log(first), "--key ip").contains("start with two addresses"), warns, "{first}");
    }
}

#[test]
fn keys_get_their_plans_from_a_file_or_a_field() {
    let policies = "[[policy]]\nname = 'm'\nalgorithm = 'fixed_window'\nlimit = 1\ncalendar = 'month'\n\
                    [[plan]]\nname = 'pro'\nlimits.m = { limit = 9 }";
    let folder = Folder::new(&format!("{POLICIES}{policies}"))
        .with("log", "time,k,tier\n2026-03-12,a,basic\n2026-03-10,a,pro\n2026-03-11,a,")
        .with("keys", "key,plan,scheduled_at\na,pro,2026-03-11")
        .with("others", "key,plan\nb,pro");
    for (flags, limits, warning) in [
        ("m", [1, 1, 1], Some("the plans are unused")),
        ("m --assignments others", [1, 1, 1], Some("the plans are unused")),
        ("m --assignments keys", [9, 1, 1], None),
        ("p --assignments keys", [1, 1, 1], None),
        ("m --plan tier", [9, 9, 1], Some("log:2: no plan is named \"basic\"")),
    ] {
        let Output { out, err, .. } = folder.run(&format!("--log log --key k -o jsonl --policy {flags}"));
        let found = out.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["limit"].clone());
        assert_eq!(Vec::from_iter(found), limits, "{flags}: {err}");
        assert_eq!(err.contains(warning.unwrap_or("warning")), warning.is_some(), "{flags}: {err}");
    }
}

/// The method and the URL of some requests, whose keys are `a`, `b` and so on.
const ROUTES: [(&str, &str); 6] = [
    ("GET", "/search"),
    ("GET", "/search?q=/items"),
    ("POST", "https://example.com/search?page=2&q=x"),
    ("GET", "/searches"),
    ("GET", "/users/7/posts?next=/search"),
    ("HEAD", "/health"),
];

/// Returns `header`, and a line for each of [`ROUTES`] that follows `template`.
fn route_log(header: &str, template: &str) -> String {
    let line = |((method, url), key): ((&str, &str), char)| {
        template.replace("METHOD", method).replace("URL", url).replace("KEY", &key.to_string()) + "\n"
    };
    header.to_owned() + &ROUTES.into_iter().zip('a'..).map(line).collect::<String>()
}

fn route_table() -> String {
    route_log("time,user,method,url\n", "2026-03-02T12:00:00Z,KEY,METHOD,URL")
}

fn selected_keys(log: &str, flags: &str) -> String {
    requests(log, &format!("--key user {flags}")).iter().map(|request| request.split(' ').nth(1).unwrap()).collect()
}

#[test]
fn condition_selects_a_route_in_every_format() {
    let common = r#"192.0.2.1 - KEY [02/Mar/2026:12:00:00 +0000] "METHOD URL HTTP/1.1" 200 5"#;
    let json = r#"{"time": "2026-03-02T12:00:00Z", "user": "KEY", "http": {"request": "METHOD URL HTTP/2.0"}}"#;
    for (log, flags) in [
        (route_log("", common), "--where path=/search"),
        (
            route_log("", common),
            "--where url=/search --cost status --limit bytes --plan host --trusted-proxies 10.0.0.0/8",
        ),
        (route_log("", json), "--where http.request=/search"),
        (route_table(), "--where URL=/search"),
        (route_log("#Fields: date time user cs-uri\n", "2026-03-02 12:00:00 KEY URL"), "--where cs-uri=/search"),
        (route_log("", "1772452800;KEY;URL"), "--pattern ^(?<time>.*);(?<user>.*);(?<to>.*) --where to=/search"),
    ] {
        assert_eq!(selected_keys(&log, flags), "abc", "{flags}");
    }
}

#[test]
fn condition_matches_escaped_text() {
    let urls = ["/खोज", "/%E0%A4%96%E0%A5%8B%E0%A4%9C?q=1", r"/\xE0\xA4\x96\xE0\xA5\x8B\xE0\xA4\x9C", "/%FF"];
    let rows = urls.iter().zip('a'..).map(|(url, key)| format!("2026-03-02T12:00:00Z,{key},{url}\n"));
    assert_eq!(selected_keys(&format!("time,user,url\n{}", rows.collect::<String>()), "--where url=/खोज"), "abc");
}

#[test]
fn conditions_have_alternatives_wildcards_and_negation() {
    for (conditions, keys) in [
        ("url=/search*", "abcd"),
        ("url=/users/*/posts,/health", "ef"),
        ("url=/search?*q=*", "bc"),
        ("url=*search*search*,*s*r*h", "ae"),
        ("url!=/health,/search", "de"),
        ("url=/search --where method=get", "ab"),
        ("url=/search --log-where method!=GET", "c"),
    ] {
        assert_eq!(selected_keys(&route_table(), &format!("--where {conditions}")), keys, "{conditions}");
    }
}

#[test]
fn lines_that_are_left_out_are_counted_and_still_settle_the_date_order() {
    let log = "time,user,path\n02/03/2026 12:00,a,/search\n13/03/2026 12:00,,/items\n13/03/2026 12:01,b,-\n";
    let folder = Folder::new(POLICIES).with("log", log);
    let Output { out, err, .. } = folder.run("--log log --key user --where path=/search --report page.html");
    let summary = "selected 1 of 3 requests: path=/search";
    assert!(out.contains(summary) && out.contains("2026-03-02") && !out.contains("skipped"), "{out}{err}");
    assert_eq!(err, "");
    assert!(fs::read_to_string(folder.0.path().join("page.html")).unwrap().contains(summary));
    for (condition, counts) in [("path=", [1, 2]), ("path!=", [2, 1]), ("path=*", [2, 1])] {
        let totals: Value =
            folder.run(&format!("--log log --key user --where {condition} -o json")).out.parse().unwrap();
        assert_eq!([&totals["selected"], &totals["left_out"]], counts, "{condition}");
    }
}

#[test]
fn mistaken_condition_is_loud() {
    let folder = Folder::new(POLICIES).with("log", route_table());
    for (conditions, code, message) in [
        ("ulr=/search", 1, r#"there is no column "ulr"; the columns are"#),
        (
            "method=GET --where url=/serach",
            1,
            r#"no request has url=/serach; the first values of "url" are "/search", "#,
        ),
        ("url=/search --where url=/health", 1, "no request meets all of url=/search and url=/health"),
        ("url=/search,/helth", 0, r#"warning: no request matches "/helth""#),
        ("url!=/helth", 0, r#"warning: no request matches "/helth""#),
        ("url", 2, "expected FIELD=VALUES"),
        ("time>=5", 2, "expected FIELD=VALUES"),
    ] {
        let output = folder.run(&format!("--log log --key user --where {conditions}"));
        assert!(output.code == code && output.err.contains(message), "{conditions}: {}", output.err);
    }
    assert_eq!(folder.run("--trace log --where url=/search").code, 2);
}

#[test]
fn where_selects_rows_if_there_are_assignments() {
    let policies = format!("{POLICIES}\n[[plan]]\nname = 'pro'\nlimits.p = {{ capacity = 9 }}");
    let folder = Folder::new(&policies)
        .with("log", "time,user,status\n1772452800,a,200\n1772452801,b,200\n1772452802,c,404\n")
        .with("plans.csv", "key,plan,status\na,pro,Past due\nb,pro,canceled\n");
    let run = |flags: &str| folder.run(&format!("--log log --key user --assignments plans.csv -o jsonl {flags}"));
    let limits = |flags| {
        Vec::from_iter(run(flags).out.lines().map(|line| line.parse::<Value>().unwrap()["limit"].as_u64().unwrap()))
    };
    assert_eq!(limits("--where status=past_due"), [9, 1, 1]);
    assert_eq!(limits("--where status=past_due --log-where status=2*"), [9, 1]);
    assert_eq!(run("--where status!=canceled").code, 2);
}
