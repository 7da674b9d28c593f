//! A frame that a follower passes on keeps its caller's rights, session and request IDs.

use quorate_proto::v1::operation::Operation;
use quorate_proto::v1::{self, ErrorCode, place_answer};
use quorate_tests::harness::Cluster;
use quorate_tests::harness::health::{healthy, leader};
use quorate_tests::harness::operator::{apply, yearly};
use quorate_tests::wait::until;

use super::rules::{checks, error_code, frame_of};
use super::wire::Caller;
use super::{audit_log, create_token};

const SHOP: u32 = 1;
const BILLING: u32 = 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relayed_frame_is_authorized_audited_and_charged_once() {
    // The test sends each frame once, so the leader must outlast a pause of the machine.
    let cluster = Cluster::planned(3).with_tls().with_flags(&["--raft-election-max-ms", "2000"]).started();
    let admin = cluster.init(Some(1)).await;
    apply(&admin, &(yearly("shop", 10) + &yearly("billing", 10))).await;
    let token = Some(create_token(&cluster, "shop --role client --policy shop --allow-give-back"));
    healthy(&admin).await;
    let open = async |node: usize| {
        let address = cluster.endpoints().remove(node % 3);
        let caller = Caller { address, tls: cluster.pki().anonymous(), token: token.clone() };
        caller.frames(true).await.expect("a client may open a stream")
    };
    let leading = leader(&admin, &cluster).await;
    let (mut direct, mut follower) = (open(leading).await, open(leading + 1).await);
    let relayed = |frame| v1::Frame { relay: true, tag: 7, ..frame };
    assert_eq!(follower.ask(&checks(&[SHOP])).await.error.map(|error| error.code()), Some(ErrorCode::NotLeader));

    let opened = follower.ask(&relayed(frame_of(Operation::OpenSession(v1::OpenSession {})))).await;
    let Some(place_answer::Answer::Session(session)) = opened.others[0].answer else { panic!("{opened:?}") };
    let request = Some(v1::RequestId { id: "order-1".into(), ..Default::default() });
    let requests = vec![v1::FrameRequest { place: 0, request }];
    let check = v1::Frame { session, sequence: 1, lowest_unanswered: 1, flags: vec![64], requests, ..checks(&[SHOP]) };
    let check = relayed(check);
    let first = follower.ask(&check).await;
    assert_eq!((first.tag, &first.remaining[..]), (7, &[9][..]), "{first:?}");
    assert_eq!(direct.ask(&check).await, first, "a copy that takes the direct way must get the same answer");
    direct.ask(&v1::Frame { sequence: 2, ..check }).await;

    let refused = follower.ask(&relayed(checks(&[BILLING, SHOP]))).await;
    let decided = follower.receive().await.expect("the permitted check is decided");
    assert_eq!((error_code(&refused), decided.places), (Some(ErrorCode::Forbidden), vec![1]));
    assert_eq!(decided.remaining, [8], "the repeated request ID must not have charged");

    let give_back = v1::Adjust { policy: SHOP, key: "k".into(), units: -1, caller_window_us: None };
    follower.ask(&relayed(frame_of(Operation::Adjust(give_back)))).await;
    let entry = || async { audit_log(&admin).await.into_iter().find(|entry| entry.contains("give_back")) };
    assert_eq!(until("the adjustment is audited", entry).await, "token:shop|key.give_back|shop||1 unit");
}
