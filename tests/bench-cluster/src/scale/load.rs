//! Measures a cluster's peak rate, and how its nodes share the decisions and use their CPU.

use std::time::Duration;

use quorate_cli::internals::cpu_time;
use quorate_client::Client;
use quorate_client::admin::{Admin, NodeActivity};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::cases::{CHECK_1024, Case};
use crate::keys::KeySequence;
use crate::measure::{Caller, Timing, measure};
use crate::quorate::client_error;

/// Length of the measurement of the idle nodes.
const IDLE_DURATION: Duration = Duration::from_secs(3);
/// Pause of a caller after a failed check. Some failures are immediate, and the caller would otherwise never yield.
const FAILURE_DELAY: Duration = Duration::from_millis(10);

/// The measurements of one round.
#[derive(Debug, Serialize)]
pub(super) struct Round {
    pub(super) decided_per_second: f64,
    pub(super) failed: u64,
    pub(super) p99_ms: f64,
    /// The cores that each node kept busy, in start order.
    pub(super) node_cores: Vec<f64>,
    /// The cores that this process, which generates the load, kept busy.
    pub(super) generator_cores: f64,
}

/// A caller that reports a transient failure as a check that was not granted, because a saturated node may shed load.
struct TolerantCaller {
    client: Client,
    policy: String,
}

impl Caller for TolerantCaller {
    async fn ask(&mut self, keys: &[String]) -> Result<usize, String> {
        let mut decided = 0;
        for key in keys {
            match self.client.check(&self.policy, key.as_str()).await {
                Ok(_) => decided += 1,
                Err(error) if error.kind().is_transient() => sleep(FAILURE_DELAY).await,
                Err(error) => return Err(client_error(error)),
            }
        }
        Ok(decided)
    }
}

/// Runs a closed loop of `callers` callers under `policy`. `pids` has the nodes' processes.
pub(super) async fn round(
    client: &Client,
    policy: &str,
    callers: usize,
    keys: &KeySequence,
    times: Timing,
    pids: &[u32],
) -> Result<Round, String> {
    let case = Case { callers, ..CHECK_1024 };
    let caller = |_| TolerantCaller { client: client.clone(), policy: policy.to_owned() };
    let callers: Vec<TolerantCaller> = (0..callers).map(caller).collect();
    let (measured, node_cores) = tokio::join!(measure(callers, case, keys, times, pids), busy_cores(pids, times));
    let measured = measured?;
    Ok(Round {
        decided_per_second: measured.granted as f64 / measured.seconds,
        failed: measured.decisions - measured.granted,
        p99_ms: measured.p99_us / 1e3,
        node_cores: node_cores?,
        generator_cores: measured.client_us * measured.per_second / 1e6,
    })
}

/// Returns the cores that each process keeps busy during the measured part of `times`.
async fn busy_cores(pids: &[u32], times: Timing) -> Result<Vec<f64>, String> {
    let sample = || -> Result<Vec<Duration>, String> {
        pids.iter().map(|pid| cpu_time(*pid).ok_or_else(|| "a node exited during the measurement".to_owned())).collect()
    };
    sleep(times.warm).await;
    let (before, began) = (sample()?, Instant::now());
    sleep(times.measured).await;
    let (after, took) = (sample()?, began.elapsed());
    Ok(before.iter().zip(&after).map(|(before, after)| after.saturating_sub(*before).div_duration_f64(took)).collect())
}

/// Returns the cores that each node keeps busy without load. It uses the nodes' own counters, because the clock ticks
/// of `/proc` are too coarse for that.
pub(super) async fn idle_cores(admin: &Admin, addresses: &[String]) -> Result<Vec<f64>, String> {
    let before = counters(admin, addresses).await?;
    sleep(IDLE_DURATION).await;
    let after = counters(admin, addresses).await?;
    let cores = before.iter().zip(&after).map(|(before, after)| {
        after.cpu.saturating_sub(before.cpu).div_duration_f64(after.uptime.saturating_sub(before.uptime))
    });
    Ok(cores.collect())
}

/// Returns the number of checks that each node has decided since its start.
pub(super) async fn decisions(admin: &Admin, addresses: &[String]) -> Result<Vec<u64>, String> {
    let total = |node: &NodeActivity| node.policies.iter().map(|policy| policy.allowed + policy.denied).sum::<u64>();
    Ok(counters(admin, addresses).await?.iter().map(total).collect())
}

/// Returns the counters of the nodes, in the order of `addresses`.
async fn counters(admin: &Admin, addresses: &[String]) -> Result<Vec<NodeActivity>, String> {
    let activity = admin.activity().await.map_err(client_error)?;
    let of = |address: &String| -> Result<NodeActivity, String> {
        let node = activity.nodes.iter().find(|node| node.address == *address);
        let node = node.ok_or_else(|| format!("the node at {address} is not in the cluster"))?;
        node.report.clone().ok_or_else(|| format!("the node at {address} reported no counters: {}", node.problem))
    };
    addresses.iter().map(of).collect()
}
