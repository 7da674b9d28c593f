//! Tests of the warnings and of concurrent and interrupted policy updates.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use quorate_client::admin::ClusterPin;
use quorate_core::policy::file as policy_file;
use quorate_core::{AlgorithmDef, Micros, PolicyDef, PolicyVersion, Rate};
use tokio::task::LocalSet;
use tokio::time::sleep;

use super::VersionOrFile;
use super::compare_and_swap::{Preview, RetryOn, update};
use super::warnings::{key_warnings, option_warnings, raised_capacities, removal_warning, with_removal_warning};
use crate::caps::LISTED_ITEMS;
use crate::exit::{Code, Failure};
use crate::global::Global;
use crate::output::Format;
use crate::views::policy::{ChangeView, ChangesView};

fn global() -> Global {
    let cluster = ClusterPin::default();
    let timeout = Duration::from_secs(10);
    Global {
        endpoints: None,
        endpoints_from_flag: false,
        timeout,
        output: Format::Table,
        cluster,
        credentials: Default::default(),
    }
}

fn preview_of(version: u64) -> Preview {
    Preview { version: PolicyVersion(version), differs: true, lost: Vec::new() }
}

async fn decline(lost: &str) -> Result<(), Failure> {
    Err(Failure::usage(lost))
}

fn window_of_100(options: &str) -> Vec<PolicyDef> {
    let text = format!("[[policy]]\nname = 'p'\nalgorithm = 'fixed_window'\nlimit = 100\nwindow = '1s'\n{options}");
    policy_file::parse_file(&text, "file").unwrap().defs
}

#[test]
fn warns_of_an_escrow_that_empties_keys_and_of_a_lease_that_is_never_taken() {
    for options in ["", "escrow = 99", "lease = 0", "max_cost = 1", "lease = 4\nmax_cost = 4"] {
        assert_eq!(option_warnings(&window_of_100(options)), [""; 0], "{options}");
    }
    for (options, start) in [
        ("escrow = '100%'", "the escrow of policy p (100) is at least its limit (100), so one forfeit would empty"),
        ("escrow = 101", "the escrow of policy p (101) is at least its limit (100)"),
        ("lease = '3%'", "the lease of policy p (3) is below 4 units, so no client will take a lease"),
        ("lease = 50\nmax_cost = 3", "the max_cost of policy p (3) is below 4 units"),
    ] {
        let warnings = option_warnings(&window_of_100(options));
        assert!(matches!(&warnings[..], [only] if only.starts_with(start)), "{options}: {warnings:?}");
    }
    let many = option_warnings(&vec![window_of_100("lease = 1").remove(0); LISTED_ITEMS + 2]);
    assert_eq!(many[LISTED_ITEMS..], ["and 2 more about the settings of policies"]);
}

#[test]
fn warns_of_an_escrow_below_a_browsers_burst() {
    let warnings = |capacity: u64, escrow: &str| {
        let text = format!(
            "[[policy]]\nname = 'p'\nalgorithm = 'token_bucket'\ncapacity = {capacity}\nrefill = '1/s'\nescrow = {escrow}"
        );
        option_warnings(&policy_file::parse_file(&text, "file").unwrap().defs)
    };
    let one_unit = "the escrow of policy p (1 of 20) is too small to help: a browser sends 6 requests at once, and those \
                    beyond the escrow wait for the disks, with the checks that are sent beside them; raise it to 6 or \
                    more, or remove it";
    assert_eq!(warnings(20, "'5%'"), [one_unit]);
    assert!(matches!(&warnings(10, "5")[..], [only] if only.ends_with("too much with a larger one")));
    assert!(matches!(&warnings(61, "5")[..], [only] if only.ends_with("too much with a larger one")));
    let slow_plan = "6\n[[plan]]\nname = 'free'\nlimits.p = { capacity = 100, refill = '100/d' }";
    assert_eq!(warnings(20, slow_plan), [""; 0]);
    for escrow in ["'30%'", "6", "0"] {
        assert_eq!(warnings(20, escrow), [""; 0], "{escrow}");
    }
    assert_eq!(option_warnings(&window_of_100("caller_limit = true\nescrow = '2%'")), [""; 0]);
}

