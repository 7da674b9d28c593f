//! The part of checker `never twice` for idempotency keys, request IDs and handles. Every repeat gets the same answer
//! and is charged once, no other request succeeds with that key, and a handle works once, before it expires.
//!
//! Only the denial of a request ID on one shard, without `retry`, may be followed by another answer. So no charge stands
//! once a retry was denied, however late the first attempt arrives.
//!
//! A repeat reports a correction that was confirmed before it began, and no end that the logs contradict.
//!
//! A denial across shards is the same only in its verdict: it lists the shards that answered in time. A key counts as
//! new after its lifetime, which only a jump of the clocks reaches within a run. A restored cluster gives the same
//! answers with other handles. [`permits`](super::permits) checks the repeats of a permit that no longer counts.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use quorate_core::{CheckKind, Fingerprint, Index, Position, ShardCommand, ShardId};
use quorate_proto::v1::ended::Cause;
use quorate_proto::{trailers, v1};
use tonic::Code;

use super::never_over::ModelResults;
use super::permits::AHEAD_US;
use super::replay::Replay;
use super::{CheckResult, KeySpace};
use crate::common::coverage::{Coverage, Fault};
use crate::environment::clock::EPOCH;
use crate::workload::idempotent::{Attempt, Call, Grant, IdempotentCalls, Identity, Method, Reply, Request};
use crate::workload::policies::TAGS;
use crate::workload::requests::SHORT_TTL_US;

/// The time for which a key must be remembered, less a minute for its claim, which precedes its first execution.
const KEY_LIFETIME_US: i64 = 9 * 60 * 1_000_000;

type Place = (ShardId, Position);

/// A logged refund or settlement.
struct Correction {
    at: i64,
    /// The time of the charge. A restored cluster reuses the places of the charges that its backup lacks.
    charged_at: i64,
    /// The actual cost of its first limit. A refund's is 0.
    actual: u64,
}

/// The idempotent calls of a run, and their traces in the logs.
pub struct Once<'a> {
    calls: &'a IdempotentCalls,
    key_space: &'a KeySpace,
    /// The attempts to send each request and to use its handle.
    attempts: Vec<Vec<&'a Attempt>>,
    /// The place and time of each command that checks, reserves or adjusts a key.
    executed: HashMap<Fingerprint, Vec<(Place, i64)>>,
    /// The corrections, by the place of the charge. [`never_twice`](super::never_twice) checks that it has only one.
    corrections: HashMap<Place, Correction>,
    /// The places of the denials that left no record.
    unstored: HashSet<Place>,
    /// The latest time of any shard.
    end: i64,
}

fn place(receipt: Option<v1::Receipt>) -> Place {
    let v1::Receipt { shard, index, place, .. } = receipt.unwrap_or_default();
    (ShardId(shard), Position { index: Index(index), place })
}

/// Returns the place of each part of a grant, with the time from which it can no longer be corrected.
fn expiries(grant: &Grant, method: Method) -> BTreeMap<Place, i64> {
    let expiry = |receipt: Option<v1::Receipt>| match method {
        Method::Reserve(ttl) => receipt.unwrap_or_default().stamp_us + ttl as i64,
        _ => grant.handle.expires_us,
    };
    grant.decision.limits.iter().map(|limit| (place(limit.receipt), expiry(limit.receipt))).collect()
}

fn has_short_ttl(attempt: &Attempt) -> bool {
    attempt.request_id().is_some_and(|id| id.ttl_us == Some(SHORT_TTL_US))
}

/// Returns whether `attempt` may have stored an answer for a short time, given that one was known from `stored_at` on.
fn may_have_stored_briefly(attempt: &Attempt, stored_at: i64) -> bool {
    // A node that resends a call after a failover gets a replay of the answer that the same call has stored.
    has_short_ttl(attempt) && (!attempt.is_replayed || attempt.started_at < stored_at)
}

fn is_success(reply: &&Reply) -> bool {
    !matches!(reply, Reply::Failed { .. })
}

