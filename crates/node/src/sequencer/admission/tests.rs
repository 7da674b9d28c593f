//! Tests of the admission limit and its measurements.

use super::*;

/// Completes a batch that has all outstanding commands.
fn complete(limit: &mut AdmissionLimit, commands: usize, timeout_used: f64, now: Monotonic) {
    limit.adjust(commands, Sample { commands, timeout_used }, now);
}

fn ms(ms: i64) -> Monotonic {
    Monotonic(ms * 1_000)
}

/// Completes a timely batch of `commands` commands every 10 ms.
fn serve(limit: &mut AdmissionLimit, commands: usize, during_ms: std::ops::Range<i64>) {
    for at in during_ms.step_by(10) {
        complete(limit, commands, 0.1, ms(at));
    }
}

/// Simulates an overloaded shard with fixed throughput, in which each batch is as large as the limit allows.
/// Returns the fraction of the timeout that each batch used.
fn simulate(throughput: f64, timeout: f64) -> Vec<f64> {
    let (mut limit, mut fractions, mut now) = (AdmissionLimit::new(), Vec::new(), Monotonic(0));
    for _ in 0..300 {
        let held = (0..100_000).step_by(10).rev().find(|held| limit.admits(1, 0, *held, now)).unwrap_or(0) + 1;
        let timeout_used = held as f64 / throughput / timeout;
        // More frames keep arriving while the batch is in flight.
        let answered_at = now.0 + (timeout_used * timeout * 1e6) as i64;
        while now.0 < answered_at {
            let _refused = limit.admits(held, 0, 100_000, now);
            now.0 = answered_at.min(now.0 + 100_000);
        }
        complete(&mut limit, held, timeout_used, now);
        fractions.push(timeout_used);
    }
    fractions
}

#[test]
fn limit_converges_to_what_is_answered_in_time() {
    for (throughput, timeout) in [(2_000.0, 0.5), (20_000.0, 0.05), (1_000_000.0, 0.05), (10_000.0, 5.0)] {
        let fractions = simulate(throughput, timeout);
        let late = fractions.iter().skip(20).filter(|timeout_used| **timeout_used > 1.0).count();
        assert_eq!(late, 0, "{throughput} commands/s, timeout {timeout} s: {fractions:?}");
        let mean = fractions.iter().skip(20).sum::<f64>() / (fractions.len() - 20) as f64;
        assert!(
            mean > caps::ADMISSION_TARGET_RATIO / 2.0,
            "the limit is needlessly low: mean fraction of the timeout used is {mean}"
        );
    }
}

/// Returns a limit that late batches have driven to its minimum by time 0.
fn minimal_limit() -> AdmissionLimit {
    let mut limit = AdmissionLimit::new();
    (-10..=0).for_each(|tenths| complete(&mut limit, 10, 50.0, Monotonic(tenths * 100_000)));
    limit
}

#[test]
fn short_stalls_do_not_lower_the_limit() {
    let (mut limit, mut now) = (AdmissionLimit::new(), Monotonic(0));
    for timeout_used in [0.1, 5.0, 5.0, 0.1, 5.0, 5.0, 5.0, 0.1, 0.9] {
        now.0 += caps::ADMISSION_OVERLOAD_WINDOW.0 / 3;
        complete(&mut limit, 1_000, timeout_used, now);
        assert!(limit.admits(1, 0, 1_000_000, now));
    }
}

#[test]
fn limit_has_a_minimum_and_recovers() {
    let (mut limit, now) = (minimal_limit(), Monotonic(0));
    assert!(
        limit.admits(1, 0, caps::ADMISSION_MIN_COMMANDS - 1, now)
            && !limit.admits(1, 0, caps::ADMISSION_MIN_COMMANDS, now)
    );
    assert!(limit.admits(0, 0, 1_000_000, now), "an idle shard admits a frame of any size");
    assert!(
        limit.admits(60, 0, 1, now) && !limit.admits(60, 60, 1, now),
        "the last free capacity is reserved for senders with nothing queued"
    );
    (0..200).for_each(|_| complete(&mut limit, 1, 0.01, now));
    assert!(limit.admits(1_000_000, 0, 1_000_000, now), "the limit must grow again after fast batches");
}

