//! Starts a Quorate cluster as child processes, and sends checks to it through the client crate.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use quorate_client::admin::{Admin, ClusterStatus, NewCluster, NewToken};
use quorate_client::{Client, ClientBuilder, Role, Tls, limit};
use quorate_tls::issue;
use tokio::time::Instant;

use crate::cases::{Case, Load};
use crate::measure::Caller;
use crate::servers::{Servers, free_ports};

/// Maximum time for the cluster to start deciding checks.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The argument of `quorated` that keeps the leaders spread under any load.
pub(crate) const SPREAD_LEADERS: &str = "--spread-leaders=true";
/// Maximum wait for the leaders of a new cluster to gather on one node.
const GATHER_TIMEOUT: Duration = Duration::from_secs(20);
/// Minimum warm-up of a new cluster.
pub(crate) const WARM_UP: Duration = Duration::from_secs(4);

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
        self.start_with(servers, None, &[]).await
    }

    /// Like [`start`](Self::start), with one of `zones` for each node.
    pub(crate) async fn start_in_zones(
        &self,
        servers: &mut Servers,
        zones: &[&str],
    ) -> Result<(Admin, Vec<String>), String> {
        self.start_with(servers, None, &Vec::from_iter(zones.iter().map(|zone| format!("--zone={zone}")))).await
    }

    /// Like [`start`](Self::start), with an admin client that uses `tls`, and one of `own_arguments` for each node.
    pub(crate) async fn start_with(
        &self,
        servers: &mut Servers,
        tls: Option<Tls>,
        own_arguments: &[String],
    ) -> Result<(Admin, Vec<String>), String> {
        let ports = free_ports(self.count)?;
        let addresses: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        for (at, port) in ports.into_iter().enumerate() {
            let mut command = self.command(servers, port);
            command.args(own_arguments.get(at));
            servers.start(command, port).await?;
        }
        let admin = Admin::new(addresses.clone()).map_err(client_error)?.deadline(START_TIMEOUT);
        let admin = tls.into_iter().fold(admin, Admin::tls);
        initialize(&admin, NewCluster { nodes: addresses.clone(), shards: self.shards, ..NewCluster::default() })
            .await?;
        Ok((admin, addresses))
    }

    /// Starts one more node, which joins the cluster of `members` by itself. Returns its address once it listens.
    pub(crate) async fn join(&self, servers: &mut Servers, members: &[String]) -> Result<String, String> {
        let port = free_ports(1)?[0];
        let mut command = self.command(servers, port);
        command.arg("--join").arg(members.join(","));
        servers.start(command, port).await?;
        Ok(format!("127.0.0.1:{port}"))
    }

    /// Returns the command that starts or restarts the node on `port`.
    pub(crate) fn command(&self, servers: &Servers, port: u16) -> Command {
        let mut command = Command::new(self.program);
        let address = format!("127.0.0.1:{port}");
        command.args(self.arguments).arg("--data-dir").arg(data_directory(servers, &address));
        command.arg("--listen").arg(address);
        command
    }
}

/// Returns the data directory of the node at `address`, which is named after its port.
pub(crate) fn data_directory(servers: &Servers, address: &str) -> PathBuf {
    servers.directory().join(address.rsplit(':').next().unwrap_or_default())
}

/// Formats a Quorate client error for the report.
pub(crate) fn client_error(error: quorate_client::Error) -> String {
    format!("quorate: {error}")
}

/// Starts a three-node cluster with the policies of `loads`. Once every shard is deciding checks, returns a builder
/// with the credentials for its clients, and the nodes' addresses.
pub(crate) async fn start(
    servers: &mut Servers,
    quorated: &Path,
    shards: Option<u32>,
    is_secure: bool,
    loads: impl Iterator<Item = Load>,
) -> Result<(ClientBuilder, Vec<String>), String> {
    let certificates = is_secure.then(|| Certificates::create(&servers.directory().join("certs")));
    let certificates = certificates.transpose().map_err(|error| error.to_string())?;
    let arguments = certificates.as_ref().map_or(&[][..], |certificates| &certificates.node_arguments);
    let tls = certificates.as_ref().map(|certificates| certificates.admin.clone());
    let nodes = Nodes { shards, arguments, ..Nodes::with_defaults(quorated) };
    let (admin, addresses) = nodes.start_with(servers, tls, &[]).await?;
    // Use a long deadline, because the other contenders' clients have no timeout at all.
    let mut builder = Client::builder().deadline(START_TIMEOUT);
    if let Some(certificates) = certificates {
        let created = admin.token_create(NewToken::new("bench", Role::Client)).await.map_err(client_error)?;
        builder = builder.tls(certificates.anonymous).token(created.token);
    }
    let policies = loads.map(Load::policy).map(|policy| (policy.name.clone(), policy));
    let policies: BTreeMap<_, _> = policies.collect();
    admin.policies().apply(policies.values()).await.map_err(client_error)?;
    wait_until_gathered(&admin).await;
    let client = connect(builder.clone(), &addresses).await?;
    for name in policies.keys() {
        wait_until_ready(&client, name).await?;
    }
    client.close().await;
    Ok((builder, addresses))
}

