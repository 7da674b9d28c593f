//! Starts a Quorate cluster as child processes, and sends checks to it through the client crate.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use quorate_client::admin::{Admin, Apply, NewCluster};
use quorate_client::{Client, ClientBuilder, limit};
use quorate_core::{Algorithm, Micros, Policy, Rate};
use tokio::time::Instant;

use crate::cases::{CAPACITY, REFILL_PER_MINUTE};
use crate::measure::Caller;
use crate::servers::{Servers, free_ports};

/// Maximum time for the cluster to start deciding checks.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Name of the policy that grants every check.
const GRANTING_POLICY: &str = "plenty";
/// Name of the policy that denies almost every check.
const DENYING_POLICY: &str = "flooded";

/// The configuration of a cluster's node processes.
pub(crate) struct Nodes<'a> {
    pub(crate) program: &'a Path,
    /// Arguments placed before `--data-dir` and `--listen`.
    pub(crate) arguments: &'a [String],
    pub(crate) count: usize,
    /// Number of shards, or `None` for the default.
    pub(crate) shards: Option<u32>,
}

impl<'a> Nodes<'a> {
    /// Returns three `quorated` nodes with default settings.
    pub(crate) fn with_defaults(quorated: &'a Path) -> Nodes<'a> {
        Nodes { program: quorated, arguments: &[], count: 3, shards: None }
    }

    /// Starts the nodes and initializes a cluster without policies. Returns an admin client and the nodes' addresses.
    pub(crate) async fn start(&self, servers: &mut Servers) -> Result<(Admin, Vec<String>), String> {
        let ports = free_ports(self.count)?;
        let addresses: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        for port in ports {
            servers.start(self.command(servers, port), port).await?;
        }
        let admin = Admin::new(addresses.clone()).map_err(client_error)?.deadline(START_TIMEOUT);
        initialize(&admin, NewCluster { nodes: addresses.clone(), shards: self.shards, ..NewCluster::default() })
            .await?;
        Ok((admin, addresses))
    }

    /// Returns the command that starts or restarts the node on `port`.
    pub(crate) fn command(&self, servers: &Servers, port: u16) -> Command {
        let mut command = Command::new(self.program);
        command.args(self.arguments).arg("--data-dir").arg(servers.directory().join(port.to_string()));
        command.args(["--listen", &format!("127.0.0.1:{port}")]);
        command
    }
}

/// Formats a Quorate client error for the report.
pub(crate) fn client_error(error: quorate_client::Error) -> String {
    format!("quorate: {error}")
}

/// Starts a three-node cluster with both policies, and returns a client once every shard is deciding checks.
pub(crate) async fn start(servers: &mut Servers, quorated: &Path) -> Result<Client, String> {
    let (admin, addresses) = Nodes::with_defaults(quorated).start(servers).await?;
    let minute = Micros(60_000_000);
    let refill = |units, period| Rate { units, period };
    let bucket = |name, capacity, refill| Policy::new(name, Algorithm::TokenBucket { capacity, refill });
    let policies = vec![
        bucket(GRANTING_POLICY, CAPACITY, refill(REFILL_PER_MINUTE, minute)),
        bucket(DENYING_POLICY, 1, refill(1, Micros(60 * minute.0))),
    ];
    admin.policy_apply(Apply { policies, ..Apply::default() }).await.map_err(client_error)?;
    // Use a long deadline, because the other contenders' clients have no timeout at all.
    let client = connect(Client::builder().deadline(START_TIMEOUT), &addresses).await?;
    wait_until_ready(&client, GRANTING_POLICY).await?;
    Ok(client)
}

/// Connects a second client to the same cluster with the denial cache disabled.
pub(crate) async fn without_denial_cache(client: &Client) -> Result<Client, String> {
    let addresses: Vec<String> = client.topology().nodes.iter().map(|node| node.address.clone()).collect();
    connect(Client::builder().deadline(START_TIMEOUT).remember_denials(Duration::ZERO), &addresses).await
}

pub(crate) async fn connect(builder: ClientBuilder, addresses: &[String]) -> Result<Client, String> {
    builder.endpoints(addresses.to_vec()).connect_timeout(START_TIMEOUT).connect().await.map_err(client_error)
}

/// Initializes the cluster, retrying on errors. A retry resumes an interrupted initialization.
async fn initialize(admin: &Admin, new: NewCluster) -> Result<(), String> {
    let until = Instant::now() + START_TIMEOUT;
    loop {
        match admin.cluster_init(new.clone()).await {
            Ok(_) => return Ok(()),
            Err(error) if Instant::now() > until => return Err(client_error(error)),
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

/// Waits until a batch of 512 keys, enough to cover all shards, is decided without an error.
pub(crate) async fn wait_until_ready(client: &Client, policy: &str) -> Result<(), String> {
    let until = Instant::now() + START_TIMEOUT;
    loop {
        let keys = (0..512).map(|number| format!("warm:{number}"));
        let decided = client.check_many(keys.map(|key| limit(policy, key))).await;
        match decided.into_iter().find_map(Result::err) {
            None => return Ok(()),
            Some(error) if Instant::now() > until => return Err(client_error(error)),
            Some(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

/// A caller that uses `check()` for a single key and `check_many()` for several.
#[derive(Clone)]
pub(crate) struct QuorateCaller {
    client: Client,
    policy: &'static str,
}

impl QuorateCaller {
    /// Creates `callers` callers that share `client`. They use the denying policy if `flooded` is true.
    pub(crate) fn of(client: &Client, callers: usize, flooded: bool) -> Vec<QuorateCaller> {
        vec![
            QuorateCaller { client: client.clone(), policy: if flooded { DENYING_POLICY } else { GRANTING_POLICY } };
            callers
        ]
    }
}

impl Caller for QuorateCaller {
    async fn ask(&mut self, keys: &[String]) -> Result<usize, String> {
        if let [text] = keys {
            return Ok(usize::from(self.client.check(self.policy, text.as_str()).await.map_err(client_error)?.allowed));
        }
        let decided = self.client.check_many(keys.iter().map(|text| limit(self.policy, text.as_str()))).await;
        let mut granted = 0;
        for decision in decided {
            granted += usize::from(decision.map_err(client_error)?.allowed);
        }
        Ok(granted)
    }
}
