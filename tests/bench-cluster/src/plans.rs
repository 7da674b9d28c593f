//! Measures many assigned keys: their memory, and the latency of checks while their plan is edited, their usage is
//! exported, and all of them are canceled at one instant.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_client::admin::Admin;
use quorate_client::{Assignment, Client, PlanChange};
use quorate_core::Stamp;
use quorate_core::{AlgorithmDef, Calendar, Override, Period, PlanLimit, PolicyDef};
use tokio::time::{Instant, sleep};

use crate::fill::{self, text};
use crate::machine;
use crate::paced::{self, Paced, micros};
use crate::quorate::{Nodes, client_error, connect, wait_until_ready};
use crate::servers::{Servers, peak_resident, resident};

const POLICY: &str = "monthly";
/// The number of keys that the paced callers check, under policies that the plan names.
const CHECKED_KEYS: u64 = 10_000;
/// Time for snapshots to finish and for freed memory to be returned.
const SETTLE: Duration = Duration::from_secs(8);
const BASELINE: Duration = Duration::from_secs(5);
/// The time allowed for scheduling the change of one key.
const SCHEDULING_TIME_PER_KEY: Duration = Duration::from_micros(60);

/// Arguments of `bench-cluster plans`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of assigned keys
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(CHECKED_KEYS..=2_000_000))]
    keys: u64,
    /// Checks per second across all callers
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u64).range(1..))]
    rate: u64,
    /// Path of the `quorated` to measure, with `quorate` next to it [default: next to this program]
    #[arg(long)]
    quorated: Option<PathBuf>,
}

/// Returns the policies, with a plan that gives `limit` under each.
fn policies(limit: u64) -> Result<Vec<PolicyDef>, String> {
    let calendar = Calendar::new(Period::Month { starts_on: 1 }, "UTC").map_err(|problem| problem.to_string())?;
    let mut monthly = PolicyDef::new(POLICY, AlgorithmDef::calendar_window(10, calendar));
    monthly.record_usage = true;
    let with_plan = |mut policy: PolicyDef| {
        let mut numbers = Override::default();
        *if policy.algorithm.rate().is_some() { &mut numbers.capacity } else { &mut numbers.limit } = Some(limit);
        policy.set_plan(PlanLimit::new("pro", numbers));
        policy
    };
    Ok(fill::policies().into_iter().chain([monthly]).map(with_plan).collect())
}

pub(crate) fn run(args: &Args) -> Result<(), String> {
    let quorated = crate::quorated(args.quorated.as_deref())?;
    crate::on_one_thread(async {
        let mut servers = Servers::under(&std::env::temp_dir())?;
        let arguments = ["--auto-split=false".to_owned(), format!("--memory-state-bytes={}", 8_u64 << 30)];
        let (admin, addresses) =
            Nodes { arguments: &arguments, ..Nodes::with_defaults(&quorated) }.start(&mut servers).await?;
        admin.policies().apply(policies(fill::LIMIT / 2)?).await.map_err(client_error)?;
        let client = connect(Client::builder().deadline(paced::DEADLINE), &addresses).await?;
        wait_until_ready(&client, POLICY).await?;
        println!("{} keys of {} bytes, {} checks/s, {}", args.keys, text(0).len(), args.rate, machine::describe());
        Box::pin(fill_keys(args.keys, &admin, &client, servers.pids()[0])).await?;

        let mut paced = Paced::start(&client, CHECKED_KEYS, args.rate);
        sleep(SETTLE).await;
        let mut export = std::process::Command::new(quorated.with_file_name("quorate"));
        export.args(["--endpoints", &addresses.join(","), "usage", "ls", POLICY, "-o", "csv"]).stdout(Stdio::null());
        phase(&paced, "before", sleep(BASELINE).map(Ok)).await?;
        phase(&paced, "editing the plan", async {
            admin.policies().apply(policies(fill::LIMIT)?).await.map_err(client_error)?;
            sleep(BASELINE).await;
            Ok(())
        })
        .await?;
        let peak = phase(&paced, "exporting", run_to_end(export)).await?;
        println!("the export's peak memory: {:.1} MiB", peak as f64 / f64::from(1 << 20));
        cancel_all(args.keys, &admin, &paced).await?;
        paced.stop().await?;
        client.close().await;
        Ok(())
    })
}

