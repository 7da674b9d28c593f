use tokio::time::advance;

use super::*;

/// Lets `seconds` pass, in every `interval`th of which `failed` attempts fail. Each second also serves `served` calls.
async fn run(count: &Unserved, reason: Reason, seconds: usize, interval: usize, failed: usize, served: usize) {
    for second in 0..seconds {
        if failed > 0 && second % interval == 0 {
            count.add(reason, failed, "it broke; repair it");
        }
        count.add_served(served);
        advance(Duration::from_secs(1)).await;
    }
}

async fn after(reason: Reason, seconds: usize, interval: usize, failed: usize, served: usize) -> Option<Lasting> {
    let count = Unserved::default();
    run(&count, reason, seconds, interval, failed, served).await;
    assert!(count.state().seconds.len() as u64 <= caps::UNSERVED_WINDOW.as_secs());
    count.lasting(reason)
}

#[tokio::test(start_paused = true)]
async fn every_reason_with_a_fault_lasts_after_half_a_minute_and_not_after_a_failover() {
    for &reason in Reason::ALL {
        let is_reported = reason.fault() != Fault::None;
        assert_eq!(after(reason, 30, 1, 10, 100).await.is_some(), is_reported, "{reason:?}");
        assert_eq!(after(reason, 30, 12, 1, 0).await.is_some(), is_reported, "{reason:?}, with a rare caller");
        assert_eq!(after(reason, 9, 1, 1_000, 0).await, None, "{reason:?}");
    }
    let harmless = Reason::ALL.iter().filter(|reason| reason.fault() == Fault::None);
    assert_eq!(Vec::from_iter(harmless.map(|reason| reason.name())), ["redirect", "unauthenticated", "conflict"]);
}

#[tokio::test(start_paused = true)]
async fn slow_tail_and_rolling_restart_do_not_count_but_a_small_refused_service_does() {
    assert_eq!(after(Reason::Deadline, 100, 1, 1, 100).await, None);
    assert!(after(Reason::Deadline, 100, 1, 1, 99).await.is_some());
    assert_eq!(after(Reason::NoLeader, 100, 8, 100, 100).await, None);
    let (reason, duration, example) = (Reason::UnknownPolicy, Duration::from_secs(25), "it broke".to_owned());
    let expected = Lasting { reason, count: 6, duration, is_total: false, example };
    assert_eq!(after(reason, 30, 5, 1, 100_000).await, Some(expected));
}

#[tokio::test(start_paused = true)]
async fn run_is_total_while_nothing_is_served_and_ends_soon_after_its_last_failure() {
    let (count, reason) = (Unserved::default(), Reason::Uncommitted);
    let is_total = || count.lasting(reason).map(|run| run.is_total);
    run(&count, reason, 20, 1, 10, 10).await;
    assert_eq!(is_total(), Some(false));
    run(&count, reason, 11, 1, 10, 0).await;
    assert_eq!(is_total(), Some(true));
    run(&count, reason, 4, 1, 0, 0).await;
    assert_eq!((is_total(), count.total(reason)), (None, 310));
}

#[test]
fn response_counts_by_its_mark_or_else_by_its_status() {
    let reason = |status: u16, is_call: bool, mark: Option<Reason>| {
        let (count, mut response) = (Unserved::default(), Response::builder().status(status).body(()).unwrap());
        mark.into_iter().for_each(|reason| NotServed::mark(&mut response, reason, ""));
        count.add_response(&response, is_call);
        (count.served.load(Relaxed), Reason::ALL.iter().copied().find(|reason| count.total(*reason) > 0))
    };
    assert_eq!([200, 403, 429].map(|status| reason(status, true, None)), [(1, None); 3]);
    assert_eq!([200, 500].map(|status| reason(status, false, None)), [(0, None); 2], "a probe");
    assert_eq!(reason(503, true, None), (0, Some(Reason::Unavailable)));
    assert_eq!(reason(200, true, Some(Reason::Unavailable)), (0, Some(Reason::Unavailable)), "a fallback");
}
