//! The Redis contender: a token bucket in a Lua script, the most common way to build a shared rate limiter.

use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_cli::internals::cpu_time;
use tokio::time::Instant;

use crate::cases::{CAPACITY, Case, REDIS_DEDUPLICATED, REDIS_INCREX, REDIS_INCREX_PIPELINED, REFILL_PER_MINUTE};
use crate::keys::unique_id;
use crate::measure::{Caller, Measured};
use crate::resp::Connection;
use crate::servers::{Servers, free_ports};

/// The same token bucket that the other contenders use, initially full. `ARGV[1]` is the capacity, `ARGV[2]` the refill
/// per microsecond and `ARGV[3]` the cost.
const SCRIPT: &str = r"
local time = redis.call('TIME')
local now = time[1] * 1000000 + time[2]
local capacity, rate, cost = tonumber(ARGV[1]), tonumber(ARGV[2]), tonumber(ARGV[3])
local state = redis.call('HMGET', KEYS[1], 'level', 'at')
local level = capacity
if state[1] then
  level = math.min(capacity, tonumber(state[1]) + math.max(0, now - tonumber(state[2])) * rate)
end
local allowed = 0
if level >= cost then
  level = level - cost
  allowed = 1
  redis.call('HSET', KEYS[1], 'level', level, 'at', now)
  redis.call('PEXPIRE', KEYS[1], math.ceil((capacity - level) / rate / 1000) + 1)
end
return {allowed, math.floor(level)}
";

/// Calls [`SCRIPT`], as the function `decide`, once for the request ID `KEYS[2]`. Like Quorate, it keeps a grant for 10
/// minutes, and does not store a denial.
const DEDUPLICATE: &str = r"
local stored = redis.call('GET', KEYS[2])
if stored then
  return {1, tonumber(stored)}
end
local answer = decide()
if answer[1] == 1 then
  redis.call('SET', KEYS[2], answer[2], 'PX', 600000)
end
return answer
";

/// Returns the `ARGV` of [`SCRIPT`].
fn script_arguments() -> [String; 3] {
    [CAPACITY.to_string(), format!("{:.12}", REFILL_PER_MINUTE as f64 / 60e6), "1".to_owned()]
}

fn bulk_string(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

/// The durability of a charge when Redis responds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Durability {
    /// The charge is only in the memory of one process.
    Memory,
    /// The charge is on disk (`appendfsync always`).
    Disk,
    /// The charge is on disk, and two replicas with their own files follow the primary.
    Replicas,
}

/// Starts a primary, and two replicas if `durability` requires them. Returns the primary's port.
pub(crate) async fn start(servers: &mut Servers, durability: Durability) -> Result<u16, String> {
    let count = if durability == Durability::Replicas { 3 } else { 1 };
    let ports = free_ports(count)?;
    let master = ports[0];
    for &port in &ports {
        let directory = servers.directory().join(port.to_string());
        std::fs::create_dir(&directory).map_err(|error| format!("{}: {error}", directory.display()))?;
        let mut command = Command::new("redis-server");
        command.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", "", "--daemonize", "no"]);
        command.args(["--repl-diskless-sync-delay", "0"]).arg("--dir").arg(directory);
        match durability {
            Durability::Memory => command.args(["--appendonly", "no"]),
            Durability::Disk | Durability::Replicas => command.args(["--appendonly", "yes", "--appendfsync", "always"]),
        };
        if port != master {
            command.args(["--replicaof", &format!("127.0.0.1 {master}")]);
        }
        servers.start(command, port).await?;
    }
    if durability == Durability::Replicas {
        wait_for_replicas(master).await?;
    }
    Ok(master)
}

/// Waits until both replicas have acknowledged a write.
async fn wait_for_replicas(master: u16) -> Result<(), String> {
    let mut connection = Connection::to(master).await?;
    let until = Instant::now() + Duration::from_secs(20);
    loop {
        connection.add(&["SET", "ready", "1"]);
        connection.add(&["WAIT", "2", "200"]);
        if connection.call(2).await?.last() == Some(&2) {
            return Ok(());
        }
        if Instant::now() > until {
            return Err("redis: the replicas did not acknowledge a write in time".to_owned());
        }
    }
}

/// Returns whether `case` counts a fixed window with the built-in command `INCREX`, in place of the script.
pub(crate) fn uses_increx(case: Case) -> bool {
    matches!(case, REDIS_INCREX | REDIS_INCREX_PIPELINED)
}

/// Returns whether the installed Redis has that command.
pub(crate) async fn has_increx() -> Result<bool, String> {
    let mut servers = Servers::under(&std::env::temp_dir())?;
    let mut connection = Connection::to(start(&mut servers, Durability::Memory).await?).await?;
    connection.add(&["COMMAND", "INFO", "INCREX"]);
    Ok(!connection.call(1).await?.is_empty())
}

