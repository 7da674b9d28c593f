//! The comparison's contenders (the servers to start) and cases (the load to send to each).

use std::path::PathBuf;

use clap::ValueEnum;

use crate::keys::KeySequence;
use crate::measure::{Caller, Measured, Timing, measure};
use crate::servers::{Servers, is_installed};
use crate::{echo, quorate, redis, throttlecrab};

/// Token bucket capacity for every contender. It is large enough that only the flooded key's policy ever denies.
pub(crate) const CAPACITY: u64 = 1_000_000;
/// Token bucket refill rate. It is slow enough that no bucket refills completely and expires during a run.
pub(crate) const REFILL_PER_MINUTE: u64 = 100;

/// Checks per `check_many` call.
const BATCH_CHECKS: usize = 128;
/// Commands per write in the pipelined Redis-protocol cases.
const PIPELINE_DEPTH: usize = 16;
/// Number of callers for servers that need one connection per caller.
const CONNECTIONS: usize = 50;

/// The parents of the data directories, and the path of the `quorated` binary.
pub(crate) struct Directories {
    pub(crate) disk: PathBuf,
    pub(crate) tmpfs: PathBuf,
    pub(crate) quorated: PathBuf,
}

/// A set of servers that are started and measured together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Contender {
    /// Three Quorate nodes with their data on disk.
    Quorate,
    /// Three Quorate nodes with their data on tmpfs.
    QuorateTmpfs,
    /// Redis without persistence.
    Redis,
    /// Redis with `appendfsync always`.
    RedisFsync,
    /// Redis with `appendfsync always` and two replicas.
    RedisReplicas,
    /// throttlecrab-server.
    Throttlecrab,
    /// A bare tonic echo server.
    Echo,
}

/// One load pattern against one contender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Case {
    /// The unique name shown in the report.
    pub(crate) name: &'static str,
    /// Number of concurrent callers.
    pub(crate) callers: usize,
    /// Number of checks per call.
    pub(crate) batch: usize,
}

const fn case(name: &'static str, callers: usize, batch: usize) -> Case {
    Case { name, callers, batch }
}

pub(crate) const CHECK_1024: Case = case("quorate check(), 1024 callers", 1024, 1);
pub(crate) const CHECK_256: Case = case("quorate check(), 256 callers", 256, 1);
pub(crate) const CHECK_64: Case = case("quorate check(), 64 callers", 64, 1);
pub(crate) const CHECK_1: Case = case("quorate check(), one caller, disk", 1, 1);
pub(crate) const CHECK_1_TMPFS: Case = case("quorate check(), one caller, tmpfs", 1, 1);
pub(crate) const CHECK_MANY: Case = case("quorate check_many() of 128", 32, BATCH_CHECKS);
pub(crate) const DENIALS: Case = case("quorate check_many() of 128, one flooded key", 32, BATCH_CHECKS);
pub(crate) const DENIALS_UNCACHED: Case =
    case("quorate check_many() of 128, one flooded key, no denial cache", 32, BATCH_CHECKS);
pub(crate) const REDIS: Case = case("redis lua", CONNECTIONS, 1);
pub(crate) const REDIS_PIPELINED: Case = case("redis lua, pipelined by 16", CONNECTIONS, PIPELINE_DEPTH);
pub(crate) const REDIS_FSYNC: Case = case("redis lua, fsync", CONNECTIONS, 1);
pub(crate) const REDIS_FSYNC_PIPELINED: Case = case("redis lua, fsync, pipelined by 16", CONNECTIONS, PIPELINE_DEPTH);
pub(crate) const REDIS_REPLICAS: Case = case("redis lua, fsync, WAIT 1", CONNECTIONS, 1);
pub(crate) const REDIS_REPLICAS_PIPELINED: Case =
    case("redis lua, fsync, WAIT 1, pipelined by 16", CONNECTIONS, PIPELINE_DEPTH);
pub(crate) const REDIS_REPLICAS_1: Case = case("redis lua, fsync, WAIT 1, one caller, disk", 1, 1);
pub(crate) const THROTTLECRAB: Case = case("throttlecrab RESP", CONNECTIONS, 1);
pub(crate) const THROTTLECRAB_PIPELINED: Case = case("throttlecrab RESP, pipelined by 16", CONNECTIONS, PIPELINE_DEPTH);
pub(crate) const ECHO_1: Case = case("tonic unary echo, one caller", 1, 1);

