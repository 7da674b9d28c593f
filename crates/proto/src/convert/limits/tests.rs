//! Tests of the rules that several coordinators share.

use super::*;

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
