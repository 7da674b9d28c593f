//! Tests of the sliding log's storage against a plain vector of entries.

use super::*;

fn filled(entries: impl IntoIterator<Item = (Stamp, u64)>) -> SlidingLog {
    let mut log = SlidingLog::default();
    entries.into_iter().for_each(|(at, units)| log.push(at, units));
    log
}

/// Asserts that the log holds `entries`, and that its sum, digest, size and checkpoints are consistent with them.
fn check(log: &SlidingLog, entries: &[(Stamp, u64)]) {
    assert_eq!(log.entries().collect::<Vec<_>>(), entries);
    let again = filled(entries.iter().copied());
    assert_eq!((log.sum, log.digest(), log.coded_len()), (again.sum, again.digest(), again.coded_len()));
    assert_eq!(log.sum, entries.iter().map(|e| u128::from(e.1)).sum());
    assert!(entries.is_empty() || log.newest == entries[entries.len() - 1].0);
    for checkpoint in &log.checkpoints {
        let kept: u128 = checkpoint.units_before - log.dropped;
        let mut sum = 0;
        let after = entries.iter().position(|entry| {
            let found = sum == kept;
            sum += u128::from(entry.1);
            found
        });
        let after = after.unwrap_or(entries.len());
        assert_eq!(checkpoint.before, entries[after - 1].0);
        let mut rest = &log.bytes[checkpoint.offset..];
        assert_eq!(take_entry(&mut rest, checkpoint.before), entries.get(after).copied());
    }
}

fn take(entries: &mut Vec<(Stamp, u64)>, at: Stamp, mut units: u64) {
    for entry in entries.iter_mut().filter(|entry| entry.0 == at) {
        let part = units.min(entry.1);
        entry.1 -= part;
        units -= part;
    }
    entries.retain(|entry| entry.1 > 0);
}

#[test]
fn random_operations_match_a_plain_vector() {
    let mut seed = 7_u64;
    let mut random = |below: u64| {
        seed = seed.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        (seed >> 33) % below
    };
    let (mut log, mut entries, mut now) = (SlidingLog::default(), Vec::<(Stamp, u64)>::new(), 0);
    for step in 0..20_000 {
        now += [0, 1, 70, 5_000, 1 << 30][random(5) as usize];
        let units = [1, 1, 1, 2, 500, 1 << 39][random(6) as usize];
        log.push(Stamp(now), units);
        entries.push((Stamp(now), units));
        if random(3) == 0 {
            let (at, _) = entries[random(entries.len() as u64) as usize];
            let (at, units) = (Stamp(at.0 + random(2) as i64), [1, 2, 700, u64::MAX][random(4) as usize]);
            let there = entries.iter().any(|entry| entry.0 == at);
            assert_eq!(log.take(at, units), there);
            take(&mut entries, at, units);
        }
        if random(200) == 0 && !entries.is_empty() {
            let (cutoff, _) = entries[random(entries.len() as u64) as usize];
            log.prune(cutoff);
            entries.retain(|entry| entry.0 > cutoff);
        }
        if random(300) == 0 {
            let enough = 1 + random(1 << 20);
            log.keep_newest(enough);
            let mut after: u128 = entries.iter().map(|e| u128::from(e.1)).sum();
            let first = entries.iter().position(|entry| {
                after -= u128::from(entry.1);
                after < enough.into()
            });
            entries.drain(..first.unwrap_or(0));
        }
        if step % 97 == 0 {
            check(&log, &entries);
            check(&log.clone(), &entries);
            let (at, _) = entries.get(random(1 + entries.len() as u64) as usize).copied().unwrap_or_default();
            let after = entries.iter().filter(|entry| entry.0 > at).map(|e| u128::from(e.1)).sum::<u128>();
            assert_eq!(log.sum_after(at), after);
            let budget = random(1 << 31) << random(10);
            let mut left = log.sum;
            let first = entries.iter().find(|entry| {
                left -= u128::from(entry.1);
                left <= budget.into()
            });
            assert_eq!(first.map(|e| e.0), first.map(|_| log.last_to_expire(budget)));
        }
    }
}

#[test]
fn steady_stream_takes_about_two_bytes_per_entry() {
    let log = filled((0..10_000).map(|i| (Stamp(i * 5_000), 1)));
    assert_eq!(log.bytes.len(), 2 * 9_999);
    assert!(log.checkpoints.len() <= 2 * 9_999 / CHECKPOINT_INTERVAL_BYTES);
}

#[test]
fn pruning_and_refunds_release_memory() {
    let bytes = |log: &SlidingLog| log.bytes.capacity() + log.checkpoints.capacity() * size_of::<Checkpoint>();
    let mut log = filled((0..10_000).map(|i| (Stamp(i * 5_000), 1)));
    log.prune(Stamp(9_990 * 5_000));
    assert!(bytes(&log) <= 256, "{}", bytes(&log));
    log.prune(Stamp(9_999 * 5_000));
    assert_eq!(bytes(&log), 0);
    // Refund the entries one by one, leaving only the oldest or only the newest.
    for kept in [0, 9_999] {
        let mut log = filled((0..10_000).map(|i| (Stamp(i * 5_000), 1)));
        for taken in (0..10_000).rev().filter(|i| *i != kept) {
            assert!(log.take(Stamp(taken * 5_000), 1));
        }
        assert!(bytes(&log) <= 256, "{}", bytes(&log));
    }
}