impl<'a> Once<'a> {
    /// Indexes the calls and the logs.
    pub fn new(calls: &'a IdempotentCalls, replays: &BTreeMap<ShardId, Replay>, key_space: &'a KeySpace) -> Self {
        let mut attempts = vec![Vec::new(); calls.requests.len()];
        calls.attempts.iter().for_each(|attempt| attempts[attempt.request].push(attempt));
        let (executed, corrections, unstored) = Default::default();
        let mut once = Once { calls, key_space, attempts, executed, corrections, unstored, end: 0 };
        for (shard, replay) in replays {
            once.end = once.end.max(replay.time_after(u64::MAX));
            once.unstored.extend(replay.unstored.iter().map(|position| (*shard, *position)));
            // Plain commands count too, because a client could send or refund a request in a frame without its ID.
            for (position, (at, command)) in replay.executed.iter().filter(|(position, _)| replay.is_own(**position)) {
                let mut execute = |key| once.executed.entry(key).or_default().push(((*shard, *position), *at));
                match (command, replay.operations.get(position)) {
                    (
                        ShardCommand::Check(check)
                        | ShardCommand::GeneralCheck { check, kind: CheckKind::Reserve(_), .. },
                        _,
                    ) if !check.peek => {
                        check.limits.iter().for_each(|limit| execute(limit.key));
                    }
                    (_, Some(ShardCommand::Adjust { key, .. })) => execute(*key),
                    (ShardCommand::Refund { receipt, at: charged_at, .. }, _) => {
                        once.corrections.insert(
                            replay.lineage.place(*shard, *receipt),
                            Correction { at: *at, charged_at: charged_at.0, actual: 0 },
                        );
                    }
                    (ShardCommand::Settle { receipt, at: charged_at, actual, .. }, _) => {
                        let actual = actual.first().map_or(0, |units| units.get());
                        once.corrections.insert(
                            replay.lineage.place(*shard, *receipt),
                            Correction { at: *at, charged_at: charged_at.0, actual },
                        );
                    }
                    _ => {}
                }
            }
        }
        once
    }

    /// Returns the place and time of each execution of the request that has `tag`.
    pub(super) fn executions(&self, tag: &str) -> &[(Place, i64)] {
        let found = self.key_space.fingerprint(TAGS, tag).and_then(|(_, key)| self.executed.get(&key));
        found.map(Vec::as_slice).unwrap_or_default()
    }

    /// Returns the requests whose keys cannot have expired, with their indexes.
    pub(super) fn requests(&self) -> impl Iterator<Item = (usize, &'a Request)> {
        self.calls.requests.iter().enumerate().filter(|(number, request)| {
            !self.may_have_expired(*number)
                && request.tags().flat_map(|tag| self.executions(tag)).all(|(_, at)| self.end - at < KEY_LIFETIME_US)
        })
    }

    /// Returns whether an attempt may have arrived after the short time for which another had its answer stored.
    fn may_have_expired(&self, request: usize) -> bool {
        let executions = self.calls.requests[request].tags().flat_map(|tag| self.executions(tag));
        let mut times: Vec<i64> = executions.map(|(_, at)| *at).collect();
        let Some(first) = times.iter().min().copied() else { return false };
        let answered = self.sends(request).filter(|attempt| attempt.reply.is_some());
        times.extend(answered.map(|attempt| EPOCH + attempt.ended_at + AHEAD_US));
        self.sends(request).any(|attempt| may_have_stored_briefly(attempt, self.stored_at(request)))
            && times.iter().any(|at| at - first >= SHORT_TTL_US as i64)
    }

