//! Checker `alone`: a client that cannot reach the cluster in time decides as each policy's `on_unavailable` says. It
//! grants no more than its local share, and never fails a call whose policies all have a fallback. Results from the
//! shards that did respond count as usual, and the other checkers compare them with the reference model.
//!
//! The model of a local share gets only the charges that certainly still stand. Charges that were refunded, canceled,
//! or undone by another limit's denial are left out, because the time at which that took effect is not observable. So
//! the model may grant what the client denies, but never the reverse. The model restarts when the share changes;
//! `crates/client/tests/it/share.rs` tests that transition.

use std::collections::{BTreeMap, HashSet};

use quorate_client::DecidedBy;
use quorate_core::{Position, Receipt, Term};
use quorate_law::{Limiter, Rule, Time};

use super::CheckResult;
use crate::workload::history::{Call, LOCAL, LimitRequest, LimitResult, Op, Outcome, Verdict};
use crate::workload::policies::{self, FAIL_OPEN, LOCAL_SHARE, SHADOW};

/// Checks every call that the cluster did not decide, or decided only in part.
pub fn check(ops: &[Op]) -> CheckResult {
    for (number, op) in ops.iter().enumerate() {
        let found = match &op.outcome {
            Outcome::Fallback(by, verdict) => check_fallback(&op.call, *by, verdict),
            Outcome::Failed { kind, .. } if kind.is_unavailable() && has_fallback(&op.call) => {
                Err("the call failed although all its policies have a fallback")
            }
            _ => Ok(()),
        };
        found.map_err(|problem| format!("call {number}, {:?}: {problem}; outcome: {:?}", op.call, op.outcome))?;
    }
    check_shares(ops)
}

/// Returns whether every policy of the call has a fallback, so that the client can decide without the cluster.
fn has_fallback(call: &Call) -> bool {
    let is_check = matches!(call, Call::Check(_) | Call::Peek(_) | Call::Reserve(_) | Call::Acquire(_));
    is_check && call.limits().iter().all(|one| [FAIL_OPEN, LOCAL_SHARE].contains(&one.policy))
}

/// Checks that a fallback decision is one that the call's policies allow.
fn check_fallback(call: &Call, by: DecidedBy, verdict: &Verdict) -> Result<(), &'static str> {
    let has_result =
        |one: &LimitRequest| verdict.limits.iter().any(|result| *result.policy == *one.policy && result.key == one.key);
    // The fallback never denies for the shadow policy, so that policy needs no result.
    if !call.limits().iter().all(|one| [FAIL_OPEN, SHADOW].contains(&one.policy) || has_result(one)) {
        return Err("the client decided without a result for a policy that fails closed");
    }
    let mut local = verdict.limits.iter().filter(|result| result.receipt.shard == LOCAL).peekable();
    let expected = if local.peek().is_some() { DecidedBy::Local } else { DecidedBy::FailOpen };
    if by != expected {
        return Err("`decided_by` does not match the results");
    }
    if local.any(|result| *result.policy != *LOCAL_SHARE) {
        return Err("the client used a local share of a policy that has no share");
    }
    if verdict.allowed && verdict.limits.iter().any(|result| !result.allowed && !result.shadow) {
        return Err("the check was granted although a limit denies it");
    }
    Ok(())
}

/// Identifies a local decision: the term identifies the client's local table, and the position orders its decisions.
fn local_position(receipt: &Receipt) -> (Term, Position) {
    (receipt.term, receipt.position())
}