/// Makes `calls` checks with `redis-benchmark`, and blocks meanwhile. `pid` is the server's process.
pub(crate) async fn benchmark(port: u16, pid: u32, case: Case, keys: u64, calls: u64) -> Result<Measured, String> {
    let sha = Connection::to(port).await?.text(&["SCRIPT", "LOAD", SCRIPT]).await?;
    let flags = format!("-h 127.0.0.1 -p {port} -c {} -P {} -r {keys} -n {calls} --csv", case.callers, case.batch);
    let mut command = Command::new("redis-benchmark");
    command.args(flags.split(' '));
    if uses_increx(case) {
        command.args(["INCREX", "user:__rand_int__", "BYINT", "1", "UBOUND", &CAPACITY.to_string(), "EX", "60", "ENX"]);
    } else {
        command.args(["EVALSHA", &sha, "1", "user:__rand_int__"]).args(script_arguments());
    }
    let describe = |error: std::io::Error| format!("redis-benchmark (Debian: redis-tools): {error}");
    let server_cpu = || cpu_time(pid).ok_or("redis-server exited");
    let before = server_cpu()?;
    let mut child = command.stdout(Stdio::piped()).spawn().map_err(describe)?;
    let output = child.stdout.take().map(std::io::read_to_string).transpose();
    // The CPU time of a process can be read until it is reaped.
    let client_cpu = cpu_time(child.id());
    let status = child.wait().map_err(describe)?;
    let output = output.map_err(describe)?.unwrap_or_default();
    let fields = output.lines().last().unwrap_or_default().split(',');
    let figures: Vec<f64> = fields.filter_map(|field| field.trim_matches('"').parse().ok()).collect();
    let [per_second, _mean, _min, p50_ms, _p95, p99_ms, _max] = figures[..] else {
        return Err(format!("redis-benchmark ended with {status} and the unexpected output {output:?}"));
    };
    let each = |cpu: Duration| cpu.as_secs_f64() * 1e6 / calls as f64;
    let servers_us = each(server_cpu()?.saturating_sub(before));
    Ok(Measured {
        decisions: calls,
        granted: calls,
        seconds: calls as f64 / per_second,
        per_second,
        p50_us: p50_ms * 1e3,
        p99_us: p99_ms * 1e3,
        p99_9_us: f64::NAN,
        client_us: client_cpu.map_or(f64::NAN, each),
        servers_us,
        front_us: servers_us,
    })
}

/// A caller with its own connection, which runs the script once per check.
pub(crate) struct RedisCaller {
    connection: Connection,
    before_key: Vec<u8>,
    after_key: Vec<u8>,
    wait: bool,
    deduplicates: bool,
}

impl RedisCaller {
    /// Creates the callers of `case`. If `wait` is true, a call completes only once a replica has acknowledged it.
    pub(crate) async fn connect(port: u16, case: Case, wait: bool) -> Result<Vec<RedisCaller>, String> {
        let deduplicates = case == REDIS_DEDUPLICATED;
        let (script, keys) = match deduplicates {
            true => (format!("local function decide(){SCRIPT}end{DEDUPLICATE}"), 2),
            false => (SCRIPT.to_owned(), 1),
        };
        let mut all = Vec::with_capacity(case.callers);
        for _ in 0..case.callers {
            let mut connection = Connection::to(port).await?;
            let sha = connection.text(&["SCRIPT", "LOAD", &script]).await?;
            let command = ["EVALSHA", &sha, &keys.to_string()].map(bulk_string).concat();
            let before_key = format!("*{}\r\n{command}", 6 + keys).into_bytes();
            let after_key = script_arguments().map(|argument| bulk_string(&argument)).concat().into_bytes();
            all.push(RedisCaller { connection, before_key, after_key, wait, deduplicates });
        }
        Ok(all)
    }
}

impl Caller for RedisCaller {
    async fn ask(&mut self, keys: &[String]) -> Result<usize, String> {
        for text in keys {
            let length = format!("${}\r\n", text.len());
            let id = if self.deduplicates { bulk_string(&unique_id()) } else { String::new() };
            self.connection.add_encoded(&[
                &self.before_key,
                length.as_bytes(),
                text.as_bytes(),
                b"\r\n",
                id.as_bytes(),
                &self.after_key,
            ]);
        }
        if self.wait {
            self.connection.add(&["WAIT", "1", "1000"]);
        }
        let integers = self.connection.call(keys.len() + usize::from(self.wait)).await?;
        let (checks, replicas) = integers.split_at(2 * keys.len());
        if self.wait && replicas.first().is_none_or(|acknowledged| *acknowledged < 1) {
            return Err("redis: no replica acknowledged the write within a second".to_owned());
        }
        Ok(checks.iter().step_by(2).filter(|allowed| **allowed == 1).count())
    }
}
