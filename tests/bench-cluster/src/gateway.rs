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

/// Starts a gateway for the nodes at `addresses`, and returns its gRPC port once it decides calls.
pub(crate) async fn start(servers: &mut Servers, program: &Path, addresses: &[String]) -> Result<u16, String> {
    let rules = format!(
        "domain: bench\ndescriptors:\n\
         - {{key: unit, rate_limit: {{unit: day, requests_per_unit: {CAPACITY}}}}}\n\
         - {{key: policy, rate_limit: {{policy: {}}}}}\n",
        Load::Escrowed.policy().name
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
    let mut caller = RlsCaller { client: connect(ports[0]).await?, key: "unit" };
    let until = Instant::now() + START_TIMEOUT;
    loop {
        match caller.ask(&["warm".to_owned()]).await {
            Ok(_) => return Ok(ports[0]),
            Err(problem) if Instant::now() > until => return Err(problem),
            Err(_) => tokio::time::sleep(std::time::Duration::from_millis(100)).await,
        }
    }
}

async fn connect(port: u16) -> Result<RateLimitServiceClient<Channel>, String> {
    let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{port}")).map_err(|error| error.to_string())?;
    let channel = endpoint.tcp_nodelay(true).connect().await.map_err(|error| error.to_string())?;
    Ok(RateLimitServiceClient::new(channel))
}

/// A caller that makes one call, with one descriptor, per key.
pub(crate) struct RlsCaller {
    client: RateLimitServiceClient<Channel>,
    /// The key of the descriptor's entry, which selects the rule.
    key: &'static str,
}

impl RlsCaller {
    /// Creates the callers of `case`. They share one connection, like the requests of one Envoy worker.
    pub(crate) async fn connect(port: u16, case: Case) -> Result<Vec<RlsCaller>, String> {
        let client = connect(port).await?;
        let key = if case.load == Load::Escrowed { "policy" } else { "unit" };
        Ok((0..case.callers).map(|_| RlsCaller { client: client.clone(), key }).collect())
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
            if response.statuses.iter().any(|status| status.current_limit.is_none()) {
                return Err("the descriptor matched no rule".to_owned());
            }
            granted += usize::from(response.overall_code() == Code::Ok);
        }
        Ok(granted)
    }
}
