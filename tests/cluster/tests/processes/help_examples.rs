//! Runs the examples in the CLI's help through a shell, apart from those that change the nodes.

use quorate_tests::harness::operator::yearly;
use quorate_tests::harness::tool::run;

use crate::reader::Reader;

/// The commands, in an order in which each finds what it needs.
const COMMANDS: &str = "check,peek,reserve,settle,refund,permit,adjust,explain,block,unblock,false-positive,reset,\
    override set,override ls,override rm,erase,keys top,top,policy validate,policy diff,policy apply,policy ls,\
    policy get,policy log,policy rollback,plan sync,plan assign,plan import,plan members,usage ls,usage get,credits add,\
    credits import,\
    credits void,credits get,credits export,credits reconcile,cluster status,cluster health,node info,snapshot save,\
    snapshot inspect,cert init,cert node,cert client,token create,token revoke,audit,bench,debug bundle,context set,\
    context use";

/// The policies of the manual's recipes that `quorated dev` lacks.
const RECIPES: &str = r#"
[[policy]]
name = "exports"
algorithm = "concurrency"
limit = 1
ttl = "1m"

[[policy]]
name = "monthly"
algorithm = "fixed_window"
limit = 1000
calendar = "month"
record_usage = true
credits = true

[[plan]]
name = "free"
limits.monthly = { limit = 1000 }

[[plan]]
name = "pro"
limits.monthly = { limit = 100000 }
"#;

/// Returns `example` with a real handle, and with the HTTP API in place of the reader's service.
fn completed(reader: &Reader, example: &str) -> String {
    if example.contains("HANDLE") {
        let reserved = reader.dev().quorate(&["reserve", "per-user", "bob", "--cost", "20", "-o", "json"]);
        return example.replace("HANDLE", &reserved.json()["handle"].to_string());
    }
    example.replace("127.0.0.1:3000/items", "127.0.0.1:8080/openapi.json --checks 20")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn examples_in_the_help_succeed() {
    let mut reader = Reader::new();
    reader.start("quorated dev").await;
    reader.write("recipes.toml", RECIPES);
    reader.write("policies.toml", &yearly("example", 1));
    reader.write("customers.csv", "key,plan\ninitech,pro\n");
    reader.write("lots.csv", "key,id,units\ninitech,gift-1,100\n");
    reader.write("export.sh", "#!/bin/sh\n");
    let applied = reader.run("chmod +x export.sh && quorate policy apply recipes.toml");
    assert_eq!(applied.code, 0, "{applied:?}");

    for name in COMMANDS.split(',') {
        let help = run("quorate", name.split(' ').chain(["--help"])).stdout;
        let examples: Vec<&str> = help.lines().filter(|line| line.starts_with("  quorate ")).collect();
        assert!(!examples.is_empty(), "{help}");
        for example in examples {
            let output = reader.run(&completed(&reader, example));
            // A busy machine can make a node unfit, which `cluster status` and `cluster health` report.
            let found_problem = name.starts_with("cluster ") && output.code == 9;
            assert!(output.code == 0 || found_problem, "{example}: {output:?}");
        }
    }
}
