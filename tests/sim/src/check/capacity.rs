//! Compares a shard's usage with its bounds, for the [`bounded`](super::bounded) checker.

use quorate_core::{Algorithm, Command, Limit, Shard};

use super::{CheckResult, Step};

/// A generous bound on the bytes by which one check may push the sliding logs over their memory budget.
const SLIDING_LOG_SLACK_BYTES: u64 = 1 << 10;

/// Checks that the shard's usage is within its bounds.
pub fn within_bounds(shard: &Shard) -> CheckResult {
    let (usage, bounds) = (shard.usage(), shard.bounds());
    let is_within = usage.keys + usage.resets <= bounds.keys
        && usage.log_bytes <= bounds.log_bytes + SLIDING_LOG_SLACK_BYTES
        && usage.sessions <= bounds.sessions
        && usage.session_bytes <= bounds.session_bytes;
    if is_within { Ok(()) } else { Err(format!("the shard's usage {usage:?} exceeds its bounds {bounds:?}")) }
}

/// Returns whether the shard certainly has capacity for everything that `steps` can add, so that it must neither reject
/// nor evict a key. Returns false if in doubt.
pub fn fits(shard: &Shard, steps: &[Step<'_>]) -> bool {
    let grows_log = |limit: &Limit| {
        let policy = shard.policies().get(limit.policy);
        policy.is_none_or(|policy| matches!(policy.algorithm, Algorithm::SlidingLog { .. }))
    };
    let usage = shard.usage();
    let mut keys = usage.keys + usage.resets;
    for (_, command, operation) in steps.iter().flat_map(Step::items) {
        match command {
            _ if operation.is_some() => return false,
            Command::Check(check) if !check.limits.iter().any(grows_log) => keys += check.limits.len() as u64,
            Command::Tick | Command::Refund { .. } | Command::Reset { .. } => {}
            Command::OpenSession | Command::OpenNextSession | Command::CloseSession(_) => {}
            // Other commands may grow sliding logs or change the bounds.
            _ => return false,
        }
    }
    keys <= shard.bounds().keys
}

#[cfg(test)]
mod tests {
    use quorate_core::{
        Bounds, Check, CommandGroup, Cost, Fingerprint, Index, Micros, Policy, PolicyId, PolicySet, PolicyVersion,
        ShardId, Stamp, Term,
    };

    use super::*;

    fn check(policy: u32, table: u64) -> Command {
        let limit = Limit { policy: PolicyId(policy), key: Fingerprint { table, ring: 0 }, cost: Cost::ONE };
        Command::Check(Check { limits: [limit].into_iter().collect(), ..Check::default() })
    }

    /// Returns a shard that holds two keys and is then limited to `keys` keys. Its policy 2 is a sliding log.
    fn filled(keys: u64) -> Shard {
        let mut shard = Shard::new(ShardId(1), quorate_core::HashRange::WHOLE);
        let (limit, window) = (5, Micros(1_000_000));
        let algorithms = [Algorithm::FixedWindow { limit, window }, Algorithm::SlidingLog { limit, window }];
        let policy = |(id, algorithm)| Policy { id: PolicyId(id), ..Policy::new(format!("p{id}"), algorithm) };
        let policies = (1..).zip(algorithms).map(policy).collect();
        let install = Command::Install(PolicySet { version: PolicyVersion(1), policies });
        let bounds = Command::Bounds(Bounds { keys, ..Bounds::default() });
        for (index, command) in (1..).zip([install, check(1, 1), check(1, 2), bounds]) {
            shard.apply_one(Term(1), Index(index), Stamp(1), &command);
        }
        shard
    }

    #[test]
    fn shard_over_its_bounds_is_a_violation() {
        assert_eq!(within_bounds(&filled(2)), Ok(()));
        assert!(within_bounds(&filled(1)).unwrap_err().contains("keys: 2"));
    }

    #[test]
    fn batch_fits_only_if_capacity_is_certain() {
        let fits = |keys, commands: &[Command]| {
            let commands = (0..).zip(commands.iter().cloned()).collect();
            fits(
                &filled(keys),
                &[Step { stamp: 1, group: &CommandGroup { frame: None, commands }, operations: &[], early: false }],
            )
        };
        assert!(fits(3, &[check(1, 3)]));
        assert!(!fits(2, &[check(1, 3)]) && !fits(3, &[check(1, 3), check(1, 4)]));
        assert!(!fits(3, &[check(2, 3)]), "a sliding log may exceed the memory budget for logs");
        assert!(!fits(3, &[Command::Bounds(Bounds::default()), check(1, 3)]), "new bounds may lower the capacity");
    }
}
