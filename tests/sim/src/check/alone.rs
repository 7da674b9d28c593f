//! *Never over*, where the cluster could not be asked in time: a client then grants by itself what the policies want granted, and on its
//! share of a limit no more than that. Nobody is refused whom they want let through. What the shards that were heard have said counts as
//! it always does, and is held against the law by the other checkers.
//!
//! Of a share, the law is told only what is sure to be charged still. What a caller has given back, went away from, or was denied by another
//! limit is left out, as nobody sees when that took effect: so it may grant what the client denies, and never the other way round. And where
//! the share changes it begins anew: what becomes of it then is for `crates/client/tests/share.rs`.

use std::collections::{BTreeMap, HashSet};

use quorate_client::DecidedBy;
use quorate_core::{Position, Receipt, Term};
use quorate_law::{Limiter, Rule, Time};

use super::Found;
use crate::history::{Asked, Call, LOCAL, Op, Outcome, Told, Verdict};
use crate::load::{self, OPEN, SHADOW, SHARED};

/// Looks at every call that the cluster has not answered, or not all of it.
pub fn check(ops: &[Op]) -> Found {
    for (number, op) in ops.iter().enumerate() {
        let found = match &op.outcome {
            Outcome::Alone(by, verdict) => is_wanted(&op.call, *by, verdict),
            Outcome::Failed { kind, .. } if kind.is_unavailable() && is_let_through(&op.call) => {
                Err("its policies want it decided all the same")
            }
            _ => Ok(()),
        };
        found.map_err(|what| format!("call {number}, {:?}: {what}; it came to {:?}", op.call, op.outcome))?;
    }
    shares(ops)
}

/// Whether all that a call asks can be decided without the cluster.
fn is_let_through(call: &Call) -> bool {
    let asks = matches!(call, Call::Check(_) | Call::Peek(_) | Call::Reserve(_) | Call::Acquire(_));
    asks && call.asked().iter().all(|one| [OPEN, SHARED].contains(&one.policy))
}

/// Whether the policies want that from a client by itself.
fn is_wanted(call: &Call, by: DecidedBy, verdict: &Verdict) -> Result<(), &'static str> {
    let is_told = |one: &Asked| verdict.limits.iter().any(|told| *told.of.0 == *one.policy && told.of.1 == one.key);
    // The one that mostly watches denies nobody then.
    if !call.asked().iter().all(|one| [OPEN, SHADOW].contains(&one.policy) || is_told(one)) {
        return Err("a policy was not heard that lets nobody through by itself");
    }
    let mut own = verdict.limits.iter().filter(|told| told.receipt.shard == LOCAL).peekable();
    let who = if own.peek().is_some() { DecidedBy::Local } else { DecidedBy::FailOpen };
    if by != who {
        return Err("it does not say who decided");
    }
    if own.any(|told| *told.of.0 != *SHARED) {
        return Err("a client has no share of that policy");
    }
    if verdict.allowed && verdict.limits.iter().any(|told| !told.allowed && !told.shadow) {
        return Err("it was granted although a limit denies it");
    }
    Ok(())
}

/// Which table of a client decided, and where in the order of all that it did.
fn place(receipt: &Receipt) -> (Term, Position) {
    (receipt.term, receipt.position())
}

/// Holds what clients granted on their shares against the law, each client by itself.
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
        let Some(share) = load::share(told.limit) else { return wrong("that is no client's share") };
        let asked = op.call.asked().iter().find(|one| one.policy == SHARED && one.key == told.of.1);
        let (now, cost) = (Time::from(told.receipt.stamp.0), asked.map_or(0, |one| one.cost));
        let (limit, keys) = tables.entry(told.receipt.term).or_default();
        if std::mem::replace(limit, told.limit) != told.limit {
            keys.clear();
        }
        let law = keys.entry(&told.of.1).or_insert_with(|| Limiter::new(Rule::from(&share)));
        law.pass(now);
        if told.allowed && !law.grants(cost, None) {
            return wrong("that is more than the client's share");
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

    /// What a limit said, of a shard or of a client itself.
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

    /// The client's own decision of that number, at that time.
    fn own(index: u64, at: i64) -> Receipt {
        Receipt { shard: LOCAL, term: Term(7), index: Index(index), place: 0, stamp: Stamp(at) }
    }

    #[test]
    fn a_client_decides_by_itself_what_its_policies_want() {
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
        found(&["log"], DecidedBy::FailOpen, vec![], "lets nobody through");
        found(&[OPEN], DecidedBy::Local, vec![], "who decided");
        found(&["log"], DecidedBy::Local, vec![told("log", true, own(1, 0))], "no share");
        found(&[OPEN, "log"], DecidedBy::FailOpen, vec![told("log", false, shard)], "although a limit denies it");
    }

    #[test]
    fn who_is_to_be_let_through_is_not_refused() {
        let refused = |policies: &[&'static str]| {
            let mut op = op(Call::Check(asked(policies)), DecidedBy::FailOpen, true, Vec::new());
            let kind = quorate_client::ErrorKind::Deadline;
            op.outcome = Outcome::Failed { kind, may_have_charged: true, text: String::new() };
            check(&[op])
        };
        assert_eq!(refused(&[OPEN, "log"]), Ok(()));
        assert!(refused(&[OPEN, SHARED]).unwrap_err().contains("decided all the same"));
    }

    #[test]
    fn a_client_grants_no_more_than_its_share() {
        // Of the share of 4, 3 are asked; 2 come back in a second.
        let granted = |index, at| {
            let limits = vec![told(SHARED, true, own(index, at))];
            op(Call::Check(asked(&[SHARED])), DecidedBy::Local, true, limits)
        };
        // They are told in another order than they were decided in.
        assert_eq!(check(&[granted(2, SECOND), granted(1, 0)]), Ok(()));
        assert!(check(&[granted(2, SECOND - 1), granted(1, 0)]).unwrap_err().contains("more than the client's share"));
        let given_back = Call::Refund(asked(&[SHARED]), vec![own(1, 0)]);
        let refund = Op { call: given_back, outcome: Outcome::Undone(1), ..granted(3, 0) };
        assert_eq!(check(&[granted(1, 0), granted(2, 1), refund]), Ok(()));
    }
}
