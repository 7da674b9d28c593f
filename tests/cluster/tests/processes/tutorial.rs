//! Follows the README, the tutorial and the pages on paid quotas and credits, taking the files, the commands and their
//! output from the page. Needs `sh`, `curl` and `python3`.
//!
//! | block | what the test does |
//! |---|---|
//! | `sh` | starts the cluster or the service, on free ports |
//! | `toml`, `python` | writes the file that the first line names |
//! | `console` | runs each `$ ` command, and compares its output with the lines below it, in which `…` is any text |
//! | `text` | nothing: these blocks show output that differs from run to run |
//!
//! The test allows for a busy machine. With `QUORATE_IDLE=1`, it keeps the default deadlines and repeats no failed check.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use quorate_tests::harness::binaries::binary;
use quorate_tests::harness::command;
use quorate_tests::harness::dev::Dev;
use quorate_tests::harness::ports::three_ports;
use quorate_tests::harness::tool::end;
use quorate_tests::wait::{until, until_ok};
use tempfile::TempDir;
use tokio::net::TcpStream;

/// The addresses that the page gives the service and the HTTP API.
const SERVICE: &str = "127.0.0.1:3000";
const HTTP_API: &str = "127.0.0.1:8080";
/// The deadline of an example's checks and of the CLI, generous enough for a heavily loaded test machine.
const DEADLINE_MS: &str = "60000";
/// Maximum number of tries of a section that depends on timing.
const ATTEMPTS: usize = 5;

/// The reader's working directory, and the programs in their other terminals.
struct Reader {
    dev: Option<Dev>,
    service: Option<tokio::process::Child>,
    service_address: String,
    directory: TempDir,
}

impl Reader {
    fn new() -> Reader {
        let directory = tempfile::tempdir().expect("a temporary directory");
        Reader { dev: None, service: None, service_address: format!("127.0.0.1:{}", three_ports()), directory }
    }

    fn dev(&self) -> &Dev {
        self.dev.as_ref().expect("the page starts the cluster first")
    }

    /// Follows the code blocks of `section`. Fails at the first output that differs from the page.
    async fn follow(&mut self, section: &str) -> Result<(), String> {
        for block in section.split("```").skip(1).step_by(2) {
            match block.split_once('\n').expect("a block has lines") {
                ("sh", lines) => {
                    for line in lines.lines() {
                        self.start(line).await;
                    }
                }
                ("toml" | "python", text) => {
                    let name = text.lines().next().and_then(|line| line.strip_prefix("# "));
                    let file = self.directory.path().join(name.expect("the first line names the file"));
                    fs::write(file, self.with_test_ports(text)).expect("a file can be written");
                }
                ("console", transcript) => {
                    for step in format!("\n{transcript}").split("\n$ ").skip(1) {
                        let (line, shown) = split_command(step);
                        self.compare(line, shown).await?;
                    }
                }
                ("text", _) => {}
                (language, _) => panic!("the test cannot follow a `{language}` block"),
            }
        }
        Ok(())
    }

    /// Follows `section` until its output is as shown, and runs the script `undo` after each difference that `may_retry`.
    async fn follow_with_retries(&mut self, section: &str, may_retry: impl Fn(&str) -> bool, undo: &str) {
        let mut differences = Vec::new();
        while let Err(difference) = self.follow(section).await {
            let retries = may_retry(&difference);
            differences.push(difference);
            assert!(retries && differences.len() < ATTEMPTS, "{}", differences.join("\n"));
            let printed = self.shell(&format!("{undo} && echo undone"));
            assert!(printed.ends_with("undone\n"), "{printed}");
        }
    }

    /// Starts the program that `line` leaves running in a terminal, and waits until it serves.
    async fn start(&mut self, line: &str) {
        if matches!(line, "quorated dev" | "target/debug/quorated dev") {
            let dev = self.dev.insert(Dev::start(self.directory.path(), three_ports()));
            until("dev prints its banner", || async { dev.printed().contains("Ctrl-C").then_some(()) }).await;
        } else if let Some(script) = line.strip_prefix("python3 ") {
            let mut service = Command::new("python3");
            service.arg(script).current_dir(self.directory.path()).stderr(Stdio::null());
            self.serve(service).await;
        } else if let Some(program) = line.strip_prefix(&format!("LISTEN={SERVICE} target/debug/")) {
            let mut service = command(program);
            service.env("QUORATE_ENDPOINTS", self.dev().endpoints()).env("LISTEN", &self.service_address);
            if !is_machine_idle() {
                service.env("DEADLINE_MS", DEADLINE_MS);
            }
            self.serve(service).await;
        } else {
            // The harness builds and finds the programs itself.
            assert!(line.starts_with("cargo build ") || line.starts_with("export PATH="), "cannot follow `{line}`");
        }
    }