/// The certificates of a cluster that requires TLS. Its nodes share one, because they share their host.
struct Certificates {
    node_arguments: Vec<String>,
    admin: Tls,
    anonymous: Tls,
}

impl Certificates {
    fn create(dir: &Path) -> Result<Certificates, quorate_tls::Error> {
        issue::init(dir)?.node("node", &["127.0.0.1"])?.write(dir, "node")?;
        let flags = [("--tls-ca", "ca.crt"), ("--tls-cert", "node.crt"), ("--tls-key", "node.key")];
        let node_arguments = flags.map(|(flag, file)| format!("{flag}={}", dir.join(file).display())).into();
        let anonymous = Tls::from_ca_file(dir.join("ca.crt"))?;
        let admin = anonymous.clone().with_identity_files(dir.join("admin.crt"), dir.join("admin.key"))?;
        Ok(Certificates { node_arguments, admin, anonymous })
    }
}

/// Connects the clients of `case`. Each has its own connections, as if it ran in its own process.
pub(crate) async fn clients(builder: &ClientBuilder, addresses: &[String], case: Case) -> Result<Vec<Client>, String> {
    let mut clients = Vec::with_capacity(case.clients);
    for _ in 0..case.clients {
        let mut builder = builder.clone();
        if case.load == Load::DeniedUncached {
            builder = builder.remember_denials(Duration::ZERO);
        }
        clients.push(connect(builder, addresses).await?);
    }
    Ok(clients)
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

/// Waits until one node leads all shards. A timeout is only reported, because older releases keep their leaders spread.
pub(crate) async fn wait_until_gathered(admin: &Admin) {
    wait_until_gathered_within(admin, GATHER_TIMEOUT).await;
}

/// Like [`wait_until_gathered`], with another timeout.
pub(crate) async fn wait_until_gathered_within(admin: &Admin, timeout: Duration) {
    let until = Instant::now() + timeout;
    while Instant::now() < until {
        if let Ok(status) = admin.status().await
            && let Some(leader) = status.shards.first().and_then(|shard| shard.leader)
            && status.shards.iter().all(|shard| shard.leader == Some(leader))
        {
            return;
        }
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    eprintln!("the leaders did not gather on one node within {timeout:?}; measuring them where they are");
}

/// Returns the ID of each shard's leader, such as `1,1,3`.
pub(crate) fn leaders(status: &ClusterStatus) -> String {
    let ids = status.shards.iter().map(|shard| shard.leader.map_or("-".to_owned(), |node| node.0.to_string()));
    ids.collect::<Vec<_>>().join(",")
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

/// A caller that uses `check()` for a single key. For several it uses `check_many()`, or `check()` for each in turn.
pub(crate) struct QuorateCaller {
    client: Client,
    policy: String,
    is_serial: bool,
}

impl QuorateCaller {
    /// Creates the callers of `case`, divided evenly among `clients`.
    pub(crate) fn of(clients: &[Client], case: Case) -> Vec<QuorateCaller> {
        let policy = case.load.policy().name.to_string();
        let caller = |client| QuorateCaller { client, policy: policy.clone(), is_serial: case.is_serial };
        clients.iter().cycle().take(case.callers).cloned().map(caller).collect()
    }

    async fn check(&self, key: &str) -> Result<usize, String> {
        Ok(usize::from(self.client.check(&self.policy, key).await.map_err(client_error)?.allowed))
    }
}

impl Caller for QuorateCaller {
    async fn ask(&mut self, keys: &[String]) -> Result<usize, String> {
        if let [text] = keys {
            return self.check(text).await;
        }
        if self.is_serial {
            let mut granted = 0;
            for text in keys {
                granted += self.check(text).await?;
            }
            // Local decisions never wait, and would starve the client's background tasks.
            tokio::task::yield_now().await;
            return Ok(granted);
        }
        let decided = self.client.check_many(keys.iter().map(|text| limit(&self.policy, text.as_str()))).await;
        let mut granted = 0;
        for decision in decided {
            granted += usize::from(decision.map_err(client_error)?.allowed);
        }
        Ok(granted)
    }
}
