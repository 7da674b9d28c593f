//! The comparison's contenders: the servers to start, and one round of measurements on them.

use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;

use crate::cases::{self, Case, Load};
use crate::http::HttpCaller;
use crate::keys::KeySequence;
use crate::measure::{Caller, Measured, Timing, measure};
use crate::servers::{Servers, is_installed};
use crate::{echo, gateway, quorate, redis, throttlecrab};

/// The settings that all rounds share.
pub(crate) struct Setup {
    /// The parent of the data directories on disk.
    pub(crate) disk: PathBuf,
    /// The parent of the data directories in memory.
    pub(crate) tmpfs: PathBuf,
    /// The path of the `quorated` binary.
    pub(crate) quorated: PathBuf,
    /// Number of shards, or `None` for the default.
    pub(crate) shards: Option<u32>,
    pub(crate) keys: KeySequence,
    pub(crate) times: Timing,
    /// The address of another rate limit service that is already running, and the processes that serve it.
    pub(crate) other_rls: Option<(String, Vec<u32>)>,
}

impl Setup {
    fn gateway(&self) -> PathBuf {
        self.quorated.with_file_name("quorate-gateway")
    }
}

/// A set of servers that are started and measured together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Contender {
    /// Three Quorate nodes with their data on disk.
    Quorate,
    /// Three Quorate nodes on disk, under a policy with escrow.
    QuorateEscrow,
    /// Three Quorate nodes on disk, under policies with leases.
    QuorateLease,
    /// Three Quorate nodes with their data on tmpfs.
    QuorateTmpfs,
    /// Three Quorate nodes on disk, behind a gateway that serves Envoy's rate limit protocol and HTTP.
    QuorateGateway,
    /// The rate limit service at --rls.
    OtherRls,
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

impl Contender {
    /// All contenders, in the order of a round. Those that are compared run close together.
    pub(crate) const ALL: [Contender; 11] = [
        Contender::QuorateGateway,
        Contender::OtherRls,
        Contender::Echo,
        Contender::QuorateEscrow,
        Contender::Redis,
        Contender::Quorate,
        Contender::RedisReplicas,
        Contender::RedisFsync,
        Contender::Throttlecrab,
        Contender::QuorateLease,
        Contender::QuorateTmpfs,
    ];

    /// Returns the cases that run against this contender.
    pub(crate) fn cases(self) -> &'static [Case] {
        use cases::*;
        match self {
            Contender::Quorate => &[
                CHECK_1000_PER_S,
                CHECK_10000_PER_S,
                CHECK_50_CLIENTS,
                CHECK_1024,
                CHECK_256,
                CHECK_64,
                CHECK_1,
                CHECK_MANY,
                DENIALS,
                DENIALS_UNCACHED,
            ],
            Contender::QuorateEscrow => {
                &[ESCROW_50_CLIENTS, ESCROW_64, ESCROW_1, ESCROW_1000_PER_S, ESCROW_10000_PER_S]
            }
            Contender::QuorateLease => &[CACHED_DENIAL, LEASED_KEY, LEASED_SCARCE_KEY],
            Contender::QuorateTmpfs => &[CHECK_1_TMPFS],
            Contender::QuorateGateway => &[
                RLS_UNIT,
                RLS_UNIT_HALF,
                RLS_UNIT_1,
                RLS_EXACT,
                RLS_EXACT_1,
                HTTP_ESCROW,
                HTTP_LIVEZ,
                HTTP_EXACT,
                HTTP_RESERVE,
            ],
            Contender::OtherRls => &[OTHER_RLS, OTHER_RLS_1],
            Contender::Redis => &[REDIS, REDIS_PIPELINED],
            Contender::RedisFsync => &[REDIS_FSYNC, REDIS_FSYNC_PIPELINED],
            Contender::RedisReplicas => &[REDIS_REPLICAS, REDIS_REPLICAS_PIPELINED, REDIS_REPLICAS_1],
            Contender::Throttlecrab => &[THROTTLECRAB, THROTTLECRAB_PIPELINED],
            Contender::Echo => &[ECHO_50, ECHO_1],
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Contender::Quorate => "quorate",
            Contender::QuorateEscrow => "quorate-escrow",
            Contender::QuorateLease => "quorate-lease",
            Contender::QuorateTmpfs => "quorate-tmpfs",
            Contender::QuorateGateway => "quorate-gateway",
            Contender::OtherRls => "other-rls",
            Contender::Redis => "redis",
            Contender::RedisFsync => "redis-fsync",
            Contender::RedisReplicas => "redis-replicas",
            Contender::Throttlecrab => "throttlecrab",
            Contender::Echo => "echo",
        }
    }

    /// Returns installation advice if the contender's server binary is missing.
    pub(crate) fn missing(self, setup: &Setup) -> Option<String> {
        match self {
            _ if self.name().starts_with("quorate") && !setup.quorated.exists() => {
                Some(format!("{} not found: build it, or pass its path with --quorated", setup.quorated.display()))
            }
            Contender::QuorateGateway if !setup.gateway().exists() => {
                Some(format!("{} not found: build it", setup.gateway().display()))
            }
            Contender::Redis | Contender::RedisFsync | Contender::RedisReplicas if !is_installed("redis-server") => {
                Some("redis-server not found (Debian: apt-get install redis-server)".to_owned())
            }
            Contender::OtherRls if setup.other_rls.is_none() => Some("pass its address with --rls".to_owned()),
            Contender::Throttlecrab if !is_installed("throttlecrab-server") => Some(
                "throttlecrab-server not found (cargo install throttlecrab-server --locked; it needs protoc)"
                    .to_owned(),
            ),
            _ => None,
        }
    }

    /// Runs one round: starts the servers, measures each of `cases`, and stops the servers.
    pub(crate) fn run(self, setup: &Setup, cases: &[Case]) -> Result<Vec<(Case, Measured)>, String> {
        // The load runs on one thread, like the nodes and the other servers.
        crate::runtime()?.block_on(self.round(setup, cases))
    }

    async fn round(self, setup: &Setup, cases: &[Case]) -> Result<Vec<(Case, Measured)>, String> {
        let servers = Servers::under(if self == Contender::QuorateTmpfs { &setup.tmpfs } else { &setup.disk })?;
        let mut round = Round { servers, setup, first_warm_up: Duration::ZERO, results: Vec::new() };
        match self {
            Contender::Quorate | Contender::QuorateEscrow | Contender::QuorateLease | Contender::QuorateTmpfs => {
                round.quorate(cases).await?
            }
            Contender::QuorateGateway => round.gateway(cases).await?,
            Contender::OtherRls => {
                let (address, pids) = setup.other_rls.as_ref().ok_or("there is no --rls")?;
                gateway::verify_rule(address).await?;
                for &case in cases {
                    let callers = gateway::RlsCaller::connect(address, case, false).await?;
                    round.results.push((case, measure(callers, case, &setup.keys, setup.times, pids).await?));
                }
            }
            Contender::Redis => round.redis(redis::Durability::Memory, cases).await?,
            Contender::RedisFsync => round.redis(redis::Durability::Disk, cases).await?,
            Contender::RedisReplicas => round.redis(redis::Durability::Replicas, cases).await?,
            Contender::Throttlecrab => {
                let port = throttlecrab::start(&mut round.servers).await?;
                for &case in cases {
                    round.measure(case, throttlecrab::ThrottlecrabCaller::connect(port, case.callers).await?).await?;
                }
            }
            Contender::Echo => {
                let port = echo::start(&mut round.servers).await?;
                for &case in cases {
                    round.measure(case, echo::EchoCaller::connect(port, case.callers).await?).await?;
                }
            }
        }
        Ok(round.results)
    }
}