    async fn serve(&mut self, service: Command) {
        let mut service = tokio::process::Command::from(service);
        self.service = Some(service.stdout(Stdio::null()).kill_on_drop(true).spawn().expect("the service starts"));
        until("the service listens", || async { TcpStream::connect(&self.service_address).await.ok() }).await;
    }

    /// Runs `line`, and compares its output with `shown`.
    async fn compare(&self, line: &str, shown: &str) -> Result<(), String> {
        let pid = if line.contains("PID") { self.leader_pid().await } else { String::new() };
        let script = line.replace("PID", &pid);
        let differs = |printed: &str| format!("`{line}` printed:\n{printed}\nbut the page shows:\n{shown}");
        // The service may repeat a cached denial for a moment after a policy change, and the HTTP API times out on a
        // busy machine. The page shows a status only where a repeat of the request does no harm.
        let printed = until_ok("the answer is current", || async {
            let printed = self.shell(&script);
            let is_unexpected = |status| status_of(&printed) == Some(status) && status_of(shown) != Some(status);
            if is_unexpected("429") || (is_unexpected("503") && !is_machine_idle()) {
                Err(differs(&printed))
            } else {
                Ok(printed)
            }
        })
        .await;
        if matches(shown.trim(), printed.trim()) { Ok(()) } else { Err(differs(&printed)) }
    }

    /// Returns `text` with the test's addresses in place of the page's.
    fn with_test_ports(&self, text: &str) -> String {
        let banner = self.dev().printed();
        let http_api = banner.split_once("/v1/check").and_then(|(before, _)| before.rsplit_once("http://"));
        let as_python = |address: &str| format!("\"{}", address.replace(':', "\", "));
        let text = text.replace(SERVICE, &self.service_address);
        let text = text.replace(&as_python(SERVICE), &as_python(&self.service_address));
        text.replace(HTTP_API, http_api.expect("the banner shows the HTTP API").1)
    }

    /// Runs `script` against the test's ports, and returns what a terminal would show.
    fn shell(&self, script: &str) -> String {
        let script = self.with_test_ports(script);
        let programs = binary("quorate").with_file_name("");
        let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap_or_default());
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("exec 2>&1; {script}")]).current_dir(self.directory.path()).env_clear();
        shell.env("PATH", path).env("HOME", self.directory.path()).env("QUORATE_ENDPOINTS", self.dev().endpoints());
        if !is_machine_idle() {
            shell.env("QUORATE_TIMEOUT", format!("{DEADLINE_MS}ms"));
        }
        end(&mut shell).stdout.replace('\r', "")
    }

    /// Returns the process ID of the node that leads the shard of `alice`, once the cluster is healthy.
    async fn leader_pid(&self) -> String {
        let dev = self.dev();
        until("the shard has a leader", || async {
            let ask = |arguments: &[&str]| Some(dev.quorate(arguments)).filter(|output| output.code == 0);
            let status = ask(&["cluster", "status", "-o", "json"])?.json();
            let shard = ask(&["peek", "login", "alice", "-o", "json"])?.json()["receipt"]["shard"].take();
            let leader = &status["shards"].as_array()?.iter().find(|group| group["id"] == shard)?["leader"];
            let node = format!("n{} ", leader.as_u64()?);
            let printed = dev.printed();
            let (_, pid) =
                printed.lines().rev().filter(|line| line.contains(&node)).find_map(|line| line.split_once("pid "))?;
            Some(pid.chars().take_while(char::is_ascii_digit).collect())
        })
        .await
    }
}

/// Splits a step of a transcript into its command and its output. A command goes on while a single quote is open.
fn split_command(step: &str) -> (&str, &str) {
    let mut ends = step.match_indices('\n').map(|(at, _)| at);
    let end = ends.find(|at| step[..*at].matches('\'').count().is_multiple_of(2));
    step.split_at(end.unwrap_or(step.len()))
}

/// Returns the status of the HTTP response that `output` starts with.
fn status_of(output: &str) -> Option<&str> {
    output.trim_start().strip_prefix("HTTP/")?.split(' ').nth(1)
}

fn is_machine_idle() -> bool {
    std::env::var_os("QUORATE_IDLE").is_some()
}

fn read(path: &str) -> String {
    let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    fs::read_to_string(root.join(path)).expect("the file can be read")
}

