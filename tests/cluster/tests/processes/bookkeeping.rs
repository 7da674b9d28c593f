//! A bookkeeper reconciles the credits of many customers from the exports alone.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};

use futures::{StreamExt as _, TryFutureExt as _, stream};
use quorate_client::admin::{Admin, CreditChange, Expiry};
use quorate_client::limits::Limits;
use quorate_client::{Client, limit};
use quorate_tests::faults::faulty_node::Fault;
use quorate_tests::harness::Cluster;
use quorate_tests::harness::health::{healthy, leader};
use quorate_tests::harness::operator::apply;
use quorate_tests::harness::tool::run;
use quorate_tests::wait::{until, until_ok};

const POLICY: &str = r#"policy = [
    { name = "quota", algorithm = "fixed_window", limit = 10, window = "15d", record_usage = true, credits = true },
]"#;
const CUSTOMERS: u64 = 1_000;
/// Two periods end before the IDs of the first lots are dropped, so one listing after them has all.
const PERIOD_SECONDS: i64 = 15 * 86_400;

/// The units that one customer has bought, and has been served.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Books {
    bought: u64,
    used: u64,
}

/// Makes one period's purchases, refunds and use of a customer. Every call is repeated until it is answered.
async fn live(admin: &Admin, limits: &Limits, customer: u64, period: u64) -> Books {
    let (key, id) = (format!("c{customer}"), format!("pack-{period}"));
    let bought = 20 + customer % 7;
    let expiry = if customer.is_multiple_of(3) { Expiry::PeriodEnd } else { Expiry::Never };
    let mut changes = vec![CreditChange::add(&key, &id, bought).expires(expiry)];
    match customer % 10 {
        0 => changes.push(CreditChange::void(&key, &id)),
        1 => changes.push(CreditChange::partial_void(&key, &id, 8)),
        2 => changes.insert(0, CreditChange::partial_void(&key, &id, 5)),
        _ => {}
    }
    for change in changes {
        until_ok("the change is answered", || {
            admin.credits_change("quota", change.clone()).map_err(|it| it.to_string())
        })
        .await;
    }
    let (once, used) = (limits.clone().request_id(format!("{key}-{period}")), 1 + customer % 45);
    if customer.is_multiple_of(2) {
        until_ok("the use is recorded", || once.adjust("quota", &key, used as i64).map_err(|it| it.to_string())).await;
        return Books { bought, used };
    }
    let check = || once.check(limit("quota", &key).cost(used)).map_err(|it| it.to_string());
    let is_served = until_ok("the check is answered", check).await.decision.allowed;
    Books { bought, used: if is_served { used } else { 0 } }
}

fn tool(cluster: &Cluster, line: &str) -> String {
    let endpoints = cluster.endpoints().join(",");
    let output = run("quorate", ["--endpoints", &endpoints, "--timeout", "30s"].into_iter().chain(line.split(' ')));
    assert_eq!(output.code, 0, "{output:?}");
    output.stdout
}

/// Keeps an export as the next file in `directory`, in each format in turn.
fn keep_export(cluster: &Cluster, directory: &Path, files: &mut Vec<String>) {
    let format = ["csv", "jsonl", "json"][files.len() % 3];
    let path = directory.join(files.len().to_string());
    std::fs::write(&path, tool(cluster, &format!("credits export quota -o {format}"))).expect("a file can be written");
    files.push(path.display().to_string());
}

/// Runs a listing, and returns the sums of `columns` for each key.
fn sums<const N: usize>(cluster: &Cluster, line: &str, columns: [&str; N]) -> BTreeMap<String, [u64; N]> {
    let csv = tool(cluster, &format!("{line} -o csv"));
    let mut rows = csv.lines().map(|row| Vec::from_iter(row.split(',')));
    let header = rows.next().expect("an export has a header");
    let places = columns.map(|name| header.iter().position(|column| *column == name).expect(name));
    let key = header.iter().position(|column| *column == "key").expect("each row has a key");
    let mut sums = BTreeMap::new();
    for row in rows {
        let sum = sums.entry(row[key].to_owned()).or_insert([0; N]);
        sum.iter_mut().zip(places).for_each(|(sum, at)| *sum += row[at].parse::<u64>().expect("a number"));
    }
    sums
}

