//! Runs each administrative call beside checks, and measures how long those wait for the nodes' serving threads.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use quorate_client::Client;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use super::Args;
use super::fleet::{Fleet, POLICY};
use crate::quorate::{Nodes, client_error, connect, wait_until_gathered};
use crate::servers::{Servers, free_ports};

/// The interval between the checks of one client of the fleet, which is nearly idle.
const FLEET_INTERVAL: Duration = Duration::from_secs(5);
/// The pause between the measured checks.
const PROBE_INTERVAL: Duration = Duration::from_millis(4);
/// The time for which the checks go on after each call, because it may leave work behind.
const AFTERMATH: Duration = Duration::from_secs(1);

/// The calls that need no file. Of those that change the members, only a leader's transfer and a split are here.
const CALLS: [&str; 31] = [
    "cluster status",
    "cluster health --capacity",
    "node ls",
    "shard ls",
    "top --once",
    "keys top",
    "audit",
    "token create worker --role client",
    "token ls",
    "policy ls",
    "policy log",
    "explain customer-1",
    "override set monthly customer-2 --limit 5",
    "override ls",
    "override rm monthly customer-2",
    "block burst customer-3 1m",
    "unblock burst customer-3",
    "reset burst customer-3",
    "credits add monthly customer-4 100 --id payment",
    "credits ls monthly --lots",
    "plan assign customer-5 free",
    "plan sync customer-6 free",
    "plan ls",
    "plan members pro -o csv",
    "usage get monthly customer-1",
    "usage ls monthly -o csv",
    "erase customer-7 --yes",
    "snapshot save backup",
    "debug bundle",
    "policy rollback --yes",
    "shard split 1 --yes",
];

struct Trial {
    servers: Servers,
    quorate: PathBuf,
    addresses: Vec<String>,
    metrics_ports: Vec<u16>,
    probe: Client,
}

pub(super) async fn run(args: &Args, quorated: &Path) -> Result<(), String> {
    let mut servers = Servers::under(&std::env::temp_dir())?;
    let metrics_ports = free_ports(3)?;
    let flags = Vec::from_iter(metrics_ports.iter().map(|port| format!("--metrics-listen=127.0.0.1:{port}")));
    let (admin, addresses) = Nodes::with_defaults(quorated).start_with(&mut servers, None, &flags).await?;
    wait_until_gathered(&admin).await;
    let probe = connect(Client::builder().deadline(Duration::from_secs(30)), &addresses).await?;
    let trial = Trial { servers, quorate: quorated.with_file_name("quorate"), addresses, metrics_ports, probe };
    let apply = "policy apply --yes -f policies.toml";
    trial.write("policies.toml", policies(args.policies, 1_000, 1_000_000))?;
    trial.cli(apply).await?;
    let _fleet = Fleet::start(&trial.addresses, args.clients, FLEET_INTERVAL)?;
    sleep(3 * FLEET_INTERVAL).await;

    println!("{} policies, {} customers; times in ms", args.policies, args.customers);
    println!("{:<50}{:>9}{:>15}{:>10}{:>14}", "call", "took", "slowest check", "its wait", "longest step");
    trial.measure("none", async { Ok(()) }).await?;
    let customers = |head: &str, tail: &str| {
        (1..=args.customers).fold(head.to_owned(), |csv, number| csv + &format!("\ncustomer-{number},pro{tail}"))
    };
    trial.write("customers.csv", customers("key,plan", ""))?;
    let import_time = trial.measure_cli("plan import customers.csv").await?;
    for policy in ["monthly", "burst"] {
        for first in (1..=args.customers).step_by(128) {
            let numbers = first..=args.customers.min(first + 127);
            let checks = numbers.map(|number| quorate_client::limit(policy, format!("customer-{number}")));
            let decisions = trial.probe.check_many(checks).await;
            decisions.into_iter().try_for_each(|decision| decision.map(drop)).map_err(client_error)?;
        }
    }
    trial.write("policies.toml", policies(args.policies, 2_000, 1_000_000))?;
    trial.measure("policy apply, of one policy", trial.cli(apply)).await?;
    trial.write("policies.toml", policies(args.policies, 2_000, 2_000_000))?;
    trial.measure("policy apply, of the customers' plan", trial.cli(apply)).await?;

    let lead = 3 * import_time + Duration::from_secs(5);
    let (due, since_epoch) = (Instant::now() + lead, SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default());
    let at = quorate_tls::format_time((since_epoch + lead).as_secs() as i64);
    trial.write("changes.csv", customers("key,plan,scheduled_at,scheduled_plan", &format!(",{at},free")))?;
    trial.measure_cli("plan import changes.csv").await?;
    sleep(due.checked_duration_since(Instant::now()).ok_or("the changes fell due during their import")?).await;
    trial.write("policies.toml", policies(args.policies, 2_000, 3_000_000))?;
    trial.measure("policy apply, of that plan when all are due", trial.cli(apply)).await?;
    for call in CALLS {
        trial.measure_cli(call).await?;
    }
    Ok(())
}