/// Returns true if `text` equals `pattern`, in which `…` stands for any text.
fn matches(pattern: &str, text: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('…') else { return pattern == text };
    let Some(text) = text.strip_prefix(start) else { return false };
    (0..=text.len()).any(|skipped| text.get(skipped..).is_some_and(|text| matches(rest, text)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readme_commands_get_a_429_and_a_warning_if_unoptimized() {
    let (mut reader, page) = (Reader::new(), read("README.md"));
    let block = page.split("```").find_map(|block| block.strip_prefix("console\n$ "));
    let (line, shown) = block.and_then(|block| block.split_once('\n')).expect("the README shows a command");
    reader.start("target/debug/quorated dev").await;

    // A check can time out on a busy machine, so each attempt starts with an unused key.
    until_ok("the output is the README's", || async {
        reader.shell("quorate reset login alice");
        let printed = reader.shell(line);
        let grants = printed.matches("HTTP/1.1 200").count();
        let is_shown = grants == 5 && matches(shown.trim(), printed.trim());
        assert!(is_shown || !is_machine_idle(), "{printed}");
        if is_shown { Ok(()) } else { Err(printed) }
    })
    .await;

    let bench = reader.dev().quorate(&["bench", "--policy", "per-user", "--checks", "1", "-o", "json"]);
    assert_eq!(bench.json()["policy"], "per-user");
    for printed in [reader.dev().printed(), reader.shell("cat data/n1/quorated.log"), bench.stderr] {
        let warns = matches("…this build is unoptimized…`cargo build --profile dist --locked`…", &printed);
        assert_eq!(warns, cfg!(debug_assertions), "{printed}");
    }
}

/// The forfeit that the page on escrow describes. The tag puts both keys on the shard of `alice`.
const FORFEIT: &str = r#"```toml
# search.toml
policy = [{ name = "search", algorithm = "sliding_log", limit = 1000, window = "1h", escrow = "5%" }]
```
```console
$ quorate policy apply -f search.toml
added  search
…
$ for i in 1 2 3 4 5; do quorate check search '{alice}|1' > /dev/null; done; kill -9 PID
$ quorate explain '{alice}|2' --policy search
search {alice}|2: would be allowed
  policy     sliding_log, 1,000 in 1h, escrow 5%
  remaining  950 of 1,000
  resets     in …
  forfeit    after a leader's crash, unused keys of this shard are 50 short
…
```"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tutorial_commands_print_what_the_page_shows() {
    let (mut reader, page) = (Reader::new(), read("docs/tutorial.md"));
    let (set_up, rest) = page.split_once("Get a 429\n").expect("the page has this heading");
    let (exports, rest) = rest.split_once("Explain a denial\n").expect("the page has this heading");
    reader.follow(set_up).await.unwrap_or_else(|difference| panic!("{difference}"));
    // An export can time out on a busy machine. The pause lets a cached denial expire.
    let has_timed_out = |difference: &str| !is_machine_idle() && difference.contains("no decision");
    let undo = "quorate reset export alice && quorate reset export bob && sleep 1";
    reader.follow_with_retries(exports, has_timed_out, undo).await;
    reader.follow(rest).await.unwrap_or_else(|difference| panic!("{difference}"));

    // A forfeit needs the leader to die within a second of a grant, and a busy machine can miss that. Removing the
    // policy forgets its charges, so each attempt starts fresh.
    reader.follow_with_retries(FORFEIT, |_| true, "quorate policy rm search --yes").await;
}

/// The behavior that the recipe for paid quotas describes without showing it.
const BEYOND_THE_RECIPE: &str = r#"```console
$ sed 's/^limit = 1000$/limit = 0/' plans.toml | quorate policy apply -f -
…
$ quorate plan sync globex free --dry-run
globex: plan free (before: no plan)
nothing was changed: this was a dry run
$ quorate check monthly globex >/dev/null; echo $?
8
$ quorate plan revision globex >revision; quorate plan sync globex free --revision $(cat revision)
globex: plan free (before: no plan)
$ quorate plan sync globex --none --revision $(cat revision) 2>/dev/null; echo $?
7
$ quorate check monthly globex --cost 5
allowed…
$ quorate erase globex </dev/null; echo $?
globex has:
plan free
…so nothing was erased; use --yes to discard them
7
$ quorate erase globex --yes --dry-run -o json
{"key":"globex","dry_run":true,"plan":"free",…{"policy":"monthly","state":true,"overridden":false,"totals":1,"used":5,"lots":0,"balance":0}],…
$ quorate plan assign globex pro --at 2099-01-01 --as-of 2026-03-20T10:00:00Z
globex: plan free (unchanged)
scheduled: plan pro, from 2099-01-01T00:00:00Z
$ quorate plan unschedule globex --as-of 2026-03-20T10:00:00Z
globex: plan free (the change was ignored…
quorate: warning: the key has had a different change with the same as_of…
$ quorate erase nobody
nobody has nothing to erase
```"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_on_paid_quotas_print_what_they_show() {
    let recipe = read("docs/recipes/paid-quotas.md");
    let example = read("examples/paid-quotas/README.md")
        .replace("examples/paid-quotas/", concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/paid-quotas/"));
    // This page shares the example's cluster, whose policies have other names.
    let credits = read("docs/recipes/prepaid-credits.md").replace("quorated dev\n", "");
    for pages in [recipe + BEYOND_THE_RECIPE, example + credits.as_str()] {
        Reader::new().follow(&pages).await.unwrap_or_else(|difference| panic!("{difference}"));
    }
}
