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
    let utf16: Vec<u8> = csv.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let logs: [&[u8]; 12] = [
        "#Version: 1.0\n#Fields: date time user-id tokens\n2026-03-02\t12:00:01.5\tJü, €\t1200\n2026-03-02\t12:00:00\t7\t2".as_bytes(),
        csv.as_bytes(),
        &utf16,
        &gzip(&format!("\u{feff}{}", csv.replace('\n', "\r\n"))),
        &csv.replace('\n', "\r").into_bytes(),
        b"sep=;\nExport;;\n;;\nZeit;USER_ID;tokens\n02.03.2026 12:00:01,5;J\xfc, \x80;1200,0\n2.3.26 12:00;7;2\n;;",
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
