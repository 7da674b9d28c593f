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

use super::Found;
use crate::history::{Asked, Call, LOCAL, Op, Outcome, Told, Verdict};
use crate::load::{self, OPEN, SHADOW, SHARED};

/// Checks every call that the cluster did not decide, or decided only in part.
pub fn check(ops: &[Op]) -> Found {
    for (number, op) in ops.iter().enumerate() {
        let found = match &op.outcome {
            Outcome::Alone(by, verdict) => is_wanted(&op.call, *by, verdict),
            Outcome::Failed { kind, .. } if kind.is_unavailable() && is_let_through(&op.call) => {
                Err("the call failed although all its policies have a fallback")
            }
            _ => Ok(()),
        };
        found.map_err(|what| format!("call {number}, {:?}: {what}; outcome: {:?}", op.call, op.outcome))?;
    }
    shares(ops)
}

/// Returns whether every policy of the call has a fallback, so that the client can decide without the cluster.
fn is_let_through(call: &Call) -> bool {
    let asks = matches!(call, Call::Check(_) | Call::Peek(_) | Call::Reserve(_) | Call::Acquire(_));
    asks && call.asked().iter().all(|one| [OPEN, SHARED].contains(&one.policy))
}

/// Checks that a fallback decision is one that the call's policies allow.
fn is_wanted(call: &Call, by: DecidedBy, verdict: &Verdict) -> Result<(), &'static str> {
    let is_told = |one: &Asked| verdict.limits.iter().any(|told| *told.of.0 == *one.policy && told.of.1 == one.key);
    // The fallback never denies for the shadow policy, so that policy needs no result.
    if !call.asked().iter().all(|one| [OPEN, SHADOW].contains(&one.policy) || is_told(one)) {
        return Err("the client decided without a result for a policy that fails closed");
    }
    let mut own = verdict.limits.iter().filter(|told| told.receipt.shard == LOCAL).peekable();
    let who = if own.peek().is_some() { DecidedBy::Local } else { DecidedBy::FailOpen };
    if by != who {
        return Err("`decided_by` does not match the results");
    }
    if own.any(|told| *told.of.0 != *SHARED) {
        return Err("the client used a local share of a policy that has no share");
    }
    if verdict.allowed && verdict.limits.iter().any(|told| !told.allowed && !told.shadow) {
        return Err("the check was granted although a limit denies it");
    }
    Ok(())
}

/// Identifies a local decision: the term identifies the client's local table, and the position orders its decisions.
fn place(receipt: &Receipt) -> (Term, Position) {
    (receipt.term, receipt.position())
}

