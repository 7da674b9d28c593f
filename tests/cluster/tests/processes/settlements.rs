//! Settles reservations of every mix of three kinds of limit, and judges each key's use by the caller's own list.
//!
//! The shards, the amounts and their form are random. `QUORATE_LONG=1` runs twenty rounds, and `QUORATE_SEED` selects
//! other choices.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use quorate_client::limits::Limits;
use quorate_client::{Amounts, CheckSpec, Client, Limit, limit};
use quorate_proto::v1;
use quorate_tests::harness::Cluster;
use quorate_tests::harness::operator::{apply, yearly};
use quorate_tests::random::{SeededRng, seed, times};

use crate::keys::{Nodes, override_of};

/// Each kind's name, the size of its policy, and its further settings.
const KINDS: [(&str, u64, &str); 9] = [
    ("plain", 1_000, ""),
    ("shadow", 1_000, "mode = 'shadow'\n"),
    ("exceeded-shadow", 1, "mode = 'shadow'\n"),
    ("disabled", 1_000, "mode = 'disabled'\n"),
    ("unlimited", 1_000, ""),
    ("recorded-unlimited", 1_000, "record_usage = true\n"),
    ("fixed", 1_000, ""),
    ("fixed-shadow", 1_000, "mode = 'shadow'\n"),
    ("fixed-unlimited", 1_000, ""),
];
const PLACES: u32 = 3;

/// One limit in the caller's list.
#[derive(Debug)]
struct Listed {
    kind: &'static str,
    policy: String,
    key: String,
    cost: u64,
    actual: u64,
}

impl Listed {
    fn is_fixed(&self) -> bool {
        self.kind.starts_with("fixed")
    }

    fn limit(&self) -> Limit<'_> {
        let limit = limit(&self.policy, self.key.as_str()).cost(self.cost);
        if self.is_fixed() { limit.fixed() } else { limit }
    }

    fn expected_use(&self) -> u64 {
        match self.kind {
            "plain" | "shadow" | "recorded-unlimited" => self.actual,
            "fixed" | "fixed-shadow" => self.cost,
            _ => 0,
        }
    }
}

/// Returns the limits of the `mix` with this number, on keys that start with `name`.
fn draw(mix: usize, name: &str, random: &mut SeededRng) -> Vec<Listed> {
    let is_on_one_shard = random.below(2) == 0;
    let listed = |place| {
        let (kind, ..) = KINDS[mix / KINDS.len().pow(place) % KINDS.len()];
        let key = if is_on_one_shard { name.to_owned() } else { format!("{name}-{place}") };
        // No amount is 0 or a cost, which is how a list that follows the decision is recognized.
        let (cost, actual) = (2 + 2 * random.below(100), 1 + 2 * random.below(100));
        Listed { kind, policy: format!("{kind}-{place}"), key, cost, actual }
    };
    (0..PLACES).map(listed).collect()
}

async fn settle(client: &Client, node: Option<&Limits>, listed: &[Listed], random: &mut SeededRng) {
    let (has_fixed, is_named) = (random.below(2) == 0, random.below(3) == 0);
    let given = listed.iter().filter(|one| has_fixed || !one.is_fixed());
    let named: Vec<_> = given.clone().rev().map(|one| (one.policy.as_str(), one.actual)).collect();
    let list: Vec<_> = given.map(|one| one.actual).collect();
    let limits: Vec<_> = listed.iter().map(Listed::limit).collect();
    let settled = if let Some(node) = node {
        let handle = node.reserve(limits, None).await.expect("a decision").handle.expect("a grant").text;
        if is_named {
            node.settle(&handle, Amounts::named(named)).await.map(|it| it.changed)
        } else {
            node.settle(&handle, Amounts::list(&list)).await.map(|it| it.changed)
        }
    } else {
        let reservation = client.reserve_all(limits).await.expect("a decision");
        if is_named {
            reservation.settle_named(&named).await
        } else {
            reservation.settle_with(Amounts::list(&list)).await
        }
    };
    settled.unwrap_or_else(|error| panic!("{list:?} for {listed:?}: {error}"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn amounts_follow_the_callers_list_for_every_mix_of_limits() {
    let cluster = Cluster::start(1);
    let policies = |place| KINDS.map(|(kind, size, more)| yearly(&format!("{kind}-{place}"), size) + more);
    apply(&cluster.init(Some(3)).await, &(0..PLACES).flat_map(policies).collect::<String>()).await;
    let deadline = Duration::from_secs(60);
    let builder = Client::builder().endpoints(cluster.endpoints()).deadline(deadline);
    let node = &builder.limits().unwrap().deadline(deadline);
    let client = &builder.connect().await.unwrap();
    let nodes = &Nodes::new(&cluster.endpoints());

    // Each mix goes once through the client and once through a node.
    let cases = 0..2 * KINDS.len().pow(PLACES) * times(1, 20) as usize;
    let run = |case: usize| async move {
        let random = &mut SeededRng(seed() << 32 | case as u64);
        let listed = draw(case / 2, &case.to_string(), random);
        for one in listed.iter().filter(|one| one.kind.ends_with("unlimited")) {
            let unlimited = v1::OverrideNumbers { unlimited: true, ..Default::default() };
            nodes.set(vec![override_of(&one.policy, &one.key, unlimited)]).await.unwrap();
        }
        settle(client, case.is_multiple_of(2).then_some(node), &listed, random).await;
        let peeks = listed.iter().map(|one| CheckSpec::from(limit(&one.policy, one.key.as_str()).cost(0)).peek());
        for (one, peeked) in listed.iter().zip(client.check_many(peeks).await) {
            let used: u64 = peeked.unwrap().limits.iter().map(|limit| limit.used).sum();
            assert_eq!(used, one.expected_use(), "{} of {listed:?}", one.policy);
        }
    };
    stream::iter(cases).for_each_concurrent(16, run).await;
}