#[test]
fn limit_is_lifted_after_a_second_without_rejections() {
    let (mut limit, later) = (minimal_limit(), Monotonic(caps::ADMISSION_RESET_DELAY.0));
    assert!(!limit.admits(1, 0, 1_000, later), "the limit still applies, and this rejection restarts the timer");
    assert!(!limit.admits(1, 0, 1_000, Monotonic(later.0 * 2)));
    assert!(limit.admits(1, 0, 1_000, Monotonic(later.0 * 3 + 1)));
}

/// Returns the limit after two waves of 2,000 commands have timed out, at 0 and 1 s, with only probes between them.
fn limit_after_two_waves() -> AdmissionLimit {
    let mut limit = AdmissionLimit::new();
    complete(&mut limit, 2_000, 2.0, ms(0));
    assert_eq!(limit.commands, usize::MAX, "the first wave may be a stall");
    serve(&mut limit, 2, 10..1_000);
    complete(&mut limit, 2_000, 2.0, ms(1_000));
    limit
}

#[test]
fn probes_between_waves_of_overload_neither_raise_nor_lift_the_limit() {
    let mut limit = limit_after_two_waves();
    serve(&mut limit, 2, 1_010..3_000);
    assert!(limit.admits(1, 0, 699, ms(3_000)) && !limit.admits(1, 0, 700, ms(3_000)));
}

#[test]
fn shard_in_a_surge_follows_each_batch_while_it_rejects() {
    let mut limit = limit_after_two_waves();
    for at in (1_020..10_000).step_by(20) {
        assert!(!limit.admits(1, 0, 2_000, ms(at)));
        complete(&mut limit, 700, 0.6, ms(at));
        assert_eq!(limit.commands, 787);
        complete(&mut limit, 1_000, 1.0, ms(at + 10));
        assert_eq!(limit.commands, 700);
    }
}

#[test]
fn limit_is_lifted_when_no_further_wave_comes() {
    assert!(!limit_after_two_waves().admits(1, 0, 1_000_000, ms(4_000)));
    assert!(limit_after_two_waves().admits(1, 0, 1_000_000, ms(4_001)));
}

#[test]
fn repeated_stalls_and_bursts_set_no_limit() {
    for (case, usual, late, timeout_used, period_ms) in [
        ("stalls under light load", 2, 64, 5.0, 1_000),
        ("stalls under 2,000 callers", 2_000, 2_000, 5.0, 1_000),
        ("bursts that are answered just in time", 2, 2_000, 0.95, 1_000),
        ("rare bursts that time out", 2, 2_000, 2.0, 3_001),
    ] {
        let mut limit = AdmissionLimit::new();
        for at in (0..5).map(|round| round * period_ms) {
            complete(&mut limit, late, timeout_used, ms(at));
            assert_eq!(limit.commands, usize::MAX, "{case}");
            serve(&mut limit, usual, at + 10..at + period_ms);
        }
    }
}

#[test]
fn timeout_usage_of_a_frame_that_is_answered_early_stops_growing() {
    let mut usage = TimeoutUsage::default();
    usage.add(1, ms(0), ms(100));
    usage.advance(ms(40), Micros(0));
    usage.add_answered(1, ms(30), ms(130));
    assert_eq!(usage.fraction_at(ms(90)).map(|fraction| (fraction * 100.0).round()), Some((90.0 + 10.0) / 2.0));
}

#[test]
fn timeout_usage_is_weighted_by_commands() {
    let mut usage = TimeoutUsage::default();
    usage.advance(ms(100), Micros(0));
    assert_eq!(usage.fraction_at(ms(200)), None);
    usage.add(30, ms(80), ms(180));
    usage.add(10, ms(100), ms(300));
    let percent = |usage: &TimeoutUsage, at| usage.fraction_at(at).map(|fraction| (fraction * 1e4).round() / 1e2);
    assert_eq!(percent(&usage, ms(100)), Some(20.0 * 0.75));
    assert_eq!(percent(&usage, ms(150)), Some(70.0 * 0.75 + 25.0 * 0.25));
    for (baseline_latency, counted) in [(Micros(0), caps::ADMISSION_MIN_TIMEOUT), (Micros(50_000), Micros(100_000))] {
        let mut short_timeout = TimeoutUsage::default();
        short_timeout.advance(ms(0), baseline_latency);
        short_timeout.add(1, ms(0), ms(1));
        assert_eq!(percent(&short_timeout, Monotonic(counted.0)), Some(100.0));
    }
}
