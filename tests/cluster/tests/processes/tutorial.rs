//! The README, the tutorial, and the pages on paid quotas, credits and production controls print what they show.

use quorate_tests::harness::command;
use quorate_tests::wait::until_ok;

use crate::reader::{DEADLINE_MS, Reader, is_machine_idle, matches, read};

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
$ quorate plan assign globex pro --at 2099-01-01T00:00:00Z --as-of 2026-03-20T10:00:00Z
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn production_controls_print_what_the_page_shows() {
    let mut reader = Reader::new();
    reader.start("quorated dev").await;
    let policies = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/protect-an-api/policies.toml");
    let applied = reader.run(&format!("quorate policy apply --yes '{policies}'"));
    assert_eq!(applied.code, 0, "{applied:?}");
    let mut service = command("protect-an-api");
    let (_, port) = reader.service_address.split_once(':').expect("the address has a port");
    service.env("PORT", port).env("QUORATE_ENDPOINTS", reader.dev().endpoints());
    if !is_machine_idle() {
        service.env("QUORATE_DEADLINE_MS", DEADLINE_MS);
    }
    reader.serve(service).await;
    reader.follow(&read("docs/controls.md")).await.unwrap_or_else(|difference| panic!("{difference}"));
}
