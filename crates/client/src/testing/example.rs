//! Runs the documentation's examples against an in-memory cluster that has the policies they use.

use std::fmt::Debug;

use tokio::runtime::Builder;

use super::cluster::FakeCluster;
use crate::client::Client;

const POLICIES: &str = r#"
[[policy]]
name = "per-user"
algorithm = "token_bucket"
capacity = 200
refill = "100/m"
[[policy]]
name = "tenant"
algorithm = "token_bucket"
capacity = 1000
refill = "1000/m"
[[policy]]
name = "user"
algorithm = "token_bucket"
capacity = 200
refill = "100/m"
[[policy]]
name = "global"
algorithm = "fixed_window"
limit = 100000
window = "1m"
[[policy]]
name = "llm-tokens"
algorithm = "token_bucket"
capacity = 10000
refill = "5000/m"
[[policy]]
name = "calls-to-partner"
algorithm = "leaky_bucket"
queue = 20
rate = "5/s"
[[policy]]
name = "exports"
algorithm = "concurrency"
limit = 2
ttl = "30s"
"#;

/// Runs `example` with a client of a new fake cluster.
///
/// # Panics
/// Panics if the example returns an error.
pub fn example<E: Debug, F: Future<Output = Result<(), E>>>(example: impl FnOnce(Client) -> F) {
    let runtime = Builder::new_current_thread().enable_time().build().expect("the runtime starts");
    runtime.block_on(async {
        let cluster = FakeCluster::from_toml(POLICIES).expect("the example policies are valid");
        let client = cluster.connect().await.expect("the in-memory cluster is reachable");
        example(client).await.expect("the example succeeds");
    });
}