/// Sets all clocks `offset` seconds ahead, and makes the shards follow.
async fn advance(cluster: &mut Cluster, admin: &Admin, offset: i64) {
    let time = async || admin.status().await.ok()?.shards.iter().flat_map(|it| &it.replicas).map(|it| it.stamp.0).min();
    // A child's replica has no time until it has started, so the shards' earlier time is no measure.
    let now = SystemTime::UNIX_EPOCH.elapsed().expect("the clock is after 1970").as_secs() as i64;
    (0..3).for_each(|node| cluster.inject(node, Fault::Clock(offset)));
    until("the shards have followed", || async {
        admin.advance_time().await.ok()?;
        (time().await? >= (now + offset - 1) * 1_000_000).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exports_account_for_every_purchase_across_periods_a_split_and_killed_leaders() {
    let mut cluster = Cluster::planned(3).faulty().started();
    let admin = cluster.init(Some(1)).await;
    apply(&admin, POLICY).await;
    let limits = Client::builder().endpoints(cluster.endpoints()).limits().expect("the endpoints are valid");
    let limits = limits.deadline(Duration::from_secs(60));
    let mut books = vec![Books::default(); CUSTOMERS as usize];
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut files = Vec::new();
    for period in 0..2 {
        let victim = leader(&admin, &cluster).await;
        let lives = stream::iter(0..CUSTOMERS).map(|customer| Box::pin(live(&admin, &limits, customer, period)));
        let mut lives = lives.buffered(32).enumerate();
        while let Some((customer, new)) = lives.next().await {
            books[customer].bought += new.bought;
            books[customer].used += new.used;
            if customer == 400 {
                cluster.kill(victim);
            }
            // Other customers' calls are in flight.
            if customer == 700 {
                keep_export(&cluster, directory.path(), &mut files);
                tool(&cluster, &format!("credits reconcile {}", files.join(" ")));
            }
        }
        cluster.restart_with(victim, Fault::Clock(period as i64 * PERIOD_SECONDS));
        healthy(&admin).await;
        if period == 0 {
            tool(&cluster, "cluster reshard --shards 2 --wait 1m --yes");
        }
        // The last step also outlasts `final_after`.
        advance(&mut cluster, &admin, (period as i64 + 1) * PERIOD_SECONDS + period as i64 * 3_600).await;
    }

    let lots = sums(&cluster, "credits ls quota --lots", ["spent", "lost", "left"]);
    let usage = sums(&cluster, "usage ls quota --ended --owed", ["used", "from_credits", "owed"]);
    for (customer, expected) in books.iter().copied().enumerate() {
        let key = format!("c{customer}");
        let ([spent, lost, left], [used, from_credits, owed]) =
            (lots[&key], usage.get(&key).copied().unwrap_or_default());
        assert_eq!((Books { bought: spent + lost + left, used }, spent), (expected, from_credits - owed), "{key}");
    }
    let has = |sums: &BTreeMap<String, [u64; 3]>, at: usize| sums.values().any(|sum| sum[at] > 0);
    assert!((0..3).all(|at| has(&lots, at) && has(&usage, at)), "a column is never exercised");
    keep_export(&cluster, directory.path(), &mut files);

    // By now the cluster has forgotten the pack of c44, which is spent, and the totals that made its debt.
    advance(&mut cluster, &admin, 75 * 86_400).await;
    tool(&cluster, "credits void quota c44 --id pack-0");
    // As released, this listing shows such a void as a lot of 0 units. The export must not.
    assert_eq!(sums(&cluster, "credits ls quota --lots", ["units"])["c44"], [0]);
    tool(&cluster, "credits add quota c44 100 --id pack-1");
    tool(&cluster, "adjust quota c44 17");
    tool(&cluster, "reset quota c44 --yes");
    books[44].bought += 100;
    keep_export(&cluster, directory.path(), &mut files);
    files.reverse();
    let columns = ["units", "used", "spent", "debt", "from_credits"];
    let refused = run("quorate", ["credits", "reconcile"].into_iter().chain(files.iter().map(String::as_str)));
    let (_, day) =
        refused.stderr.trim().rsplit_once("--accept-gap ").filter(|_| refused.code == 11).expect("a gap fails it");
    let kept = sums(&cluster, &format!("credits reconcile --all --accept-gap {day} {}", files.join(" ")), columns);
    for (customer, expected) in books.into_iter().enumerate() {
        let [bought, used, ..] = kept[&format!("c{customer}")];
        assert_eq!(Books { bought, used }, expected, "c{customer}");
    }
    assert_eq!(kept["c44"], [144, 90, 77, 0, 77]);

    let alone = run("quorate", ["credits", "reconcile", &files[0], "-o", "csv"]);
    assert!(alone.code == 11 && alone.stdout.contains("\nquota,c44,100,33,0,67,0,7,0,26,"), "{alone:?}");
}
