//! Reports and settlements in an outage.

use std::time::Duration;

use prost_types::value::Kind;
use tokio::time::sleep;

use super::*;

const RULES: &str = "  - {key: used, rate_limit: {policy: monthly, key_from: used, past_use: true}}
  - {key: price, rate_limit: {policy: monthly, key_from: price, past_use: false}}
  - {key: held, rate_limit: {policy: monthly, key_from: held, reserve: {cost: 8}}}";
const OUTAGE: Duration = Duration::from_secs(30);

async fn start(more: &str) -> Service {
    let service = Service::new(RULES).await;
    let policy = "[[policy]]\nname = 'monthly'\nalgorithm = 'fixed_window'\nlimit = 10\ncalendar = 'month'";
    service.apply(&format!("{policy}\nrecord_usage = true\n{more}")).await;
    service
}

/// Returns the recorded usage of the key `a`, once the queue is empty.
async fn total(service: &Service) -> u64 {
    service.rls.finish(caps::REPORT_TIMEOUT).await;
    assert_eq!(service.rls.queued_reports(), 0);
    service.cluster.admin().usage_get("monthly", "a").await.unwrap().iter().map(|window| window.used).sum()
}

#[tokio::test(start_paused = true)]
async fn reports_outlast_an_outage_under_every_fallback() {
    for more in
        ["", "on_unavailable = 'fail_open'", "on_unavailable = 'local'\nshare = 1", "mode = 'shadow'", "max_cost = 5"]
    {
        let service = start(more).await;
        service.cluster.set_unavailable(true);
        let reports = ["used=a,+7", "x7 used=a ten=a", "used=a,+100 used=a,+1000"];
        futures::future::join_all(reports.map(|report| service.call(request(report)))).await;
        sleep(OUTAGE).await;
        assert_eq!(service.rls.queued_reports(), 4, "{more}");
        service.cluster.set_unavailable(false);
        assert_eq!(total(&service).await, 1114, "{more}");
    }
}

#[tokio::test(start_paused = true)]
async fn report_whose_answer_is_lost_is_recorded_once() {
    for (report, expected) in [("used=a,+7", 7), ("used=a,+70", 70), ("used=a", 1)] {
        for lost_answers in 1..=3 {
            let service = start("").await;
            (0..lost_answers).for_each(|_| service.cluster.lose_next_answer());
            drop(service.call(request(report)).await);
            assert_eq!(total(&service).await, expected, "{report} with {lost_answers} lost answers");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn queued_reports_at_the_default_cost_add_no_debt() {
    let service = start("").await;
    service.cluster.set_leaderless(true);
    futures::future::join_all((0..15).map(|_| service.call(request("used=a")))).await;
    service.cluster.set_leaderless(false);
    assert_eq!(total(&service).await, 10);
}

#[tokio::test(start_paused = true)]
async fn reports_at_the_default_cost_outlast_an_outage_beside_other_descriptors() {
    for more in ["", "on_unavailable = 'fail_open'", "on_unavailable = 'local'\nshare = 1"] {
        let service = start(more).await;
        service.cluster.set_unavailable(true);
        let calls = ["used=a used=b", "ten=a used=a", "used=a price=c", "price=a used=a", "used=a used=b,+5"];
        futures::future::join_all(calls.map(|call| service.call(request(call)))).await;
        sleep(OUTAGE).await;
        service.cluster.set_unavailable(false);
        assert_eq!(total(&service).await, 5, "{more}");
        let usage = async |key| service.cluster.admin().usage_get("monthly", key).await.unwrap();
        let recorded = [usage("b").await, usage("c").await];
        assert_eq!(recorded.map(|windows| windows.iter().map(|window| window.used).sum::<u64>()), [6, 0], "{more}");
    }
}

#[tokio::test(start_paused = true)]
async fn denied_request_is_not_charged_the_default_cost() {
    let service = start("").await;
    service.expect(&[("used=a one=a", "OK 9 0"), ("used=a one=a", "OVER_LIMIT 9 over"), ("used=b,+9", "OK 1")]).await;
    // All of them find room for `b` at first, and only one gets it.
    service.cluster.set_slow(Duration::from_millis(10));
    let answers = futures::future::join_all((0..5).map(|_| service.ask("used=a used=b"))).await;
    assert_eq!(answers.iter().filter(|answer| answer.starts_with("OK")).count(), 1, "{answers:?}");
    service.expect(&[("used=a used=b", "OVER_LIMIT 8 over")]).await;
    assert_eq!(total(&service).await, 2);
}

#[tokio::test(start_paused = true)]
async fn gateway_that_stops_waits_out_an_outage_but_no_longer() {
    for (outage, left) in [(OUTAGE, 0), (caps::REPORT_DRAIN_TIMEOUT * 2, 1)] {
        let service = start("").await;
        service.cluster.set_unavailable(true);
        drop(service.call(request("used=a,+7")).await);
        let stop = async {
            service.rls.finish(Duration::ZERO).await;
            service.rls.queued_reports()
        };
        let recover = async {
            sleep(outage).await;
            service.cluster.set_unavailable(false);
        };
        assert_eq!((tokio::join!(stop, recover).0, service.rls.lost_reports()), (left, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn settlement_outlasts_an_outage() {
    let service = start("").await;
    let metadata = service.response("held=a").await.dynamic_metadata.unwrap();
    let Some(Kind::StringValue(token)) = &metadata.fields["reservation"].kind else { panic!("{metadata:?}") };
    service.cluster.set_unavailable(true);
    service.response(&format!("quorate_reservation={token},+3")).await;
    sleep(OUTAGE).await;
    service.cluster.set_unavailable(false);
    assert_eq!(total(&service).await, 3);
}

#[tokio::test(start_paused = true)]
async fn queue_is_bounded_in_length_and_time() {
    let service = start("").await;
    let hit = service.rls.charge(&request("used=a,+2"), None).await.unwrap().hits.remove(0);
    service.cluster.set_unavailable(true);
    service.rls.0.reports.defer(&hit);
    sleep(caps::REPORT_REQUEST_TTL).await;
    service.cluster.set_unavailable(false);
    assert_eq!(total(&service).await, 2);

    (0..=caps::QUEUED_REPORTS).for_each(|_| service.rls.0.reports.defer(&hit));
    assert_eq!(service.rls.queued_reports(), caps::QUEUED_REPORTS);
}