/// Returns a file with `count` policies. One has this `capacity`, and the plan `pro` has this `limit`.
fn policies(count: u32, capacity: u64, limit: u64) -> String {
    let mut file = String::new();
    let routes = (3..count).map(|number| (format!("route-{number}"), if number == 3 { capacity } else { 1_000 }));
    for (name, capacity) in [(POLICY.to_owned(), 1_000_000), ("burst".to_owned(), 1_000)].into_iter().chain(routes) {
        let bucket = format!("algorithm = 'token_bucket'\ncapacity = {capacity}\nrefill = '1/h'");
        _ = writeln!(file, "[[policy]]\nname = '{name}'\n{bucket}");
    }
    file += "[[policy]]\nname = 'monthly'\nalgorithm = 'fixed_window'\nlimit = 1000\ncalendar = 'month'\n";
    file += "record_usage = true\ncredits = true\n";
    for (plan, limit) in [("free", 100_000), ("pro", limit)] {
        let limits = format!("limits.monthly = {{ limit = {limit} }}\nlimits.burst = {{ capacity = {limit} }}");
        _ = writeln!(file, "[[plan]]\nname = '{plan}'\n{limits}");
    }
    file
}

impl Trial {
    fn write(&self, name: &str, text: String) -> Result<(), String> {
        std::fs::write(self.servers.directory().join(name), text).map_err(|error| format!("{name}: {error}"))
    }

    async fn cli(&self, line: &str) -> Result<(), String> {
        let describe = |error: std::io::Error| format!("cannot run {}: {error}", self.quorate.display());
        let errors = self.servers.directory().join("errors.txt");
        let mut command = Command::new(&self.quorate);
        command.args(["--endpoints", &self.addresses.join(","), "--timeout", "60s"]).args(line.split(' '));
        command.current_dir(self.servers.directory()).stdin(Stdio::null()).stdout(Stdio::null());
        let mut child = command.stderr(std::fs::File::create(&errors).map_err(describe)?).spawn().map_err(describe)?;
        loop {
            match child.try_wait().map_err(describe)? {
                None => sleep(Duration::from_millis(10)).await,
                // A cluster that misses deadlines is unhealthy, and the table shows that.
                Some(status) if matches!(status.code(), Some(0 | 9)) => return Ok(()),
                Some(_) => return Err(format!("`{line}`: {}", std::fs::read_to_string(&errors).unwrap_or_default())),
            }
        }
    }

    async fn measure_cli(&self, line: &str) -> Result<Duration, String> {
        self.measure(line, self.cli(line)).await
    }

    /// Runs `call` and then a scrape of the metrics beside checks, prints their row, and returns the time of the call.
    async fn measure(&self, name: &str, call: impl Future<Output = Result<(), String>>) -> Result<Duration, String> {
        let work = async {
            let start = Instant::now();
            call.await?;
            let took = start.elapsed();
            sleep(AFTERMATH).await;
            Ok::<_, String>((took, self.longest_step().await?))
        };
        let mut worst = [Duration::ZERO; 2];
        let (took, step) = tokio::select! {
            done = work => done?,
            Err(problem) = self.check_forever(&mut worst) => return Err(problem),
        };
        let [took_ms, slowest, wait, step] = [took, worst[0], worst[1], step].map(|time| time.as_millis());
        println!("{name:<50}{took_ms:>9}{slowest:>15}{wait:>10}{step:>14}");
        Ok(took)
    }

    /// Keeps in `worst` the longest time of a check, and the most CPU time that a serving thread has used during one.
    async fn check_forever(&self, [slowest, wait]: &mut [Duration; 2]) -> Result<(), String> {
        for number in 0_u64.. {
            let (before, start) = (self.serving_times()?, Instant::now());
            _ = self.probe.check(POLICY, format!("probe-{}", number % 1_000)).await.map_err(client_error)?;
            *slowest = start.elapsed().max(*slowest);
            for (before, after) in before.into_iter().zip(self.serving_times()?) {
                *wait = (after - before).max(*wait);
            }
            sleep(PROBE_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the CPU time of each node's main thread.
    fn serving_times(&self) -> Result<Vec<Duration>, String> {
        let read = |pid| {
            let text = std::fs::read_to_string(format!("/proc/{pid}/schedstat")).ok();
            let nanos = text.and_then(|text| text.split(' ').next()?.parse().ok());
            nanos.map(Duration::from_nanos).ok_or_else(|| format!("cannot read the CPU time of process {pid}"))
        };
        self.servers.pids().into_iter().map(read).collect()
    }

    /// Returns the highest value of the nodes' metric, which also covers the calls of the last minute or two.
    async fn longest_step(&self) -> Result<Duration, String> {
        let mut longest = Duration::ZERO;
        for port in &self.metrics_ports {
            let mut page = String::new();
            let scrape = async {
                let mut stream = TcpStream::connect(("127.0.0.1", *port)).await?;
                stream.write_all(b"GET /metrics HTTP/1.1\r\nhost: node\r\n\r\n").await?;
                stream.read_to_string(&mut page).await
            };
            scrape.await.map_err(|error| format!("cannot read the metrics: {error}"))?;
            let seconds =
                page.lines().find_map(|line| line.strip_prefix("quorate_longest_step_seconds ")?.parse().ok());
            longest = Duration::from_secs_f64(seconds.ok_or("the node reports no longest step")?).max(longest);
        }
        Ok(longest)
    }
}