/// The state of one contender during one round.
struct Round<'a> {
    servers: Servers,
    setup: &'a Setup,
    /// The minimum warm-up of the next case; zero once a case has run.
    first_warm_up: Duration,
    results: Vec<(Case, Measured)>,
}

impl Round<'_> {
    async fn quorate(&mut self, cases: &[Case]) -> Result<(), String> {
        let loads = cases.iter().map(|case| case.load);
        let Setup { quorated, shards, .. } = self.setup;
        let (builder, addresses) = quorate::start(&mut self.servers, quorated, *shards, false, loads).await?;
        self.first_warm_up = quorate::WARM_UP;
        for &case in cases {
            let clients = quorate::clients(&builder, &addresses, case).await?;
            self.measure(case, quorate::QuorateCaller::of(&clients, case)).await?;
            futures::future::join_all(clients.into_iter().map(|client| async move { client.close().await })).await;
        }
        Ok(())
    }

    async fn gateway(&mut self, cases: &[Case]) -> Result<(), String> {
        let Setup { quorated, shards, .. } = self.setup;
        let loads = [Load::Escrowed, Load::Granted].into_iter();
        let (_, addresses) = quorate::start(&mut self.servers, quorated, *shards, false, loads).await?;
        let [grpc, http] = gateway::start(&mut self.servers, &self.setup.gateway(), &addresses).await?;
        self.first_warm_up = quorate::WARM_UP;
        for &case in cases {
            let callers = || gateway::RlsCaller::connect(&grpc, case, true);
            let mut measured = match case.name.contains("HTTP") {
                true => self.run(case, HttpCaller::connect(&http, case).await?).await?,
                false => self.run(case, callers().await?).await?,
            };
            if case.is_half_of_peak {
                measured =
                    self.run(Case { rate: Some(measured.per_second as u32 / 2), ..case }, callers().await?).await?;
            }
            self.results.push((case, measured));
        }
        Ok(())
    }

    async fn redis(&mut self, durability: redis::Durability, cases: &[Case]) -> Result<(), String> {
        let port = redis::start(&mut self.servers, durability).await?;
        for &case in cases {
            let wait = durability == redis::Durability::Replicas;
            self.measure(case, redis::RedisCaller::connect(port, case, wait).await?).await?;
        }
        Ok(())
    }

    async fn measure<C: Caller>(&mut self, case: Case, callers: Vec<C>) -> Result<(), String> {
        let measured = self.run(case, callers).await?;
        self.results.push((case, measured));
        Ok(())
    }

    async fn run<C: Caller>(&mut self, case: Case, callers: Vec<C>) -> Result<Measured, String> {
        let keys = if case.load.has_one_key() { KeySequence::one() } else { self.setup.keys.clone() };
        let warm = self.setup.times.warm.max(std::mem::take(&mut self.first_warm_up));
        let times = case.load.timing(Timing { warm, ..self.setup.times });
        let measured = measure(callers, case, &keys, times, &self.servers.pids()).await;
        measured.map_err(|problem| format!("{}: {problem}", case.name))
    }
}