impl Contender {
    pub(crate) const ALL: [Contender; 7] = [
        Contender::Quorate,
        Contender::Redis,
        Contender::RedisFsync,
        Contender::RedisReplicas,
        Contender::Throttlecrab,
        Contender::QuorateTmpfs,
        Contender::Echo,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Contender::Quorate => "quorate",
            Contender::QuorateTmpfs => "quorate-tmpfs",
            Contender::Redis => "redis",
            Contender::RedisFsync => "redis-fsync",
            Contender::RedisReplicas => "redis-replicas",
            Contender::Throttlecrab => "throttlecrab",
            Contender::Echo => "echo",
        }
    }

    /// Returns installation advice if the contender's server binary is missing.
    pub(crate) fn missing(self, directories: &Directories) -> Option<String> {
        match self {
            Contender::Quorate | Contender::QuorateTmpfs if !directories.quorated.exists() => Some(format!(
                "{} not found: build it, or pass its path with --quorated",
                directories.quorated.display()
            )),
            Contender::Redis | Contender::RedisFsync | Contender::RedisReplicas if !is_installed("redis-server") => {
                Some("redis-server not found (Debian: apt-get install redis-server)".to_owned())
            }
            Contender::Throttlecrab if !is_installed("throttlecrab-server") => Some(
                "throttlecrab-server not found (cargo install throttlecrab-server --locked; it needs protoc)"
                    .to_owned(),
            ),
            _ => None,
        }
    }

    /// Runs one round: starts the servers, measures each case whose name contains `only`, and stops the servers.
    pub(crate) fn run(
        self,
        directories: &Directories,
        keys: &KeySequence,
        times: Timing,
        only: &str,
    ) -> Result<Vec<(Case, Measured)>, String> {
        // The load runs on one thread, like the nodes and the other servers.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(|error| error.to_string())?.block_on(self.round(directories, keys, times, only))
    }

    async fn round(
        self,
        directories: &Directories,
        keys: &KeySequence,
        times: Timing,
        only: &str,
    ) -> Result<Vec<(Case, Measured)>, String> {
        let in_memory = matches!(self, Contender::QuorateTmpfs);
        let flooded = KeySequence::one();
        let servers = Servers::under(if in_memory { &directories.tmpfs } else { &directories.disk })?;
        let mut round = Round { servers, keys, times, only, results: Vec::new() };
        match self {
            Contender::Quorate => {
                let client = quorate::start(&mut round.servers, &directories.quorated).await?;
                for case in [CHECK_1024, CHECK_256, CHECK_64, CHECK_1, CHECK_MANY] {
                    round.measure(case, quorate::QuorateCaller::of(&client, case.callers, false)).await?;
                }
                round.keys = &flooded;
                round.measure(DENIALS, quorate::QuorateCaller::of(&client, DENIALS.callers, true)).await?;
                let without_denial_cache = quorate::without_denial_cache(&client).await?;
                round
                    .measure(
                        DENIALS_UNCACHED,
                        quorate::QuorateCaller::of(&without_denial_cache, DENIALS_UNCACHED.callers, true),
                    )
                    .await?;
                without_denial_cache.close().await;
                client.close().await;
            }
            Contender::QuorateTmpfs => {
                let client = quorate::start(&mut round.servers, &directories.quorated).await?;
                round.measure(CHECK_1_TMPFS, quorate::QuorateCaller::of(&client, 1, false)).await?;
                client.close().await;
            }
            Contender::Redis => round.redis(redis::Durability::Memory, &[REDIS, REDIS_PIPELINED]).await?,
            Contender::RedisFsync => {
                round.redis(redis::Durability::Disk, &[REDIS_FSYNC, REDIS_FSYNC_PIPELINED]).await?
            }
            Contender::RedisReplicas => {
                let cases = [REDIS_REPLICAS, REDIS_REPLICAS_PIPELINED, REDIS_REPLICAS_1];
                round.redis(redis::Durability::Replicas, &cases).await?;
            }
            Contender::Throttlecrab => {
                let port = throttlecrab::start(&mut round.servers).await?;
                for case in [THROTTLECRAB, THROTTLECRAB_PIPELINED] {
                    round.measure(case, throttlecrab::ThrottlecrabCaller::connect(port, case.callers).await?).await?;
                }
            }
            Contender::Echo => {
                let port = echo::start(&mut round.servers).await?;
                round.measure(ECHO_1, echo::EchoCaller::connect(port, 1).await?).await?;
            }
        }
        Ok(round.results)
    }
}

/// The state of one contender during one round.
struct Round<'a> {
    servers: Servers,
    keys: &'a KeySequence,
    times: Timing,
    /// Only cases whose name contains this text are measured.
    only: &'a str,
    results: Vec<(Case, Measured)>,
}

impl Round<'_> {
    async fn redis(&mut self, durability: redis::Durability, cases: &[Case]) -> Result<(), String> {
        let port = redis::start(&mut self.servers, durability).await?;
        for &case in cases {
            let wait = durability == redis::Durability::Replicas;
            self.measure(case, redis::RedisCaller::connect(port, case.callers, wait).await?).await?;
        }
        Ok(())
    }

    async fn measure<C: Caller>(&mut self, case: Case, callers: Vec<C>) -> Result<(), String> {
        if !case.name.contains(self.only) {
            return Ok(());
        }
        let measured = measure(callers, case.batch, self.keys, self.times, &self.servers.pids()).await;
        let measured = measured.map_err(|problem| format!("{}: {problem}", case.name))?;
        self.results.push((case, measured));
        Ok(())
    }
}
