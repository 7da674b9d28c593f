//! An operator's questions about single keys, answered through the CLI: who is denied, why, and how to help.

use quorate_tests::harness::Cluster;
use quorate_tests::harness::binaries::binary;
use quorate_tests::harness::operator::init_cluster;
use quorate_tests::harness::tool::{ProgramOutput, run};
use serde_json::json;

const POLICIES: &str = r#"
[[policy]]
name = "api"
algorithm = "token_bucket"
capacity = 2
refill = "1/d"
[[policy]]
name = "login"
algorithm = "sliding_log"
limit = 1
window = "1h"
block_for = "2h"
[[policy]]
name = "plan"
algorithm = "sliding_log"
limit = 5
window = "1d"
caller_limit = true
[[policy]]
name = "jobs"
algorithm = "concurrency"
limit = 1
ttl = "1h"
[[policy]]
name = "counters"
algorithm = "sliding_log"
limit = 5
window = "1d"
caller_limit = true
[[policy]]
name = "trial"
algorithm = "sliding_log"
limit = 5
window = "1d"
mode = "shadow"
"#;

const ALICE: &str = "{acme}|alice";

/// The CLI, pointed at one cluster.
struct Operator(String);

impl Operator {
    /// Runs a command line whose words are separated by single spaces, and asserts its exit code.
    fn run(&self, code: i32, line: &str) -> ProgramOutput {
        let output = run("quorate", ["--endpoints", &self.0, "--timeout", "30s"].into_iter().chain(line.split(' ')));
        assert_eq!(output.code, code, "{line}: {output:?}");
        output
    }

    fn says(&self, code: i32, line: &str, expected: &[&str]) {
        let ProgramOutput { stdout, stderr, .. } = self.run(code, line);
        let printed = stdout + &stderr;
        assert!(expected.iter().all(|text| printed.contains(text)), "{line}: {printed}");
    }