/// Assigns the keys and then charges them, and prints what each step adds to the memory of the node `pid`.
async fn fill_keys(keys: u64, admin: &Admin, client: &Client, pid: u32) -> Result<(), String> {
    let mut before = resident(pid)?;
    let mut report = async |step: &str, began: Instant| {
        let took = began.elapsed().as_secs_f64();
        sleep(SETTLE).await;
        let (now, last) = (resident(pid)?, before);
        before = now;
        println!("{step} took {took:.1} s, and {} bytes of resident memory per key", now.saturating_sub(last) / keys);
        Ok::<_, String>(())
    };
    let began = Instant::now();
    let assignments = Vec::from_iter((0..keys).map(|number| Assignment::new(text(number), "pro")));
    admin
        .plan_change_all(&Vec::from_iter(assignments.iter().cloned().map(PlanChange::assign)))
        .await
        .map_err(client_error)?;
    report("assigning", began).await?;
    let began = Instant::now();
    for batch in assignments.chunks(4 * fill::BATCH_KEYS as usize) {
        let checks = batch.iter().map(|assignment| quorate_client::limit(POLICY, &*assignment.key));
        client
            .check_many(checks)
            .await
            .into_iter()
            .try_for_each(|decision| decision.map(drop).map_err(client_error))?;
    }
    report("recording their usage", began).await
}

/// Schedules the end of every key's plan and period for one instant, and measures until the shards have stored them all.
async fn cancel_all(keys: u64, admin: &Admin, paced: &Paced) -> Result<(), String> {
    let lead = 2 * SETTLE + SCHEDULING_TIME_PER_KEY * keys as u32;
    let at = Instant::now() + lead;
    let stamp = Stamp(admin.explain(&text(0), None).await.map_err(client_error)?.stamp.0 + lead.as_micros() as i64);
    let changes =
        Vec::from_iter((0..keys).map(|number| PlanChange::unassign(text(number)).with_at(stamp).with_end_period(true)));
    phase(paced, "scheduling", async { admin.plan_change_all(&changes).await.map_err(client_error) }).await?;
    let left = (at - Duration::from_secs(1)).checked_duration_since(Instant::now());
    sleep(left.ok_or("scheduling has taken too long; use fewer keys")?).await;
    phase(paced, "changes are due", async {
        while admin.plan_list().await.map_err(client_error)?.iter().any(|plan| plan.keys > 0) {
            sleep(Duration::from_secs(1)).await;
        }
        Ok(())
    })
    .await
}

/// Runs `work`, and prints the latency of the checks that were due meanwhile.
async fn phase<T>(paced: &Paced, name: &str, work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let start = micros(paced.began());
    let result = work.await?;
    let end = micros(paced.began());
    sleep(Duration::from_secs(1)).await;
    let checks = paced.summary(|check| (start..end).contains(&check.due_us));
    println!(
        "{name:<18}{:>6.2} s {:>7} checks, {} failed, p99 {:.2} ms, slowest {:.2} ms",
        (end - start) as f64 / 1e6,
        checks.checks,
        checks.failed,
        checks.p99_ms,
        checks.slowest_ms
    );
    Ok(result)
}

/// Runs `command`, and returns its peak resident memory.
pub(crate) async fn run_to_end(mut command: std::process::Command) -> Result<u64, String> {
    let (mut child, mut peak) = (command.spawn().map_err(|error| format!("cannot start quorate: {error}"))?, 0);
    loop {
        match child.try_wait().map_err(|error| error.to_string())? {
            Some(status) if status.success() => return Ok(peak),
            Some(status) => return Err(format!("{command:?} failed: {status}")),
            None => peak = peak_resident(child.id()).unwrap_or(peak),
        }
        sleep(Duration::from_millis(10)).await;
    }
}
