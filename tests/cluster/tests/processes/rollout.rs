//! An operator's rollout on a real cluster: diff, apply with overrides, log, get and rollback.

use std::fs;

use quorate_tests::harness::dev::Dev;
use quorate_tests::harness::ports::three_ports;

const FIRST: &str = r#"
policy = [{ name = "api", algorithm = "fixed_window", limit = 100, calendar = "year" }]
override = [{ policy = "api", key = "acme", limit = 1000, reason = "enterprise" }]
"#;
const SECOND: &str = r#"
policy = [
    { name = "api", algorithm = "fixed_window", limit = 10, calendar = "year", block_for = "1m" },
    { name = "jobs", algorithm = "concurrency", limit = 3, ttl = "30s" },
]
override = [
    { policy = "api", key = "acme", limit = 2000 },
    { policy = "api", key = "trial", unlimited = true, until = 2020-01-01T00:00:00Z },
]
"#;
const ORPHAN: &str = r#"override = [{ policy = "apu", key = "acme", limit = 5 }]"#;
const ONLY_OVERRIDES: &str = r#"override = [{ policy = "api", key = "small", limit = 5 }]"#;

/// The commands, each with its exit code and output. `…` stands for text that varies.
const TRANSCRIPT: &str = "\
$ policy apply -f first.toml: 0
added  api
added  override api acme: limit 1,000 until it is removed (enterprise)
api: next reset at …-01-01 00:00:00 UTC, in …
policy set 2 is active on every shard
$ policy diff -f first.toml: 0
no changes from policy set 2 to first.toml
$ policy diff -f second.toml: 0
from policy set 2 to second.toml:
changed  api: limit 100 → 10, block_for - → 1m
added    jobs: concurrency, 3 at once, ttl 30s
changed  override api acme: limit 1,000 until it is removed (enterprise) → limit 2,000 until it is removed
$ policy apply -f orphan.toml: 1
quorate: orphan.toml:1: override: there is no policy \"apu\" in the file or in the cluster
$ policy apply -f second.toml --dry-run: 0
…
ended    override api trial: unlimited until 2020-01-01 00:00:00 UTC
…
nothing was changed: this was a dry run against policy set 2
$ peek api acme -o json: 0
…\"limit\":1000,…
$ policy apply -f second.toml -m stricter\u{7}: 0
…
policy set 3 is active on every shard
$ peek api acme -o json: 0
…\"limit\":2000,…
$ policy get api --version 2: 0
[[policy]]
name = \"api\"
…limit = 100
…
$ policy get jobs --version 2: 6
quorate: policy set 2 has no policy named jobs
$ policy rm api: 2
quorate: warning: removing policy api …; this also removes 1 override, which a rollback does not restore
…
$ policy rollback: 2
quorate: rollback to policy set 2
quorate: warning: removing policy jobs discards the usage…
quorate: this command needs confirmation, …
$ policy rollback --to 9: 6
…
$ policy rollback --yes -m oops: 0
…changed    api: limit 10 → 100, block_for 1m → -
removed    jobs
…
policy set 4 is active on every shard
quorate: …removing policy jobs discards the usage…
quorate: overrides are not rolled back; …
$ policy diff 2 4: 0
no changes from policy set 2 to policy set 4
$ policy diff: 0
from policy set 3 to policy set 4:
changed  api: limit 10 → 100, block_for 1m → -
removed  jobs: concurrency, 3 at once, ttl 30s
$ policy log jobs: 0
SET  WHEN … WHO … CHANGED
  4  … UTC  anonymous from 127.0.0.1  removed jobs: concurrency, 3 at once, ttl 30s
…
  3  … UTC  anonymous from 127.0.0.1  added jobs: concurrency, 3 at once, ttl 30s
…  message: stricter\\u0007
$ policy log job: 6
quorate: no recent change concerns a policy named job
$ policy log: 0
SET  WHEN … WHO … CHANGED
  4  … UTC  anonymous from 127.0.0.1  changed api: limit 10 → 100, block_for 1m → -
…  removed jobs: concurrency, 3 at once, ttl 30s
…  message: rollback to set 2: oops
  3  …  message: stricter\\u0007
  2  …  added api: fixed_window, 100 per year (UTC)
  1  …
$ policy apply -f overrides.toml -m lost: 0
added  override api small: …
quorate: warning: --message is not recorded, because overrides.toml has no policies; give each override a `reason`
";

/// Returns whether `text` is `pattern` with any text in place of each `…`.
fn matches(text: &str, pattern: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('…') else { return text == pattern };
    let (middle, end) = rest.rsplit_once('…').unwrap_or(("", rest));
    let inner = text.strip_prefix(start).and_then(|text| text.strip_suffix(end));
    inner.and_then(|inner| middle.split('…').try_fold(inner, |text, part| Some(text.split_once(part)?.1))).is_some()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_is_previewed_logged_and_rolled_back() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let dev = Dev::start(directory.path(), three_ports());
    dev.answers().await;
    let here = format!("{}/", directory.path().display());
    for (name, text) in
        [("first.toml", FIRST), ("second.toml", SECOND), ("orphan.toml", ORPHAN), ("overrides.toml", ONLY_OVERRIDES)]
    {
        fs::write(directory.path().join(name), text).expect("a file can be written");
    }
    for step in TRANSCRIPT.split("$ ").skip(1) {
        let (command, expected) = step.split_once(": ").expect("a command ends with a colon");
        let path = |word: &str| if word.ends_with(".toml") { format!("{here}{word}") } else { word.to_owned() };
        let words: Vec<String> = command.split(' ').map(path).collect();
        let output = dev.quorate(&words.iter().map(String::as_str).collect::<Vec<_>>());
        let printed = format!("{}\n{}{}", output.code, output.stdout, output.stderr).replace(&here, "");
        assert!(matches(&printed, expected), "quorate {command}: expected\n{expected}\nbut got\n{printed}");
    }
}