    /// Checks that an expiring request ID gets no other answer within the time that the stored one asked for.
    pub fn check_expiring_ids(&self, coverage: &Coverage) -> CheckResult {
        let requests = self.calls.requests.iter().enumerate();
        for (number, request) in requests.filter(|(_, request)| request.identity == Identity::ExpiringId) {
            let mut lifetimes: BTreeMap<(i64, Place), i64> = BTreeMap::new();
            for attempt in self.sends(number).filter(|attempt| attempt.has_stored_answer()) {
                let receipt = match &attempt.reply {
                    Some(Reply::Decided(decision, _)) => decision.receipt,
                    Some(Reply::Adjusted(adjusted)) => adjusted.receipt,
                    _ => continue,
                };
                let stored = (receipt.unwrap_or_default().stamp_us, place(receipt));
                let lifetime = lifetimes.entry(stored).or_insert(SHORT_TTL_US as i64);
                if !attempt.is_replayed && !has_short_ttl(attempt) {
                    *lifetime = KEY_LIFETIME_US;
                }
            }
            for ((first, lifetime), next) in lifetimes.iter().zip(lifetimes.keys().skip(1)) {
                coverage.count(Fault::RequestExpired);
                if next.0 - first.0 < *lifetime {
                    return Err(format!("{request:?} was answered at {first:?}, and anew at {next:?}"));
                }
            }
        }
        Ok(())
    }

    /// Returns the time from which a caller knew that the request's answer was stored, or `i64::MAX`.
    fn stored_at(&self, request: usize) -> i64 {
        let answered = self.sends(request).filter(|attempt| attempt.has_stored_answer());
        answered.map(|attempt| attempt.ended_at).min().unwrap_or(i64::MAX)
    }