#[test]
fn warns_of_an_escrow_on_a_limit_that_takes_a_day_or_more_to_recover() {
    let warnings = |algorithm: &str, rest: &str| {
        let text = format!("[[policy]]\nname = 'p'\nalgorithm = '{algorithm}'\n{}", rest.replace(", ", "\n"));
        option_warnings(&policy_file::parse_file(&text, "file").unwrap().defs)
    };
    let monthly = "policy p has an escrow and a window of one month, so a crash has a lasting cost: a leader's crash \
                   under traffic takes 500 of 10,000 from every key of its shard, and repeated crashes take up to \
                   1,500 from an unused key; remove the escrow if every key must get its whole limit";
    assert_eq!(warnings("fixed_window", "limit = 10000, calendar = 'month', escrow = '5%'"), [monthly]);
    for (algorithm, rest, part) in [
        ("fixed_window", "limit = 100, calendar = 'day', escrow = 1", "a window of one day"),
        ("sliding_counter", "limit = 100, window = '24h', escrow = 40", "take up to 100 from an unused key"),
        ("token_bucket", "capacity = 24, refill = '1/h', escrow = 1", "a day or more to refill at 1/h"),
        ("fixed_window", "limit = 100, window = '1d', escrow = 100", "one forfeit would empty"),
    ] {
        let warnings = warnings(algorithm, rest);
        assert!(matches!(&warnings[..], [only] if only.contains(part)), "{rest}: {warnings:?}");
    }
    for (algorithm, rest) in [
        ("fixed_window", "limit = 100, calendar = 'year'"),
        ("fixed_window", "limit = 100, window = '30d', escrow = 0"),
        ("fixed_window", "limit = 100, window = '23h', escrow = 6"),
        ("token_bucket", "capacity = 23, refill = '24/d', escrow = 6"),
    ] {
        assert_eq!(warnings(algorithm, rest), [""; 0], "{rest}");
    }
}

#[test]
fn removal_warns_that_checks_will_be_rejected() {
    let change = |name: &str, change| ChangeView::of(name.into(), change, None);
    let changes = vec![change("login", "removed"), change("gate", "added")];
    let planned = with_removal_warning(ChangesView {
        changes,
        warnings: vec!["another warning".into()],
        ..ChangesView::default()
    });
    let lost = "removing policy login discards the usage recorded under it, and checks that still use it will be \
                rejected";
    assert_eq!(planned.warnings, [lost, "another warning"]);
    assert_eq!(removal_warning(&["login"]), lost, "`policy rm` shows the same warning");
    let both = removal_warning(&["login", "gate"]);
    assert!(both.contains("policies login, gate discards the usage recorded under them, and checks"), "{both}");
    let all = removal_warning(&["p"; 4096]);
    assert!(all.contains("policies p, p, p, p, p, p, p, p, p, p, and 4,086 more discards"), "{all}");
    assert!(with_removal_warning(ChangesView::default()).warnings.is_empty());
}

