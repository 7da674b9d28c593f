//! Starts `quorate-gateway` as a child process, and calls it as Envoy does.

use std::path::Path;
use std::process::Command;

use quorate_gateway::envoy::proto::{Code, Entry, RateLimitDescriptor, RateLimitRequest, RateLimitServiceClient};
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};

use crate::cases::{CAPACITY, Case, Load};
use crate::measure::Caller;
use crate::quorate::START_TIMEOUT;
use crate::servers::{Servers, free_ports};

/// Starts a gateway for the nodes at `addresses`, and returns its gRPC and HTTP addresses once it decides calls.
pub(crate) async fn start(servers: &mut Servers, program: &Path, addresses: &[String]) -> Result<[String; 2], String> {
    let rules = format!(
        "domain: bench\ndescriptors:\n\
         - {{key: minutely, rate_limit: {{unit: minute, requests_per_unit: {CAPACITY}}}}}\n\
         - {{key: daily, rate_limit: {{unit: day, requests_per_unit: {CAPACITY}}}}}\n",
    );
    let config = servers.directory().join("config");
    std::fs::create_dir(&config)
        .and_then(|()| std::fs::write(config.join("bench.yaml"), rules))
        .map_err(|error| format!("{}: {error}", config.display()))?;

    let ports = free_ports(3)?;
    let mut command = Command::new(program);
    // Use a long deadline, because the other contenders' clients have no timeout at all.
    command.args(["--endpoints", &addresses.join(","), "--deadline", "30s"]).env("RUNTIME_ROOT", servers.directory());
    for (prefix, port) in ["GRPC_", "", "DEBUG_"].iter().zip(&ports) {
        command.env(format!("{prefix}HOST"), "127.0.0.1").env(format!("{prefix}PORT"), port.to_string());
    }
    servers.start(command, ports[0]).await?;

    // The gateway first creates the policies of the units.
    let addresses = [ports[0], ports[1]].map(|port| format!("127.0.0.1:{port}"));
    let mut caller = RlsCaller { client: connect(&addresses[0]).await?, key: "daily", needs_statuses: true };
    let until = Instant::now() + START_TIMEOUT;
    loop {
        match caller.ask(&["warm".to_owned()]).await {
            Ok(_) => return Ok(addresses),
            Err(problem) if Instant::now() > until => return Err(problem),
            Err(_) => tokio::time::sleep(std::time::Duration::from_millis(100)).await,
        }
    }
}

async fn connect(address: &str) -> Result<RateLimitServiceClient<Channel>, String> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| error.to_string())?;
    let channel = endpoint.tcp_nodelay(true).connect().await.map_err(|error| error.to_string())?;
    Ok(RateLimitServiceClient::new(channel))
}

/// A caller that makes one call, with one descriptor, per key.
pub(crate) struct RlsCaller {
    client: RateLimitServiceClient<Channel>,
    /// The key of the descriptor's entry, which selects the rule.
    key: &'static str,
    /// Whether the service reports each descriptor's limit, which shows that a rule has matched.
    needs_statuses: bool,
}

impl RlsCaller {
    /// Creates the callers of `case`. They share one connection, like the requests of one Envoy worker.
    pub(crate) async fn connect(address: &str, case: Case, needs_statuses: bool) -> Result<Vec<RlsCaller>, String> {
        let client = connect(address).await?;
        let key = if case.load == Load::Escrowed { "minutely" } else { "daily" };
        Ok((0..case.callers).map(|_| RlsCaller { client: client.clone(), key, needs_statuses }).collect())
    }
}

impl Caller for RlsCaller {
    async fn ask(&mut self, keys: &[String]) -> Result<usize, String> {
        let mut granted = 0;
        for text in keys {
            let entries = vec![Entry { key: self.key.to_owned(), value: text.clone() }];
            let descriptors = vec![RateLimitDescriptor { entries, ..RateLimitDescriptor::default() }];
            let request = RateLimitRequest { domain: "bench".to_owned(), descriptors, hits_addend: 0 };
            let response = self.client.should_rate_limit(request).await.map_err(|status| status.to_string())?;
            let response = response.into_inner();
            if self.needs_statuses && response.statuses.iter().any(|status| status.current_limit.is_none()) {
                return Err("the descriptor matched no rule".to_owned());
            }
            granted += usize::from(response.overall_code() == Code::Ok);
        }
        Ok(granted)
    }
}

/// Fails unless the service at `address` has the rule per minute, and so denies a cost above its limit.
pub(crate) async fn verify_rule(address: &str) -> Result<(), String> {
    let entries = vec![Entry { key: "minutely".to_owned(), value: "too much".to_owned() }];
    let descriptors = vec![RateLimitDescriptor { entries, ..RateLimitDescriptor::default() }];
    let request = RateLimitRequest { domain: "bench".to_owned(), descriptors, hits_addend: CAPACITY as u32 + 1 };
    let response = connect(address).await?.should_rate_limit(request).await.map_err(|status| status.to_string())?;
    match response.into_inner().overall_code() {
        Code::OverLimit => Ok(()),
        _ => Err(format!(
            "{address} needs a limit of {CAPACITY} per minute for each value of `minutely` in the domain `bench`"
        )),
    }
}
