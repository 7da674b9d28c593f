//! Tests of the rules that several coordinators share.

use quorate_core::Stamp;

use super::*;
use crate::v1;

#[test]
fn denial_without_a_wait_is_the_longest() {
    let longest = |waits: &[Option<u64>]| longest_denial(waits.iter().copied(), |wait| *wait);
    assert_eq!(longest(&[Some(3), Some(9), Some(1)]), Some(Some(9)));
    assert_eq!(longest(&[Some(3), None, Some(u64::MAX)]), Some(None));
    assert_eq!(longest(&[]), None);
}

#[test]
fn grant_that_stays_billed_is_not_refunded_in_full() {
    assert!(is_refunded_in_full(true, &[0, 0]));
    assert!(!is_refunded_in_full(true, &[0, 1]) && !is_refunded_in_full(false, &[0]));
}

#[test]
fn only_middleware_peeks_and_nobody_moves_on_from_an_unfinished_denial() {
    let plain = v1::Attempt { moves_on: true, ..Default::default() };
    let middleware = v1::Attempt { after_lapsed_denial: true, ..plain };
    let cases = [
        (plain, [Repeat::Replay, Repeat::Replay]),
        (middleware, [Repeat::ReplayAged, Repeat::Peek]),
        (v1::Attempt { after_denial: true, ..plain }, [Repeat::Replay, Repeat::MoveOn]),
        (v1::Attempt { moves_on: false, ..middleware }, [Repeat::Replay, Repeat::Replay]),
    ];
    for (attempt, expected) in cases {
        let treat = |is_finished| treat_repeat(attempt, StoredAnswer::Denial { is_finished });
        assert_eq!([false, true].map(treat), expected, "{attempt:?}");
    }
}

#[test]
fn aged_wait_shrinks_to_one_second_and_never_grows() {
    let aged = |wait_ms: Option<u64>, elapsed_ms: i64| {
        let (retry_after_us, receipt) = (wait_ms.map(|ms| ms * 1_000), Some(v1::Receipt::default()));
        let limits = vec![v1::LimitAnswer { retry_after_us, receipt, ..Default::default() }];
        let mut denial = v1::CheckResponse { retry_after_us, receipt, limits, ..Default::default() };
        assert!(!refresh_denial(&mut denial, None, Stamp(elapsed_ms * 1_000)));
        assert_eq!(denial.limits[0].retry_after_us, denial.retry_after_us);
        denial.retry_after_us.map(|us| us / 1_000)
    };
    assert_eq!([-5, 0, 7_000, 60_000].map(|ms| aged(Some(9_000), ms)), [9_000, 9_000, 2_000, 1_000].map(Some));
    assert_eq!([aged(Some(200), 60_000), aged(None, 60_000)], [Some(200), None]);
}