#[test]
fn only_a_raised_bucket_capacity_is_explained() {
    let day = Micros(86_400_000_000);
    let bucket = |capacity| AlgorithmDef::TokenBucket { capacity, refill: Rate { units: 100, period: day } };
    let window = |limit| AlgorithmDef::FixedWindow { limit, window: day };
    let warnings = |old, new| {
        let (old, new) = (PolicyDef::new("p", old), PolicyDef::new("p", new));
        let changes = vec![ChangeView::of("p".into(), "changed", Some((&old, &new)))];
        raised_capacities(&ChangesView { changes, ..ChangesView::default() }, &[new])
    };
    let raised = "the capacity of policy p rises from 100 to 1,000, but existing buckets keep their level and fill up \
                  at the refill rate (100/d); only a key that is new, full or reset gets the new capacity at once";
    assert_eq!(warnings(bucket(100), bucket(1000)), [raised]);
    for (old, new) in [(bucket(9), bucket(9)), (bucket(9), bucket(8)), (window(1), window(9)), (window(1), bucket(9))] {
        assert_eq!(warnings(old.clone(), new.clone()), [""; 0], "{old:?} to {new:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn concurrently_added_policy_is_not_removed_without_confirmation() {
    // Another operator applies `login` after the first read.
    let active = Cell::new(1);
    let preview = async |_: &Global| {
        let version = PolicyVersion(active.get());
        let lost = if active.replace(2) == 2 { vec!["login".to_owned()] } else { Vec::new() };
        Ok(Preview { version, differs: true, lost })
    };
    let write = async |version: PolicyVersion| match version.0 == active.get() {
        true => Ok(ChangesView::default()),
        false => Err(Failure::new(Code::Conflict, "version conflict")),
    };
    let changed = update(&global(), RetryOn::Conflict, preview, decline, write).await;
    assert_eq!(changed, Err(Failure::usage("login")));
}

#[tokio::test(start_paused = true)]
async fn concurrent_applies_all_succeed() {
    let (all, active) = (LocalSet::new(), Rc::new(Cell::new(1)));
    for _ in 0..10 {
        let active = Rc::clone(&active);
        all.spawn_local(async move {
            let preview = async |_: &Global| Ok(preview_of(active.get()));
            let write = async |version: PolicyVersion| {
                sleep(Duration::from_millis(20)).await;
                if version.0 != active.get() {
                    return Err(Failure::new(Code::Conflict, "version conflict"));
                }
                active.set(version.0 + 1);
                Ok(ChangesView::default())
            };
            update(&global(), RetryOn::ConflictOrUnknown, preview, decline, write).await.unwrap();
        });
    }
    all.await;
    assert_eq!(active.get(), 11);
}

#[tokio::test(start_paused = true)]
async fn only_idempotent_update_is_retried_after_unknown_outcome() {
    let unknown = || Failure { may_be_done: true, ..Failure::failed("leader lost") };
    for (retry_on, recovers, expected) in [
        (RetryOn::ConflictOrUnknown, true, Ok(ChangesView::default())),
        // The cluster becomes unreachable: the error must still say that the write may have succeeded.
        (RetryOn::ConflictOrUnknown, false, Err(unknown())),
        // A removal is not idempotent, so it is not retried.
        (RetryOn::Conflict, true, Err(unknown())),
    ] {
        let tries = Cell::new(0);
        let preview = async |_: &Global| match recovers || tries.get() == 0 {
            true => Ok(preview_of(1)),
            false => Err(Failure::new(Code::Unreachable, "unreachable")),
        };
        let write = async |_: PolicyVersion| match tries.replace(tries.get() + 1) {
            0 => Err(unknown()),
            _ => Ok(ChangesView::default()),
        };
        assert_eq!(update(&global(), retry_on, preview, decline, write).await, expected, "{retry_on:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn retry_after_unknown_outcome_does_not_overwrite_a_later_change() {
    let tries = Cell::new(0);
    // The write succeeded as version 2, and another operator then applied version 3.
    let preview = async |_: &Global| Ok(preview_of(if tries.get() == 0 { 1 } else { 3 }));
    let unknown = || Failure { may_be_done: true, ..Failure::failed("leader lost") };
    let write = async |_: PolicyVersion| {
        tries.set(tries.get() + 1);
        Err(unknown())
    };
    let changed = update(&global(), RetryOn::ConflictOrUnknown, preview, decline, write).await;
    assert_eq!((changed, tries.get()), (Err(unknown()), 1));
}

#[test]
fn override_keys_of_a_file_that_match_nothing_are_warned_of() {
    let table = |key: &str| format!("[[override]]\npolicy = \"api\"\nkey = \"{key}\"\nlimit = 5\n");
    let file = policy_file::parse_file(&["acme", "*@example.org", "acme "].map(table).concat(), "file").unwrap();
    let warnings = key_warnings(&file.overrides);
    assert!(
        warnings.len() == 2 && warnings[0].contains("wildcard") && warnings[1].contains("whitespace"),
        "{warnings:?}"
    );
}

#[test]
fn first_argument_of_diff_is_a_version_or_looks_like_a_file() {
    assert_eq!(VersionOrFile::parse("7"), Ok(VersionOrFile::Version(7)));
    for file in ["-", "missing.toml", "/dev/null"] {
        assert_eq!(VersionOrFile::parse(file), Ok(VersionOrFile::File(file.into())));
    }
    VersionOrFile::parse("v7").unwrap_err();
}
