//! Sends billed checks with request IDs through a gateway, while nodes are killed and a shard is split.
//!
//! Every call is retried until the cluster has decided it, so each customer's exported total must equal the grants that
//! the callers saw. The faults end before two thirds of the run, so that the rest shows whether memory is flat.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::time::Duration;

use futures::TryStreamExt as _;
use futures::stream::FuturesUnordered;
use quorate_client::admin::{Admin, UsageQuery};
use quorate_core::{AlgorithmDef, Calendar, Period, PolicyDef};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::failover::{busiest_leader, wait_for_recovery};
use crate::http::Connection;
use crate::keys::{mix, unique_id};
use crate::quorate::{Nodes, client_error, leaders, wait_until_gathered};
use crate::servers::{Servers, resident};
use crate::{gateway, machine};

/// The number of equal steps in a run. Each ends with a line of the report, and some with a fault.
const STEPS: u32 = 30;
const KILL_STEPS: [u32; 3] = [5, 14, 18];
const SPLIT_STEP: u32 = 10;
/// Time for which a killed node stays down.
const DOWNTIME: Duration = Duration::from_secs(3);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// One first attempt in this many has [`SHORT_TIMEOUT`], so that its retry races with it or replays its answer.
const SHORT_TIMEOUT_ODDS: u64 = 199;
const SHORT_TIMEOUT: Duration = Duration::from_millis(1);
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Maximum time for all attempts of a call, or of the split.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// Customers that share a monthly policy.
struct Customers {
    policy: &'static str,
    limit: u64,
    count: u64,
    connections: u32,
}

const PAYING: Customers = Customers { policy: "paying", limit: 1_000_000_000, count: 10_000, connections: 200 };
const EXHAUSTED: Customers = Customers { policy: "exhausted", limit: 10, count: 100, connections: 40 };

/// Arguments of `bench-cluster soak`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Duration of the load
    #[arg(long, default_value_t = 900, value_parser = clap::value_parser!(u64).range(30..=86_400))]
    seconds: u64,
    /// Checks per second of paying customers
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Further checks per second of exhausted customers
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..))]
    exhausted_rate: u32,
    /// Seconds for which a request ID is kept
    #[arg(long, default_value_t = 600, value_parser = clap::value_parser!(u64).range(10..=86_400))]
    request_ttl: u64,
    /// Each node's `memory.state_bytes`, in MiB
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    state_mib: u64,
    /// Path of the `quorated` to measure, with `quorate-gateway` next to it [default: next to this program]
    #[arg(long)]
    quorated: Option<PathBuf>,
}