/// Checks each client's grants from its local share against the reference model.
fn check_shares(ops: &[Op]) -> CheckResult {
    let refunded: HashSet<_> = ops.iter().flat_map(|op| op.call.corrects()).map(local_position).collect();
    let mut all: Vec<(usize, &Op, &Verdict, &LimitResult)> = Vec::new();
    for (number, op) in ops.iter().enumerate() {
        let Some(verdict) = op.outcome.verdict() else { continue };
        let local = verdict.limits.iter().filter(|result| result.receipt.shard == LOCAL);
        all.extend(local.map(|result| (number, op, verdict, result)));
    }
    all.sort_by_key(|(.., result)| local_position(&result.receipt));
    let mut tables: BTreeMap<Term, (u64, BTreeMap<&str, Limiter>)> = BTreeMap::new();
    for (number, op, verdict, result) in all {
        let violation = |problem: &str| Err(format!("call {number}, {:?}: {problem}: {verdict:?}", op.call));
        // A client keeps denying a key to which the cluster gave a limit of 0.
        if result.limit == 0 && !result.allowed {
            continue;
        }
        let Some(share) = policies::share(result.limit) else {
            return violation("the reported limit matches no share of the policy");
        };
        let requested = op.call.limits().iter().find(|one| one.policy == LOCAL_SHARE && one.key == result.key);
        let (now, cost) = (Time::from(result.receipt.stamp.0), requested.map_or(0, |one| one.cost));
        let (limit, keys) = tables.entry(result.receipt.term).or_default();
        if std::mem::replace(limit, result.limit) != result.limit {
            keys.clear();
        }
        let model = keys.entry(&result.key).or_insert_with(|| Limiter::new(Rule::from(&share)));
        model.pass(now);
        if result.allowed && !model.grants(cost, None) {
            return violation("the client granted more than its share");
        }
        let is_charged = result.allowed && verdict.allowed && !matches!(op.call, Call::Peek(_));
        if is_charged && !refunded.contains(&local_position(&result.receipt)) {
            model.charge(now, number as u64, cost, None);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_core::{Index, PolicyVersion, Stamp};

    use super::*;

    const SECOND: i64 = 1_000_000;

    fn requests(policies: &[&'static str]) -> Vec<LimitRequest> {
        policies
            .iter()
            .map(|policy| LimitRequest {
                policy,
                key: "alice".to_owned(),
                cost: 3,
                limit: None,
                extras: Default::default(),
            })
            .collect()
    }

    /// Returns a limit result with `receipt`, which may be a shard's or a local one.
    fn limit_result(policy: &str, allowed: bool, receipt: Receipt) -> LimitResult {
        LimitResult {
            policy: policy.into(),
            key: "alice".to_owned(),
            allowed,
            charged: allowed,
            shadow: false,
            leased: false,
            limit: 4,
            remaining: 1,
            retry_after: None,
            reset_after: 0,
            delay: None,
            receipt,
        }
    }

    fn op(call: Call, by: DecidedBy, allowed: bool, limits: Vec<LimitResult>) -> Op {
        let verdict = Verdict {
            allowed,
            retry_after: None,
            receipt: limits.first().map(|result| result.receipt).unwrap_or_default(),
            remembered: false,
            policies: PolicyVersion(1),
            is_partial: true,
            limits,
        };
        Op { client: 0, started_at: 0, ended_at: Some(1), call, tag: None, outcome: Outcome::Fallback(by, verdict) }
    }

    /// Returns the receipt of the client's local decision number `index`, made at time `at`.
    fn local_receipt(index: u64, at: i64) -> Receipt {
        Receipt { shard: LOCAL, term: Term(7), index: Index(index), place: 0, stamp: Stamp(at) }
    }

    #[test]
    fn fallback_decisions_must_follow_policies() {
        let run =
            |policies: &[&'static str], by, limits| check(&[op(Call::Check(requests(policies)), by, true, limits)]);
        let shard = Receipt { shard: quorate_core::ShardId(1), ..Receipt::default() };
        assert_eq!(run(&[FAIL_OPEN, SHADOW], DecidedBy::FailOpen, vec![]), Ok(()));
        assert_eq!(
            run(
                &[FAIL_OPEN, LOCAL_SHARE],
                DecidedBy::Local,
                vec![limit_result(LOCAL_SHARE, true, local_receipt(1, 0))]
            ),
            Ok(())
        );
        assert_eq!(run(&[FAIL_OPEN, "log"], DecidedBy::FailOpen, vec![limit_result("log", true, shard)]), Ok(()));

        let assert_violation = |policies: &[&'static str], by, limits, problem: &str| {
            let found = run(policies, by, limits).unwrap_err();
            assert!(found.contains(problem), "{found}");
        };
        assert_violation(&["log"], DecidedBy::FailOpen, vec![], "fails closed");
        assert_violation(&[FAIL_OPEN], DecidedBy::Local, vec![], "`decided_by` does not match");
        assert_violation(&["log"], DecidedBy::Local, vec![limit_result("log", true, local_receipt(1, 0))], "no share");
        assert_violation(
            &[FAIL_OPEN, "log"],
            DecidedBy::FailOpen,
            vec![limit_result("log", false, shard)],
            "although a limit denies it",
        );
    }

    #[test]
    fn call_with_only_fallback_policies_must_not_fail() {
        let refused = |policies: &[&'static str]| {
            let mut op = op(Call::Check(requests(policies)), DecidedBy::FailOpen, true, Vec::new());
            let kind = quorate_client::ErrorKind::Deadline;
            op.outcome = Outcome::Failed { kind, may_have_charged: true, text: String::new() };
            check(&[op])
        };
        assert_eq!(refused(&[FAIL_OPEN, "log"]), Ok(()));
        assert!(refused(&[FAIL_OPEN, LOCAL_SHARE]).unwrap_err().contains("all its policies have a fallback"));
    }

    #[test]
    fn client_grants_no_more_than_its_share() {
        // The share holds 4 units and refills 2 per second. Each check costs 3.
        let granted = |index, at| {
            let limits = vec![limit_result(LOCAL_SHARE, true, local_receipt(index, at))];
            op(Call::Check(requests(&[LOCAL_SHARE])), DecidedBy::Local, true, limits)
        };
        // The history lists the calls in a different order than the client decided them.
        assert_eq!(check(&[granted(2, SECOND), granted(1, 0)]), Ok(()));
        assert!(check(&[granted(2, SECOND - 1), granted(1, 0)]).unwrap_err().contains("granted more than its share"));
        let refunded = Call::Refund(requests(&[LOCAL_SHARE]), vec![local_receipt(1, 0)]);
        let refund = Op { call: refunded, outcome: Outcome::Corrected(1), ..granted(3, 0) };
        assert_eq!(check(&[granted(1, 0), granted(2, 1), refund]), Ok(()));
    }
}