    fn json(&self, line: &str) -> serde_json::Value {
        self.run(0, &format!("-o json {line}")).json()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operator_finds_explains_and_helps_a_denied_key() {
    let cluster = Cluster::start(3);
    let admin = init_cluster(cluster.endpoints(), Some(3)).await;
    let file = quorate_core::policy::file::parse_file(POLICIES, "policies").expect("the policies are valid");
    admin.policies().apply(file.defs).await.expect("the policies are applied");
    let operator = Operator(cluster.endpoints().join(","));
    finds_and_explains(&operator);
    does_not_judge_by_a_limit_that_callers_replace(&operator);
    overrides_and_adjusts(&operator);
    lifts_a_block(&operator);
    runs_a_command_under_a_permit(&operator);
    warns_of_commands_without_effect(&operator);
}

fn finds_and_explains(operator: &Operator) {
    let searches = [format!("explain {ALICE}"), "keys top --denied".into()];
    let points_to_the_logs = |line: &String| operator.run(0, line).stderr.contains("logging.denied_keys");
    assert!(searches.iter().all(points_to_the_logs));
    for code in [0, 0, 8, 8] {
        operator.run(code, &format!("check api {ALICE}"));
    }
    assert!(!searches.iter().any(points_to_the_logs));
    operator.run(0, "check api bob\u{1b}[31m");
    let top = operator.json("keys top --denied --window 1h");
    let alice =
        json!({"policy": "api", "key": ALICE, "checks": 4, "checks_error": 0, "denials": 2, "denials_error": 0});
    assert_eq!(top["keys"], json!([alice]));
    operator.says(0, "keys top --window 1h", &["5 checked, 2 denied", "bob\\u001b[31m", "not counted: cached denials"]);
    operator.says(
        0,
        &format!("explain {ALICE}"),
        &["would be denied, because the limit is used up", "0 of 2", "2 recently"],
    );
    operator.says(0, "explain alice", &["has no usage", "did you mean '{acme}|alice'?"]);
    operator.says(0, "reset api alice", &["had no state", "did you mean '{acme}|alice'?"]);
    operator.run(6, "explain alice --policy nope");
    operator.says(0, "adjust api alice -1", &["had no usage; did you mean '{acme}|alice'?"]);
    operator.says(0, "override set api alice --capacity 9", &["had no usage; did you mean '{acme}|alice'?"]);
    operator.says(0, "override set api alice --capacity 0 --for 1h", &["set the replaced override (capacity 9) again"]);
    operator.says(0, "reset api alice", &["had no state", "it keeps its override: capacity 0 until"]);
    operator.run(0, "override rm api alice");
    operator.says(0, "override set api *@example.org --capacity 9", &["has a *, which is not a wildcard"]);
    operator.run(0, "override rm api *@example.org");

    operator.run(0, "check plan bulk --cost 3");
    operator.run(8, "check plan bulk --cost 3");
    operator.says(0, "explain bulk", &["allowed if its caller supplies a limit above 3", "5 at the last denial"]);
    operator.run(8, "check api large --cost 3");
    operator.says(0, "explain large", &["would be allowed at cost 1, but not at cost 3"]);
}

fn does_not_judge_by_a_limit_that_callers_replace(operator: &Operator) {
    operator.run(0, "check plan globex --caller-limit 10000 --cost 8501");
    for (line, expected) in [("explain globex", "a limit above 8,501"), ("adjust plan globex 5", "8,506 used")] {
        let ProgramOutput { stdout, stderr, .. } = operator.run(0, line);
        let printed = stdout + &stderr;
        let misleads = ["denied", "of 5", " over ", "quorate reset"].iter().any(|text| printed.contains(text));
        assert!(printed.contains(expected) && !misleads, "{line}: {printed}");
    }
    assert_eq!(operator.json("explain globex")["policies"][0]["used"], 8_506);
    operator.says(0, "override set plan globex --limit 9000", &["replaces the limit that callers supply"]);
    operator.says(0, "adjust plan globex 4", &["490 of 9,000 left"]);
    operator.run(0, "override rm plan globex");
}

fn overrides_and_adjusts(operator: &Operator) {
    operator.says(1, &format!("override set api {ALICE} --limit 20"), &["capacity"]);
    let set = operator.json(&format!("override set api {ALICE} --capacity 20 --for 24h --reason launch"));
    assert_eq!((&set["capacity"], &set["given_back"]), (&json!(20), &json!(18)));
    assert_eq!(operator.json(&format!("check api {ALICE}"))["limits"][0]["remaining"], 17);
    operator.says(0, "override ls", &[ALICE, "capacity 20", "launch"]);
    assert_eq!(operator.json(&format!("explain {ALICE}"))["policies"][0]["override"]["until_us"], set["until_us"]);
    operator.says(0, &format!("adjust api {ALICE} 7"), &["charged 7; 10 of 20 left"]);
    assert_eq!(operator.json(&format!("adjust api {ALICE} -3"))["remaining"], 13);
    operator.says(0, &format!("adjust api {ALICE} 20"), &["0 of 20 left", "the key is 7 over its limit"]);
    operator.says(0, &format!("explain {ALICE}"), &["0 of 20, and 7 over the limit"]);
    operator.run(0, &format!("override rm api {ALICE}"));
    operator.says(6, &format!("override rm api {ALICE}"), &["has no override"]);
    let set = operator.json(&format!("override set api {ALICE} --capacity 10x --refill 10x --until reset"));
    assert!(set["capacity"] == 20 && set["rate_units"] == 10 && set["until_us"].is_i64(), "{set}");
    operator.run(0, &format!("override rm api {ALICE}"));
    operator.says(1, "override set plan acme --limit 10x", &["has caller_limit"]);
    assert_eq!(operator.json("override ls"), json!({"overrides": []}));

    assert_eq!(operator.json("check plan acme --caller-limit 500")["limits"][0]["remaining"], 499);
    operator.run(0, "override set plan acme --limit 0 --for 1h");
    operator.says(0, "explain acme", &["because the limit is 0; its override ends in"]);
    operator.says(0, "override set plan acme --window 1h", &["window 1h until it is removed"]);
    operator.run(0, "override rm plan acme");
    operator.says(1, "check api acme --caller-limit 500", &["caller_limit"]);
}

fn lifts_a_block(operator: &Operator) {
    operator.run(0, "check login kim");
    operator.says(8, "check login kim", &["retry after 2h"]);
    operator.says(0, "explain kim", &["because the key is blocked", "`quorate unblock` lifts the block"]);
    operator.says(0, "override set login kim --limit 10", &["the key is still blocked until"]);
    operator.says(0, "adjust login kim -1", &["the key is still blocked until"]);
    assert_eq!(operator.json("reset login kim")["had_state"], true);
    operator.run(0, "check login kim");
}

fn runs_a_command_under_a_permit(operator: &Operator) {
    let quorate = format!("{} --endpoints {}", binary("quorate").display(), operator.0);
    // The inner command finds the only permit taken, and the outer one passes its exit code on.
    operator.says(8, &format!("permit jobs acme -- {quorate} permit jobs acme -- true"), &["denied; retry after"]);
    operator.says(0, &format!("permit jobs acme -- {quorate} explain acme"), &["because all permits are in use"]);
    operator.says(1, "permit jobs acme -- /no/such/program", &["cannot run /no/such/program"]);
    operator.says(0, "permit jobs acme --wait 1m -- echo exported", &["exported"]);
    assert_eq!(operator.json("peek jobs acme")["limits"][0]["remaining"], 1);
}

fn warns_of_commands_without_effect(operator: &Operator) {
    let warns = |line: &str, expected: &str| {
        let stderr = operator.run(0, line).stderr;
        assert!(stderr.contains(expected), "{line}: {stderr}");
    };
    let is_silent = |line: &str| assert_eq!(operator.run(0, line).stderr, "", "{line}");
    let lines = [
        "block api KEY 1h",
        "unblock api KEY",
        "reset api KEY",
        "adjust api KEY 1",
        "override set api KEY --unlimited",
        "explain KEY",
        "erase KEY --dry-run",
        "plan revision KEY",
        "check api ann --limit api KEY 1",
        "reserve api KEY",
    ];
    for (number, line) in lines.iter().enumerate() {
        warns(&line.replace("KEY", &format!("2001:db8:1:2::a{number}")), "count as '2001:db8:1:2::/64'");
    }
    is_silent("block api 2001:db8:7:7::/64 1h");
    warns("block api 203.0.113.0/24 1h", "does not stand for its addresses");
    operator.run(0, "check api 198.51.100.0/24");
    is_silent("block api 198.51.100.0/24 1h");
    warns("block api 198.51.100.7 1h", "did you mean '198.51.100.0/24'?");
    warns("override set trial ann --limit 0", "policy trial is not enforced");

    operator.run(0, "check counters {LIMITER/ann/5/1/hour}/499");
    warns("block counters {LIMITER/ann/5/1/hour}/499 1d", "for all periods, use 'LIMITER/ann/5/1/hour'");
    warns("block counters ann 1d", "did you mean 'LIMITER/ann/5/1/hour'?");
    is_silent("block counters LIMITER/ann/5/1/hour 1d");
    warns("block counters 192.0.2.1 1d", "the adapters' keys have more parts");
    warns("block counters globex 1d", "did you mean the policy plan?");
}