    /// Returns the attempts to send the request, without the unstored denials that may precede its stored answer.
    pub(super) fn binding_sends(&self, request: usize) -> impl Iterator<Item = &'a Attempt> {
        let stored_at = self.stored_at(request);
        self.sends(request).filter(move |attempt| !attempt.is_unstored_denial() || attempt.started_at > stored_at)
    }

    /// Counts what followed the denials of a request ID.
    fn count_denials(&self, request: usize, coverage: &Coverage) {
        let has_verdict =
            |attempt: &Attempt, allowed| matches!(&attempt.reply, Some(Reply::Decided(it, _)) if it.allowed == allowed);
        if self.sends(request).any(|attempt| has_verdict(attempt, true)) {
            coverage.add(Fault::DenialDecidedAnew, self.sends(request).any(Attempt::is_unstored_denial).into());
        } else {
            let is_late = |attempt: &Attempt| attempt.is_replayed && attempt.request_id().is_some_and(|id| !id.retry);
            coverage.add(
                Fault::LateAttemptDenied,
                self.sends(request).any(|it| is_late(it) && has_verdict(it, false)).into(),
            );
        }
    }

    /// Returns the attempts to send the request.
    fn sends(&self, request: usize) -> impl Iterator<Item = &'a Attempt> {
        self.attempts[request].iter().copied().filter(|attempt| matches!(attempt.call, Call::Send(..)))
    }

    /// Returns the result of each binding attempt, apart from the replayed denials of a permit.
    fn replies(&self, request: usize) -> impl Iterator<Item = Option<&'a Reply>> {
        let is_permit = self.calls.requests[request].method == Method::Permit;
        let may_have_lapsed = move |attempt: &&Attempt| {
            let is_denial = matches!(&attempt.reply, Some(Reply::Decided(decision, _)) if !decision.allowed);
            is_permit && is_denial && attempt.is_replayed
        };
        self.binding_sends(request)
            .filter(move |attempt| !may_have_lapsed(attempt))
            .map(|attempt| attempt.reply.as_ref())
    }

    /// Checks that neither a full shard nor a removed policy hides an answer that is already stored.
    fn check_answer_stays(&self, request: usize) -> CheckResult {
        let stored_at = self.stored_at(request);
        let is_refused = |attempt: &&Attempt| match &attempt.reply {
            Some(Reply::Failed { code, reason, .. }) => {
                *code == Code::NotFound || [trailers::IDEMPOTENCY_FULL, trailers::TABLE_FULL].contains(&reason.as_str())
            }
            _ => false,
        };
        match self.sends(request).filter(|attempt| attempt.started_at > stored_at).find(is_refused) {
            Some(repeat) => Err(format!("its answer was stored, but a repeat returned {:?}", repeat.reply)),
            None => Ok(()),
        }
    }

    /// Checks that at most one answer to a request of one shard is not marked as a replay.
    fn check_replay_marks(&self, request: usize) -> CheckResult {
        let answered =
            self.binding_sends(request).filter(|attempt| attempt.reply.as_ref().is_some_and(|it| is_success(&it)));
        let fresh = answered.filter(|attempt| !attempt.is_replayed).count();
        if fresh > 1 && self.calls.requests[request].tags().count() == 1 {
            return Err(format!("{fresh} answers are not marked as replays"));
        }
        Ok(())
    }

    /// Checks that the repeats of each request and of each use of a handle agree, and that a key serves one request.
    pub fn check_answers(&self, coverage: &Coverage) -> CheckResult {
        let (mut owners, is_restored) = (HashMap::new(), self.calls.rewound.is_some());
        for (number, request) in self.requests() {
            let found = self.check_replay_marks(number).and_then(|()| self.check_answer_stays(number));
            found.map_err(|problem| format!("{request:?}: {problem}"))?;
            let mut replies = self.replies(number).flatten().filter(is_success);
            let first = replies.next();
            self.count_denials(number, coverage);
            for repeat in replies {
                coverage.count(if request.identity == Identity::Key {
                    Fault::KeyRepeated
                } else {
                    Fault::RequestRepeated
                });
                let is_same = match (first, repeat) {
                    (Some(Reply::Decided(first, None)), Reply::Decided(repeat, None)) if request.tags().count() > 1 => {
                        first.allowed == repeat.allowed
                    }
                    (Some(Reply::Decided(first, Some(old))), Reply::Decided(repeat, Some(new))) if is_restored => {
                        (first, old.expires_us) == (repeat, new.expires_us)
                    }
                    _ => first == Some(repeat),
                };
                if !is_same {
                    return Err(format!("{request:?} returned {first:?}, but a repeat returned {repeat:?}"));
                }
            }
            let mut executions = request.tags().flat_map(|tag| self.executions(tag));
            let has_run = first.is_some() || executions.any(|(place, _)| !self.unstored.contains(place));
            if has_run && let Some(other) = owners.insert(request.record_name(), request) {
                return Err(format!("both {other:?} and {request:?} were executed"));
            }
        }
        let (mut spent, mut executed) = (HashMap::new(), HashSet::new());
        for attempt in &self.calls.attempts {
            match (&attempt.call, &attempt.reply) {
                (Call::Spend(grant, actual), Some(Reply::Corrected(changed))) => {
                    let charge = place(grant.decision.receipt);
                    let has_one_shard = self.calls.requests[attempt.request].tags().count() == 1;
                    if !attempt.is_replayed && has_one_shard && !executed.insert(charge) {
                        return Err(format!("{grant:?} was spent twice, and neither answer is marked as a replay"));
                    }
                    let Some(first) = spent.insert(charge, (actual, changed)) else { continue };
                    coverage.count(Fault::HandleRepeated);
                    if first != (actual, changed) {
                        return Err(format!("{grant:?} was spent as {first:?}, and again as {:?}", (actual, changed)));
                    }
                }
                (_, Some(Reply::Failed { reason, .. })) => match reason.as_str() {
                    trailers::KEY_REUSED => coverage.count(Fault::KeyReused),
                    trailers::HANDLE_SPENT => coverage.count(Fault::HandleSpent),
                    trailers::HANDLE_EXPIRED => coverage.count(Fault::HandleExpired),
                    _ => {}
                },
                _ => {}
            }
        }
        Ok(())
    }

    /// Checks the responses against the charges and corrections that the reference model found in the logs.
    pub fn check_charges(&self, model: &ModelResults, coverage: &Coverage) -> CheckResult {
        for (number, request) in self.requests() {
            let described = |problem: String| format!("{request:?}: {problem}");
            request.tags().try_for_each(|tag| self.check_tag(number, tag, model, coverage)).map_err(described)?;
            self.sends(number).try_for_each(|attempt| self.check_ended(attempt)).map_err(described)?;
            let mut replies = self.replies(number).flatten();
            let is_reused =
                |reply: &Reply| matches!(reply, Reply::Failed { reason, .. } if reason == trailers::KEY_REUSED);
            if replies.any(is_reused)
                && self.calls.requests.iter().filter(|it| it.record_name() == request.record_name()).count() == 1
            {
                return Err(described("its key was reported as reused, but no other request has it".to_owned()));
            }
        }
        for attempt in &self.calls.attempts {
            let Call::Spend(grant, actual) = &attempt.call else { continue };
            let described = |problem: String| format!("{attempt:?}: {problem}");
            let method = self.calls.requests[attempt.request].method;
            self.check_handle(grant, method).map_err(described)?;
            if let Some(Reply::Corrected(changed)) = attempt.reply {
                self.check_spend(grant, method, *actual, changed, model).map_err(described)?;
            }
        }
        Ok(())
    }

    /// Checks the end that `attempt` reports for its grant, by the request's tags.
    fn check_ended(&self, attempt: &Attempt) -> CheckResult {
        let Some(Reply::Decided(decision, Some(handle))) = &attempt.reply else { return Ok(()) };
        let confirmed = self.attempts[attempt.request].iter().find_map(|other| match (&other.call, &other.reply) {
            (Call::Spend(grant, actual), Some(Reply::Corrected(_)))
                if !grant.is_permit && other.ended_at < attempt.started_at =>
            {
                Some(if actual.is_some() { Cause::Settled } else { Cause::Refunded })
            }
            _ => None,
        });
        for (at, limit) in decision.limits.iter().enumerate().filter(|(_, limit)| limit.policy == TAGS) {
            let correction = self.corrections.get(&place(limit.receipt));
            let actual =
                correction.filter(|it| it.charged_at == limit.receipt.unwrap_or_default().stamp_us).map(|it| it.actual);
            let is_right = match (attempt.ended.as_ref().map(|ended| (ended.cause(), ended.charged[at])), confirmed) {
                (None, confirmed) => confirmed.is_none(),
                (Some((cause, _)), Some(confirmed)) if cause != confirmed => false,
                (Some((Cause::Expired, units)), _) => {
                    actual.is_none() && units == limit.cost && handle.expires_us <= self.end
                }
                // A correction may not have reached this shard, or have found no memory.
                (Some((_, units)), _) => Some(units) == actual || units == limit.cost,
            };
            if !is_right {
                return Err(format!("{} was corrected to {actual:?} ({confirmed:?}), despite {attempt:?}", limit.key));
            }
        }
        Ok(())
    }

    /// Checks that at most one charge of a request's tag stands, and that it is the one that the responses report.
    fn check_tag(&self, request: usize, tag: &str, model: &ModelResults, coverage: &Coverage) -> CheckResult {
        let executions = self.executions(tag).iter().map(|(place, _)| *place);
        let charged: Vec<Place> =
            executions.filter(|place| model.charged.contains(place) || model.adjusted.contains_key(place)).collect();
        let stands = |place: &&Place| !self.corrections.contains_key(place);
        let standing: Vec<&Place> = charged.iter().filter(stands).collect();
        coverage.add(Fault::RoundAborted, charged.len().saturating_sub(1) as u64);
        let is_spent = self.attempts[request].iter().any(|attempt| matches!(attempt.call, Call::Spend(..)));
        let is_the_charge = |reported: Place| {
            charged.contains(&reported) && (standing == [&reported] || (standing.is_empty() && is_spent))
        };
        let charged_nothing = |attempt: &Attempt| match &attempt.reply {
            Some(Reply::Failed { may_have_charged, .. }) => !may_have_charged,
            Some(Reply::Decided(decision, _)) => decision.limits.iter().any(|limit| limit.key == tag && !limit.charged),
            _ => false,
        };
        if standing.len() > 1 || (!standing.is_empty() && self.sends(request).all(charged_nothing)) {
            return Err(format!("{tag} is still charged at {standing:?}"));
        }
        for reply in self.replies(request).flatten() {
            let is_consistent = match reply {
                Reply::Adjusted(adjusted) => is_the_charge(place(adjusted.receipt)),
                Reply::Decided(decision, _) => match decision.limits.iter().find(|limit| limit.key == tag) {
                    Some(limit) if decision.allowed => is_the_charge(place(limit.receipt)),
                    Some(limit) => limit.charged || standing.is_empty(),
                    None => !decision.allowed,
                },
                Reply::Corrected(_) | Reply::Failed { .. } => true,
            };
            if !is_consistent {
                return Err(format!(
                    "{tag} was charged at {charged:?} and still is at {standing:?}, despite {reply:?}"
                ));
            }
        }
        Ok(())
    }

    /// Checks that a handle outlasts none of its parts, and that all its corrected parts have one verdict, whatever the
    /// callers were told.
    fn check_handle(&self, grant: &Grant, method: Method) -> CheckResult {
        let parts = expiries(grant, method);
        if let Some((place, expiry)) = parts.iter().find(|(_, expiry)| **expiry < grant.handle.expires_us) {
            return Err(format!("{place:?} expires at {expiry}, before its handle"));
        }
        let verdict = |limit: &v1::LimitAnswer| {
            let correction = self.corrections.get(&place(limit.receipt))?;
            (correction.charged_at == limit.receipt?.stamp_us).then_some(correction.actual)
        };
        let verdicts: BTreeSet<u64> = grant.decision.limits.iter().filter_map(verdict).collect();
        if verdicts.len() > 1 {
            return Err(format!("its shards were corrected to different amounts: {verdicts:?}"));
        }
        Ok(())
    }

    /// Checks that a successful use of a handle is in the log of every shard that charged, as it was requested. It must
    /// begin before the handle expires, and reach each part before that does.
    fn check_spend(
        &self,
        grant: &Grant,
        method: Method,
        actual: Option<u64>,
        changed: u32,
        model: &ModelResults,
    ) -> CheckResult {
        let places = expiries(grant, method);
        let mut began = i64::MAX;
        for (place, expiry) in &places {
            let correction = self.corrections.get(place).ok_or_else(|| format!("{place:?} was never corrected"))?;
            if correction.actual != actual.unwrap_or(0) || correction.at >= *expiry {
                return Err(format!("{place:?} was corrected to {} at time {}", correction.actual, correction.at));
            }
            began = began.min(correction.at);
        }
        if began >= grant.handle.expires_us {
            return Err(format!("it was spent at time {began}, after its expiry"));
        }
        match places.keys().filter_map(|place| model.changed_limits.get(place)).sum::<usize>() {
            expected if expected == changed as usize => Ok(()),
            expected => Err(format!("it changed {expected} limits according to the reference model")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replay(ttl_us: Option<u64>, started_at: i64) -> Attempt {
        let request =
            Request { key: "a".into(), identity: Identity::ExpiringId, method: Method::Adjust, limits: Vec::new() };
        Attempt {
            request: 0,
            call: Call::Send(request, Some(v1::RequestId { id: "a".into(), ttl_us, retry: false, attempt: None })),
            reply: Some(Reply::Adjusted(v1::LimitsAdjustResponse::default())),
            is_replayed: true,
            ended: None,
            started_at,
            ended_at: started_at + 10,
        }
    }

    #[test]
    fn replay_sets_the_lifetime_only_if_it_began_before_the_first_answer() {
        assert!(may_have_stored_briefly(&replay(Some(SHORT_TTL_US), 0), 10));
        assert!(!may_have_stored_briefly(&replay(Some(SHORT_TTL_US), 20), 10));
        assert!(!may_have_stored_briefly(&replay(None, 0), 10));
    }
}
