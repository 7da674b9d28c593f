//! *True waits*: alone, who waits `retry_after` is granted, and a microsecond earlier denied; no `retry_after` means never. So it is
//! with `reset_after`, by which the key is as good as new. The model that [`never_over`](super::never_over) executes says what would be.

use quorate_law::{Limiter, Rule, Time};

use super::Found;
use crate::history::{Told, Verdict};

/// What was asked of a limit.
pub struct Asked {
    /// The time of the decision.
    pub now: Time,
    /// The cost.
    pub cost: u64,
    /// How long the caller would hold back.
    pub late: Option<Time>,
    /// What the law says to that.
    pub granted: bool,
}

/// Lets the law wait for as long as the limit has said.
pub fn of_limit(law: &Limiter, rule: Rule, answer: &Told, asked: &Asked) -> Found {
    let Asked { now, cost, late, granted } = *asked;
    let reset = Time::from(answer.reset_after);
    let is_new = |wait: Time| law.idle_until(now + wait).is_new();
    if !is_new(reset) {
        return Err(format!("reset_after is too short: after {reset} µs the key is not as good as new"));
    }
    if reset > 0 && is_new(reset - 1) {
        return Err(format!("reset_after is too long: the key is as good as new before {reset} µs"));
    }
    let grants = |wait: Time| law.idle_until(now + wait).grants(cost, late);
    match answer.retry_after.map(Time::from) {
        Some(_) if granted => Err("there is a retry_after after a grant".to_owned()),
        None if granted => Ok(()),
        Some(wait) if wait > 0 && grants(wait) && !grants(wait - 1) => Ok(()),
        Some(wait) if wait > 0 && grants(wait) => Err(format!("retry_after is too long: less than {wait} µs would do")),
        Some(wait) => Err(format!("retry_after is too short: after {wait} µs it is still denied")),
        None => {
            let mut idle = Limiter::new(rule);
            idle.pass(now);
            if idle.grants(cost, late) {
                Err("there is no retry_after, and a wait would do".to_owned())
            } else {
                Ok(())
            }
        }
    }
}

/// A denial's wait is the longest of the enforced limits that denied, on whatever shard.
pub fn as_a_whole(verdict: &Verdict) -> Found {
    let denied = verdict.limits.iter().filter(|limit| !limit.allowed && !limit.shadow);
    let longest = denied.map(|limit| limit.retry_after).try_fold(0, |longest: i64, wait| Some(longest.max(wait?)));
    let enforced = verdict.limits.iter().any(|limit| !limit.allowed && !limit.shadow);
    if verdict.allowed == enforced {
        return Err("the check as a whole is not what its limits say".to_owned());
    }
    if verdict.allowed || verdict.retry_after == longest {
        return Ok(());
    }
    Err(format!("the wait as a whole is not {longest:?}"))
}
