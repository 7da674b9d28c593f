//! Tests the API of earlier releases, which takes and returns policies in their stored form.

#![allow(deprecated, reason = "these tests are about the released API")]

use quorate_client::admin::{Admin, Apply, ApplySpecs, Change};
use quorate_client::{Algorithm, ErrorKind, Micros, Policy, PolicyId, PolicySpec, PolicyVersion, Portion};

use crate::fake::Fake;
use crate::grpc::serve;

fn window() -> Policy {
    let algorithm = Algorithm::FixedWindow { limit: 5, window: Micros(60_000_000) };
    Policy { id: PolicyId(7), ..Policy::new("window", algorithm) }
}

#[tokio::test(start_paused = true)]
async fn fake_nodes_and_client_report_policies_with_and_without_their_options() {
    let fake = Fake::new(1);
    fake.apply(vec![window()]);
    assert_eq!(fake.policies(), [window()]);
    let mut spec = PolicySpec::from(window());
    spec.options.escrow = Some(Portion::Units(2));
    fake.apply_specs(vec![spec.clone()]);
    assert_eq!((fake.policies(), fake.specs()), (vec![window()], vec![spec.clone()]));

    let client = fake.connect().await;
    assert_eq!(client.policy_defs().as_slice(), [spec.into()]);
    let set = client.policies();
    assert_eq!((set.version, set.policies), (client.policy_defs().version(), vec![window()]));
}

#[tokio::test]
async fn admin_calls_return_the_responses_and_errors_of_the_node() {
    let fake = Fake::new(1);
    let (address, _stop) = serve(&fake, 1).await;
    let (admin, policies) = (Admin::new([address]).unwrap(), fake.policies());
    let plain = admin.policy_apply(Apply { policies: policies.clone(), ..Apply::default() }).await;
    for applied in [plain.unwrap(), admin.policy_apply_specs(ApplySpecs::new(fake.specs())).await.unwrap()] {
        let found = (applied.version, applied.changes[0].1, applied.warnings.len());
        assert_eq!(found, (PolicyVersion(6), Change::Added, 1));
    }
    assert_eq!(admin.policy_list().await.unwrap().policies, policies);
    assert_eq!(admin.policy_catalog().await.unwrap().specs().collect::<Vec<_>>(), fake.specs());
    let log = admin.policy_log().await.unwrap();
    assert_eq!(log.iter().map(|record| record.version.0).collect::<Vec<_>>(), [6, 5]);

    let stale = Apply { expected_version: Some(PolicyVersion(4)), ..Apply::default() };
    assert_eq!(admin.policy_apply(stale).await.unwrap_err().kind(), ErrorKind::Conflict);
    assert_eq!(admin.policy_get("nonesuch").await.unwrap_err().kind(), ErrorKind::NotFound);
}