/// Units by policy and key.
type Totals = BTreeMap<(&'static str, String), u64>;

#[derive(Default)]
struct Counts {
    grants: Totals,
    denied: u64,
    retries: u64,
    /// The attempts that were refused for memory.
    refused: u64,
    /// The expiry of each grant's record, in order.
    records: VecDeque<Instant>,
}

/// The state that the callers share.
struct Soak {
    gateway: String,
    ttl: Duration,
    began: Instant,
    stopped: Cell<bool>,
    counts: RefCell<Counts>,
}

pub(crate) fn run(args: &Args) -> Result<(), String> {
    let quorated = crate::quorated(args.quorated.as_deref())?;
    crate::on_one_thread(async {
        let mut servers = Servers::under(&std::env::temp_dir())?;
        let arguments = [format!("--memory-state-bytes={}", args.state_mib << 20)];
        let nodes = Nodes { arguments: &arguments, ..Nodes::with_defaults(&quorated) };
        let (admin, addresses) = nodes.start(&mut servers).await?;
        admin.policies().apply([policy(&PAYING)?, policy(&EXHAUSTED)?]).await.map_err(client_error)?;
        wait_until_gathered(&admin).await;
        let [_, gateway] =
            gateway::start(&mut servers, &quorated.with_file_name("quorate-gateway"), &addresses).await?;
        println!("{}", machine::describe());
        println!(
            "{} billed and {} exhausted checks/s, request IDs kept for {} s, {} MiB for state\n",
            args.rate, args.exhausted_rate, args.request_ttl, args.state_mib
        );

        let ttl = Duration::from_secs(args.request_ttl);
        let soak = Soak { gateway, ttl, began: Instant::now(), stopped: Cell::new(false), counts: RefCell::default() };
        let mut cluster = Cluster { servers, nodes, admin, addresses };
        let callers = FuturesUnordered::new();
        for (customers, rate) in [(&PAYING, args.rate), (&EXHAUSTED, args.exhausted_rate)] {
            for caller in 0..customers.connections {
                callers.push(soak.keep_calling(customers, rate, caller));
            }
        }
        let steps = Box::pin(soak.run_steps(&mut cluster, Duration::from_secs(args.seconds)));
        tokio::try_join!(steps, callers.try_collect::<()>())?;
        let elapsed = soak.began.elapsed();
        verify(&soak.counts.take(), &export(&cluster.admin).await?, elapsed)
    })
}

fn policy(customers: &Customers) -> Result<PolicyDef, String> {
    let calendar = Calendar::new(Period::Month { starts_on: 1 }, "UTC").map_err(|problem| problem.to_string())?;
    let mut policy = PolicyDef::new(customers.policy, AlgorithmDef::calendar_window(customers.limit, calendar));
    policy.record_usage = true;
    Ok(policy)
}

impl Soak {
    /// Sends one connection's share of `rate` until the run ends. It catches up after a stall.
    async fn keep_calling(&self, customers: &Customers, rate: u32, caller: u32) -> Result<(), String> {
        let mut connection = None;
        let mut number = u64::from(caller);
        while !self.stopped.get() {
            sleep_until(self.began + Duration::from_secs(number) / rate).await;
            let key = format!("customer:{}", mix(number) % customers.count);
            let first_timeout = if number.is_multiple_of(SHORT_TIMEOUT_ODDS) { SHORT_TIMEOUT } else { ATTEMPT_TIMEOUT };
            let is_granted = self.decide(&mut connection, customers.policy, &key, first_timeout).await?;
            let mut counts = self.counts.borrow_mut();
            if is_granted {
                *counts.grants.entry((customers.policy, key)).or_default() += 1;
                counts.records.push_back(Instant::now() + self.ttl);
            } else if customers.policy == PAYING.policy {
                return Err(format!("the paying {key} was denied"));
            } else {
                counts.denied += 1;
            }
            number += u64::from(customers.connections);
        }
        Ok(())
    }

    /// Retries one check until the cluster decides it, and returns whether it was granted.
    async fn decide(
        &self,
        connection: &mut Option<Connection>,
        policy: &str,
        key: &str,
        first_timeout: Duration,
    ) -> Result<bool, String> {
        let id = unique_id();
        let ttl_ms = self.ttl.as_millis();
        let members = format!(r#""policy":"{policy}","key":"{key}","request_id":"{id}","request_ttl_ms":{ttl_ms}"#);
        // An attempt that arrives after the record has expired would be a new call.
        let until = Instant::now() + RETRY_TIMEOUT.min(self.ttl - ATTEMPT_TIMEOUT);
        let mut is_retry = false;
        loop {
            let body = format!(r#"{{{members},"retry":{is_retry}}}"#);
            let limit = if is_retry { ATTEMPT_TIMEOUT } else { first_timeout };
            let problem = match timeout(limit, self.attempt(connection, &body)).await {
                Ok(response) => match response? {
                    (status @ (200 | 429), body) if body.contains(r#""degraded":false"#) => return Ok(status == 200),
                    (200 | 429 | 503, body) => {
                        self.count_refusal(&body);
                        sleep(RETRY_DELAY).await;
                        body
                    }
                    (status, body) => return Err(format!("a check of {key} got status {status}: {body}")),
                },
                Err(elapsed) => elapsed.to_string(),
            };
            if Instant::now() > until {
                return Err(format!("a check of the {policy} {key} was not decided in time: {problem}"));
            }
            self.counts.borrow_mut().retries += 1;
            is_retry = true;
        }
    }

    /// Sends one request. Cancelling it closes the connection, so that no later request gets its response.
    async fn attempt(&self, idle: &mut Option<Connection>, body: &str) -> Result<(u16, String), String> {
        let mut connection = match idle.take() {
            Some(connection) => connection,
            None => Connection::to(&self.gateway).await?,
        };
        let (status, body) = connection.send("POST /v1/check", "", body).await?;
        let body = body.to_owned();
        *idle = Some(connection);
        Ok((status, body))
    }

    /// Counts a response if it is a refusal for memory, and prints the first.
    fn count_refusal(&self, body: &str) {
        if body.contains(r#""code":"full""#) {
            let mut counts = self.counts.borrow_mut();
            counts.refused += 1;
            if counts.refused == 1 {
                println!("first refusal for memory: {body}");
            }
        }
    }

    /// Prints the progress and injects the faults for `duration`, and then stops the callers.
    async fn run_steps(&self, cluster: &mut Cluster<'_>, duration: Duration) -> Result<(), String> {
        let empty = cluster.resident()?;
        println!("B/record is the largest growth of a node's resident memory, divided by the unexpired grants");
        println!("     s   granted    denied  retries  refused   records  B/record  MiB of nodes, gateway  leaders");
        for step in 1..=STEPS {
            sleep_until(self.began + duration * step / STEPS).await;
            let leaders = cluster.admin.status().await.map_or_else(client_error, |status| leaders(&status));
            let resident = cluster.resident()?;
            let growth = (0..cluster.nodes.count).map(|at| resident[at].saturating_sub(empty[at])).max();
            self.print_step(&resident, growth.unwrap_or_default(), &leaders);
            if KILL_STEPS.contains(&step) {
                cluster.kill_leader().await?;
            } else if step == SPLIT_STEP {
                cluster.split().await?;
            }
        }
        self.stopped.set(true);
        Ok(())
    }

    fn print_step(&self, resident: &[u64], growth: u64, leaders: &str) {
        let Counts { grants, denied, retries, refused, records } = &mut *self.counts.borrow_mut();
        let now = Instant::now();
        let expired = records.partition_point(|expiry| *expiry <= now);
        records.drain(..expired);
        let mib: Vec<String> = resident.iter().map(|bytes| format!("{:>5}", bytes >> 20)).collect();
        println!(
            "{:>6}{:>10}{denied:>10}{retries:>9}{refused:>9}{:>10}{:>10}{:>23}  {leaders}",
            self.began.elapsed().as_secs(),
            grants.values().sum::<u64>(),
            records.len(),
            growth / records.len().max(1) as u64,
            mib.concat()
        );
    }
}

/// The nodes and the gateway, which is the last of `servers`.
struct Cluster<'a> {
    servers: Servers,
    nodes: Nodes<'a>,
    admin: Admin,
    addresses: Vec<String>,
}

impl Cluster<'_> {
    fn resident(&self) -> Result<Vec<u64>, String> {
        self.servers.pids().into_iter().map(resident).collect()
    }

    /// Kills and restarts the node that leads the most shards.
    async fn kill_leader(&mut self) -> Result<(), String> {
        let ((node, address), shards) = busiest_leader(&wait_for_recovery(&self.admin).await?)?;
        let at = self.addresses.iter().position(|started| *started == address).ok_or("the leader is unknown")?;
        let port = address.parse::<std::net::SocketAddr>().map_err(|error| error.to_string())?.port();
        self.servers.kill(at)?;
        println!("killed node {}, which led {} shards", node.0, shards.len());
        sleep(DOWNTIME).await;
        self.servers.restart(at, self.nodes.command(&self.servers, port), port).await
    }

    /// Splits the first shard. The cluster refuses that while a replica is behind.
    async fn split(&self) -> Result<(), String> {
        let status = wait_for_recovery(&self.admin).await?;
        let parent = status.shards.first().ok_or("the status lists no shards")?.id;
        let until = Instant::now() + RETRY_TIMEOUT;
        while let Err(error) = self.admin.shard_split(parent, status.next_shard()).await {
            if Instant::now() > until {
                return Err(client_error(error));
            }
            sleep(RETRY_DELAY).await;
        }
        println!("split shard {}", parent.0);
        Ok(())
    }
}

/// Returns the recorded usage. It includes ended windows, because a month may end during the run.
async fn export(admin: &Admin) -> Result<Totals, String> {
    let mut totals = Totals::new();
    for policy in [PAYING.policy, EXHAUSTED.policy] {
        for ended in [true, false] {
            let mut query = UsageQuery::new(policy);
            query.ended = ended;
            let mut next: Option<String> = None;
            loop {
                let page = admin.usage_list(&query, next.as_deref()).await.map_err(client_error)?;
                for usage in page.items {
                    *totals.entry((policy, usage.key)).or_default() += usage.used;
                }
                next = page.next;
                if next.is_none() {
                    break;
                }
            }
        }
    }
    Ok(totals)
}

/// Prints the result, and fails if a customer's total is wrong or a call was refused for memory.
fn verify(counts: &Counts, exported: &Totals, elapsed: Duration) -> Result<(), String> {
    let Counts { grants, denied, retries, refused, .. } = counts;
    let granted: u64 = grants.values().sum();
    let rate = granted as f64 / elapsed.as_secs_f64();
    println!("\n{granted} grants ({rate:.0}/s), {denied} denials, {retries} retries, {refused} refusals for memory");
    println!("{} units exported for {} customers", exported.values().sum::<u64>(), exported.len());
    for customer @ (policy, key) in grants.keys().chain(exported.keys()) {
        let [granted, total] = [grants, exported].map(|totals| totals.get(customer).copied().unwrap_or_default());
        if granted != total {
            return Err(format!("the {policy} {key} got {granted} grants, but its exported total is {total}"));
        }
    }
    println!("every customer's exported total equals its grants");
    if *refused > 0 {
        return Err(format!("{refused} attempts were refused for memory"));
    }
    Ok(())
}