/// Checks each client's grants from its local share against the reference model.
fn shares(ops: &[Op]) -> Found {
    let given_back: HashSet<_> = ops.iter().flat_map(|op| op.call.corrects()).map(place).collect();
    let mut all: Vec<(usize, &Op, &Verdict, &Told)> = Vec::new();
    for (number, op) in ops.iter().enumerate() {
        let Some(verdict) = op.outcome.verdict() else { continue };
        let own = verdict.limits.iter().filter(|told| told.receipt.shard == LOCAL);
        all.extend(own.map(|told| (number, op, verdict, told)));
    }
    all.sort_by_key(|(.., told)| place(&told.receipt));
    let mut tables: BTreeMap<Term, (u64, BTreeMap<&str, Limiter>)> = BTreeMap::new();
    for (number, op, verdict, told) in all {
        let wrong = |what: &str| Err(format!("call {number}, {:?}: {what}: {verdict:?}", op.call));
        let Some(share) = load::share(told.limit) else {
            return wrong("the reported limit matches no share of the policy");
        };
        let asked = op.call.asked().iter().find(|one| one.policy == SHARED && one.key == told.of.1);
        let (now, cost) = (Time::from(told.receipt.stamp.0), asked.map_or(0, |one| one.cost));
        let (limit, keys) = tables.entry(told.receipt.term).or_default();
        if std::mem::replace(limit, told.limit) != told.limit {
            keys.clear();
        }
        let law = keys.entry(&told.of.1).or_insert_with(|| Limiter::new(Rule::from(&share)));
        law.pass(now);
        if told.allowed && !law.grants(cost, None) {
            return wrong("the client granted more than its share");
        }
        let is_charged = told.allowed && verdict.allowed && !matches!(op.call, Call::Peek(_));
        if is_charged && !given_back.contains(&place(&told.receipt)) {
            law.charge(now, number as u64, cost, None);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_core::{Index, PolicyVersion, Stamp};

    use super::*;

    const SECOND: i64 = 1_000_000;

    fn asked(policies: &[&'static str]) -> Vec<Asked> {
        policies.iter().map(|policy| Asked { policy, key: "alice".to_owned(), cost: 3 }).collect()
    }

    /// Returns a limit result with `receipt`, which may be a shard's or a local one.
    fn told(policy: &str, allowed: bool, receipt: Receipt) -> Told {
        Told {
            of: (policy.into(), "alice".to_owned()),
            allowed,
            charged: allowed,
            shadow: false,
            limit: 4,
            remaining: 1,
            retry_after: None,
            reset_after: 0,
            delay: None,
            receipt,
        }
    }

    fn op(call: Call, by: DecidedBy, allowed: bool, limits: Vec<Told>) -> Op {
        let verdict = Verdict {
            allowed,
            retry_after: None,
            receipt: limits.first().map(|told| told.receipt).unwrap_or_default(),
            remembered: false,
            policies: PolicyVersion(1),
            is_partial: true,
            limits,
        };
        Op { client: 0, asked: 0, answered: Some(1), call, tag: None, outcome: Outcome::Alone(by, verdict) }
    }

    /// Returns the receipt of the client's local decision number `index`, made at time `at`.
    fn own(index: u64, at: i64) -> Receipt {
        Receipt { shard: LOCAL, term: Term(7), index: Index(index), place: 0, stamp: Stamp(at) }
    }

    #[test]
    fn fallback_decisions_must_follow_policies() {
        let alone =
            |policies: &[&'static str], by, limits| check(&[op(Call::Check(asked(policies)), by, true, limits)]);
        let shard = Receipt { shard: quorate_core::ShardId(1), ..Receipt::default() };
        assert_eq!(alone(&[OPEN, SHADOW], DecidedBy::FailOpen, vec![]), Ok(()));
        assert_eq!(alone(&[OPEN, SHARED], DecidedBy::Local, vec![told(SHARED, true, own(1, 0))]), Ok(()));
        assert_eq!(alone(&[OPEN, "log"], DecidedBy::FailOpen, vec![told("log", true, shard)]), Ok(()));

        let found = |policies: &[&'static str], by, limits, what: &str| {
            let found = alone(policies, by, limits).unwrap_err();
            assert!(found.contains(what), "{found}");
        };
        found(&["log"], DecidedBy::FailOpen, vec![], "fails closed");
        found(&[OPEN], DecidedBy::Local, vec![], "`decided_by` does not match");
        found(&["log"], DecidedBy::Local, vec![told("log", true, own(1, 0))], "no share");
        found(&[OPEN, "log"], DecidedBy::FailOpen, vec![told("log", false, shard)], "although a limit denies it");
    }

    #[test]
    fn call_with_only_fallback_policies_must_not_fail() {
        let refused = |policies: &[&'static str]| {
            let mut op = op(Call::Check(asked(policies)), DecidedBy::FailOpen, true, Vec::new());
            let kind = quorate_client::ErrorKind::Deadline;
            op.outcome = Outcome::Failed { kind, may_have_charged: true, text: String::new() };
            check(&[op])
        };
        assert_eq!(refused(&[OPEN, "log"]), Ok(()));
        assert!(refused(&[OPEN, SHARED]).unwrap_err().contains("all its policies have a fallback"));
    }

    #[test]
    fn client_grants_no_more_than_its_share() {
        // The share holds 4 units and refills 2 per second. Each check costs 3.
        let granted = |index, at| {
            let limits = vec![told(SHARED, true, own(index, at))];
            op(Call::Check(asked(&[SHARED])), DecidedBy::Local, true, limits)
        };
        // The history lists the calls in a different order than the client decided them.
        assert_eq!(check(&[granted(2, SECOND), granted(1, 0)]), Ok(()));
        assert!(check(&[granted(2, SECOND - 1), granted(1, 0)]).unwrap_err().contains("granted more than its share"));
        let given_back = Call::Refund(asked(&[SHARED]), vec![own(1, 0)]);
        let refund = Op { call: given_back, outcome: Outcome::Undone(1), ..granted(3, 0) };
        assert_eq!(check(&[granted(1, 0), granted(2, 1), refund]), Ok(()));
    }
}
