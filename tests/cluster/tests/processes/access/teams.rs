//! Several teams on one cluster: viewers, operators and clients that are limited to policy patterns.

use quorate_client::admin::Admin;
use quorate_client::{Client, Fallback};
use quorate_proto::v1;
use quorate_tests::harness::Cluster;
use quorate_tests::harness::operator::{apply, yearly};
use quorate_tests::harness::pki::request;
use quorate_tests::wait::until;

use super::wire::Caller;
use super::{TIMEOUT, create_token, quorate, succeeds};

/// Returns each policy's name and limit, as `name=limit`.
async fn limits(admin: &Admin) -> Vec<String> {
    let set = admin.policies().list().await.expect("the policies are listed");
    let mut limits: Vec<_> =
        set.iter().map(|policy| format!("{}={}", policy.name, policy.algorithm.units().1)).collect();
    limits.sort();
    limits
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn team_sees_and_changes_only_its_own_policies() {
    let cluster = Cluster::planned(1).with_tls().started();
    let admin = cluster.init(Some(2)).await;
    apply(&admin, &(yearly("shop-cart", 10) + &yearly("shop-old", 10) + &yearly("billing", 10))).await;
    for policy in ["shop-cart", "billing"] {
        succeeds(&cluster, None, &format!("override set {policy} key-of-{policy} --limit 50"));
        succeeds(&cluster, None, &format!("check {policy} key-of-{policy}"));
        succeeds(&cluster, None, &format!("check {policy} shared"));
    }
    let operator = create_token(&cluster, "shop --role operator --policy shop-*");
    let viewer = create_token(&cluster, "intern --role viewer --policy shop-*");
    let boss = quorate(&cluster, None, "token create boss --role admin --policy shop-*");
    assert!(boss.code == 1 && boss.stderr.contains("cannot limit an admin"), "{boss:?}");
    let directory = tempfile::tempdir().expect("a directory can be made");
    let file = |name: &str, text: String| {
        let path = directory.path().join(name);
        std::fs::write(&path, text).expect("a file can be written");
        path.display().to_string()
    };

    let own = file("own.toml", yearly("shop-cart", 20) + &yearly("shop-new", 5));
    succeeds(&cluster, Some(&operator), &format!("policy apply -f {own} --prune --yes"));
    apply(&admin, &yearly("billing", 99)).await;
    assert_eq!(limits(&admin).await, ["billing=99", "shop-cart=20", "shop-new=5"]);

    let reads = [
        "policy ls",
        "policy get",
        "policy get --version 1",
        "policy log",
        "policy diff",
        "policy diff 0",
        "override ls",
        "keys top",
        "explain shared",
    ];
    for (read, format) in reads.into_iter().flat_map(|read| [(read, "table"), (read, "json")]) {
        let output = succeeds(&cluster, Some(&viewer), &format!("{read} -o {format}"));
        let shown = output.stdout + &output.stderr;
        assert!(shown.contains("shop-cart") && !shown.contains("billing"), "{read}: {shown}");
    }
    let mixed = file("mixed.toml", yearly("shop-cart", 1) + &yearly("billing", 1));
    for refused in [
        &*format!("policy apply -f {mixed} --yes"),
        &*format!("policy apply -f {mixed} --dry-run"),
        "policy rm billing --yes",
        "policy rm no-such-policy --yes",
        "override set billing k --limit 1",
        "override ls --policy billing",
        "keys top --policy billing",
        "explain shared --policy billing",
    ] {
        assert_eq!(quorate(&cluster, Some(&operator), refused).code, 4, "{refused}");
    }
    for unknown in ["check billing shared", "reset billing shared"] {
        assert_eq!(quorate(&cluster, Some(&operator), unknown).code, 6, "{unknown}");
    }

    // The last change is another team's, and stays.
    succeeds(&cluster, Some(&operator), "policy rollback --yes");
    assert_eq!(limits(&admin).await, ["billing=99", "shop-cart=10", "shop-old=10"]);
    succeeds(&cluster, Some(&operator), "policy rollback --to 2 --yes");
    assert_eq!(limits(&admin).await, ["billing=99", "shop-cart=20", "shop-new=5"]);

    // A certificate's patterns bind in the same way, also in the calls that no command shows in full.
    let mut ann = request("ann", "viewer");
    ann.policies = vec!["shop-*".into()];
    cluster.pki().replace(cluster.pki().authority(), &ann);
    let (tls, address) = (cluster.pki().tls("ann", "viewer"), cluster.endpoints().remove(0));
    let report = v1::FalsePositiveReport { policies: vec!["billing".into()], ..Default::default() };
    let reporter = Caller { address: address.clone(), tls: cluster.pki().tls("admin", "admin"), token: None };
    let report = prost::Message::encode_to_vec(&report);
    let reported =
        reporter.call(&reporter.http2().await, "/quorate.v1.Checks/ReportFalsePositive", Some(&report)).await;
    reported.expect("an admin may report").receive().await.expect("the report is counted");
    let caller = Caller { address, tls: tls.clone(), token: None };
    let connection = caller.http2().await;
    for call in ["Topology/Watch", "Admin/PolicyLog", "Admin/ClusterStatus", "Monitoring/Activity"] {
        let response = caller.call(&connection, &format!("/quorate.v1.{call}"), Some(b"")).await;
        let message = response.expect("a viewer may read").receive().await.expect("the response arrives");
        let text = String::from_utf8_lossy(&message);
        assert!(
            !text.contains("billing") && (text.contains("shop-cart") || call.ends_with("Status")),
            "{call}: {text}"
        );
    }
    let team = Admin::new(cluster.endpoints()).expect("they are addresses").tls(tls).deadline(TIMEOUT);
    let memory = team.memory_use().await.expect("a viewer may read the memory use");
    let cart = admin.policies().list().await.expect("the policies are listed").named("shop-cart").map(|cart| cart.id);
    assert_eq!(memory.policies.keys().copied().collect::<Vec<_>>(), Vec::from_iter(cart));
    assert!(team.diagnostics().await.is_err_and(|error| error.to_string().contains("has policy patterns")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_with_patterns_takes_an_outage_share_of_only_those_policies() {
    let mut cluster = Cluster::planned(3).with_tls().started();
    let admin = cluster.init(Some(1)).await;
    apply(&admin, &(yearly("shop-cart", 60) + &yearly("billing", 60))).await;
    let [shop, billing, any] = ["shop --policy shop-*", "billing --policy billing", "any"]
        .map(|arguments| create_token(&cluster, &format!("{arguments} --role client")));
    let mut clients = Vec::new();
    for (nth, token) in [&shop, &shop, &shop, &billing, &any].into_iter().enumerate() {
        let builder = Client::builder().endpoints([cluster.endpoints().remove(nth % 3)]).tls(cluster.pki().anonymous());
        clients.push(builder.token(token).connect_timeout(TIMEOUT).connect().await.expect("the token is valid"));
    }
    // Released clients divide every limit by this number.
    let counts = || clients.iter().map(|client| client.topology().live_clients).collect::<Vec<_>>();
    until("all clients are counted", || async { (counts() == [4, 4, 4, 2, 4]).then_some(()) }).await;

    (0..3).for_each(|node| cluster.kill(node));
    let mut shares = Vec::new();
    for (client, policy) in [(0, "shop-cart"), (3, "billing"), (4, "shop-cart"), (4, "billing"), (0, "billing")] {
        let check = clients[client].check(policy, "k").on_unavailable(Fallback::Local);
        let decision = check.await.expect("the client decides by itself");
        assert!(decision.degraded, "{decision:?}");
        shares.push(if decision.allowed { decision.limits[0].limit } else { 0 });
    }
    assert_eq!(shares, [15, 30, 15, 30, 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn team_neither_joins_another_teams_plan_nor_prunes_a_shared_one() {
    let cluster = Cluster::planned(1).with_tls().started();
    let admin = cluster.init(Some(1)).await;
    let plan = |name: &str, limits: &str| format!("\n[[plan]]\nname = '{name}'\n{limits}\n");
    let plans = plan("pro", "limits.search.limit = 50")
        + &plan("suite", "limits.search.limit = 60\nlimits.shop.limit = 70000")
        + &plan("shop-old", "limits.shop.limit = 2");
    apply(&admin, &(yearly("shop", 1_000) + &yearly("search", 10) + &plans)).await;
    succeeds(&cluster, None, "plan assign acme suite");
    let team = create_token(&cluster, "shop --role operator --policy shop*");
    let file = tempfile::NamedTempFile::new().expect("a file can be made");
    let run = |command: &str, text: String| {
        std::fs::write(&file, text).expect("a file can be written");
        quorate(&cluster, Some(&team), &format!("policy {command} -f {}", file.path().display()))
    };
    let plans_of_shop = async || {
        let (policy, _) = admin.policies().get("shop").await.expect("the policy");
        Vec::from_iter(policy.plans.iter().map(|limit| format!("{}={:?}", limit.plan, limit.numbers.limit)))
    };

    for command in ["diff --prune", "apply --prune --dry-run", "apply --prune --yes"] {
        let pruned = run(command, yearly("shop", 2_000));
        assert!(
            pruned.code == 0 && pruned.stdout.contains("shop-old") && !pruned.stdout.contains("suite"),
            "{pruned:?}"
        );
    }
    assert_eq!(plans_of_shop().await, ["suite=Some(70000)"]);
    for command in ["apply --dry-run", "apply", "apply --prune --yes"] {
        let joined = run(command, yearly("shop", 2_000) + &plan("pro", "limits.shop.limit = 5"));
        assert!(joined.code == 4 && joined.stderr.contains("give your plan another name"), "{joined:?}");
    }
    assert_eq!(run("apply", plan("suite", "limits.shop.limit = 80000")).code, 0);
    assert_eq!(plans_of_shop().await, ["suite=Some(80000)"]);

    let billing = create_token(&cluster, "billing --role billing --policy shop*");
    succeeds(&cluster, Some(&billing), "override set shop acme --limit 10x");
    assert_eq!(succeeds(&cluster, None, "check shop acme -o json").json()["limits"][0]["limit"], 800_000);
    assert_ne!(quorate(&cluster, Some(&billing), "override set search acme --limit 10x").code, 0);

    assert_eq!(run("apply", plan("shop-pro", "limits.shop.limit = 7")).code, 0);
    assert_team_syncs_and_erases_only_its_own(&cluster, &billing);
}

/// The key `acme` has a plan that spans two teams, and an override under the policy of `token`.
fn assert_team_syncs_and_erases_only_its_own(cluster: &Cluster, token: &str) {
    for refused in [
        "plan revision acme",
        "plan sync acme shop-pro",
        "plan sync acme --none",
        "plan sync globex suite",
        "plan sync globex shop-pro --next suite --at 2099-01-01T00:00:00Z",
    ] {
        assert_eq!(quorate(cluster, Some(token), refused).code, 4, "{refused}");
    }
    succeeds(cluster, Some(token), "plan sync globex shop-pro");
    succeeds(cluster, None, "check search acme");
    succeeds(cluster, Some(token), "erase acme --yes");
    let listings = [
        "override ls",
        "keys top --policy shop",
        "keys top --policy search",
        "audit --action override.",
        "audit --action plan.",
    ];
    let has_key = listings.map(|listing| succeeds(cluster, None, listing).stdout.contains("acme"));
    assert_eq!(has_key, [false, false, true, false, true]);
    assert_eq!(succeeds(cluster, None, "check search acme -o json").json()["limits"][0]["remaining"], 58);
}
