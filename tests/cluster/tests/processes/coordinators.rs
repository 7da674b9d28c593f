//! One table of checks on several shards, which the coordinators of the client, the node and the fake must decide alike.

use std::time::Duration;

use quorate_client::testing::FakeCluster;
use quorate_client::{CheckSpec, Client, ErrorKind, limit};
use quorate_tests::harness::Cluster;
use quorate_tests::harness::operator::{apply, yearly};

/// A limit's policy, shard and cost, and the units that it has used after the check.
type Limit = (&'static str, u32, u64, u64);

/// Each check with its verdict. Every policy allows 10 units.
const CASES: &[(&[Limit], Result<bool, ErrorKind>)] = &[
    (&[("ten", 1, 4, 4), ("ten", 2, 10, 10), ("capped", 1, 1, 1)], Ok(true)),
    (&[("ten", 1, 4, 0), ("ten", 2, 11, 0)], Ok(false)),
    (&[("ten", 1, 11, 0), ("ten", 2, 4, 0), ("ten", 3, 4, 0)], Ok(false)),
    (&[("ten", 1, 11, 0), ("ten", 2, 11, 0)], Ok(false)),
    (&[("ten", 1, 0, 0), ("ten", 2, 1, 1)], Ok(true)),
    (&[("ten", 1, 3, 7), ("ten", 2, 1, 1), ("ten", 1, 4, 7)], Ok(true)),
    (&[("ten", 1, 6, 0), ("ten", 2, 1, 0), ("ten", 1, 6, 0)], Ok(false)),
    (&[("ten", 1, 1, 1), ("shadow", 2, 11, 0)], Ok(true)),
    (&[("ten", 1, 11, 0), ("shadow", 2, 1, 0)], Ok(false)),
    (&[("ten", 1, 1, 1), ("off", 2, 11, 0)], Ok(true)),
    (&[("queue", 1, 1, 1), ("queue", 2, 1, 1), ("ten", 3, 1, 1)], Ok(true)),
    (&[("queue", 1, 1, 0), ("ten", 2, 11, 0)], Ok(false)),
    (&[("queue", 1, 1, 0), ("queue", 2, 11, 0)], Ok(false)),
    (&[("ten", 1, 1, 0), ("capped", 2, 3, 0)], Err(ErrorKind::CostAboveMax)),
];

#[derive(Clone, Copy, Debug)]
enum Coordinator {
    Client,
    Node,
    NodeWithKey,
    /// The fake cluster, which coordinates the calls that have a request ID.
    Fake,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_coordinators_charge_all_limits_or_none() {
    let cluster = Cluster::start(1);
    let policies = [
        yearly("ten", 10),
        yearly("capped", 10) + "max_cost = 2\n",
        yearly("shadow", 10) + "mode = 'shadow'\n",
        yearly("off", 10) + "mode = 'disabled'\n",
        "[[policy]]\nname = 'queue'\nalgorithm = 'leaky_bucket'\nqueue = 9\nrate = '1/d'\n".to_owned(),
    ];
    apply(&cluster.init(Some(3)).await, &policies.concat()).await;
    let deadline = Duration::from_secs(60);
    let builder = Client::builder().endpoints(cluster.endpoints()).deadline(deadline);
    let node = builder.limits().unwrap().deadline(deadline);
    let client = builder.connect().await.unwrap();
    let fake = FakeCluster::builder().toml(&policies.concat()).shards(3).build().unwrap().connect().await.unwrap();

    for (number, (limits, verdict)) in CASES.iter().enumerate() {
        let mut reports = Vec::new();
        for coordinator in [Coordinator::Client, Coordinator::Node, Coordinator::NodeWithKey, Coordinator::Fake] {
            let client = if matches!(coordinator, Coordinator::Fake) { &fake } else { &client };
            let key = |shard| {
                let mut keys = (0..).map(|attempt| format!("{number}-{coordinator:?}-{attempt}"));
                keys.find(|key| client.shard_of(key).unwrap().0 == shard).unwrap()
            };
            let all: Vec<_> =
                limits.iter().map(|&(policy, shard, cost, _)| limit(policy, key(shard)).cost(cost)).collect();
            let decided = match coordinator {
                Coordinator::Client => client.check_all(all).await,
                Coordinator::Fake => client.check_all(all).request_id("order").await,
                Coordinator::Node => node.clone().without_generated_keys().check(all).await.map(|it| it.decision),
                Coordinator::NodeWithKey => node.check(all).await.map(|it| it.decision),
            };
            assert_eq!(
                decided.as_ref().map(|it| it.allowed).map_err(|it| it.kind()),
                *verdict,
                "{coordinator:?}: {limits:?}"
            );
            for &(policy, shard, _, used) in *limits {
                let peek = CheckSpec::from(limit(policy, key(shard)).cost(0)).peek();
                let peeked = match coordinator {
                    Coordinator::Fake => client.peek(policy, key(shard)).cost(0).await.unwrap(),
                    _ => node.check(peek).await.unwrap().decision,
                };
                let found: u64 = peeked.limits.iter().map(|it| it.limit - it.remaining).sum();
                assert_eq!(found, used, "{coordinator:?}: {policy} on shard {shard} of {limits:?}");
            }
            let reported = decided.iter().flat_map(|decision| decision.limits.iter());
            reports
                .push(Vec::from_iter(reported.map(|it| (it.policy.to_string(), it.allowed, it.charged, it.remaining))));
        }
        assert!(reports.iter().all(|report| *report == reports[0]), "{limits:?}: {reports:?}");
    }
}
