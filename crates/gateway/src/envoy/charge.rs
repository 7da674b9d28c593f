//! Charges the hits of a request.
//!
//! The usual request is one all-or-nothing check. Any other takes steps:
//!
//! 1. Earlier reservations are settled, and negative hits are given back.
//! 2. All hits are checked or reserved. Those that deny the request by themselves go together, 16 to a call.
//! 3. A report that did not fit is counted past the limit. Under a named policy, [`Reports`] takes both steps for it.
//!    A report at the default cost is only peeked at in step 2, and is recorded now unless another hit has denied the request.
//! 4. If the request is denied or fails, its other charges are rolled back. If it is admitted, shadow and quota hits that
//!    did not fit are counted past the limit, and shadow hits that were only peeked at within the allowance.
//!
//! If several hits share a counter, steps 1 to 3 repeat, so that each sees the ones before it. The exception is a hit
//! with [`Hit::same_as`], which is not sent.

use std::collections::HashMap;
use std::sync::LazyLock;
use std::time::Duration;

use futures::future::{join_all, join3};
use quorate_client::limits::Limits;
use quorate_client::{Adjust, CheckSpec, Client, DecidedBy, Decision, Error, ErrorKind};
use quorate_core::Floor;
use quorate_core::caps::LIMITS_PER_CHECK;
use quorate_http::throttle::Throttle;

use super::config::Limit;
use super::cost::Action;
use super::reports::Reports;
use super::request_limits::{Hit, Outcome, RequestLimits};
use super::reservations::{self, Reserved};

/// Returns whether `requested` can be charged with [`at_once`].
pub(super) fn is_one_check(requested: &RequestLimits, admits_all: bool) -> bool {
    let hits = &requested.hits;
    let is_repeat = |at: usize| hits[..at].iter().any(|earlier| earlier.counter() == hits[at].counter());
    hits.len() <= LIMITS_PER_CHECK
        && !requested.has_handles()
        && hits.iter().all(|hit| is_binding(hit, admits_all))
        && !(1..hits.len()).any(|at| hits[at].same_as.is_none() && is_repeat(at))
}

/// Charges all hits or none. A policy's fallback decides within `timeout`.
pub(super) async fn at_once(client: &Client, hits: &mut [Hit], timeout: Option<Duration>) -> Result<(), Error> {
    if hits.is_empty() {
        return Ok(());
    }
    let mut check = client.check_all(hits.iter().filter(|hit| hit.same_as.is_none()).map(to_limit));
    let names_policy = hits.iter().any(Hit::names_policy);
    if names_policy {
        check = check.max_delay(Duration::ZERO);
    }
    // A longer timeout cuts only the wait of a policy that fails closed, and Envoy treats its error as it does a timeout.
    if let Some(timeout) = timeout.filter(|timeout| *timeout < client.default_deadline()) {
        check = check.deadline(timeout);
    }
    let result = check.await;
    for hit in hits.iter_mut() {
        record(hit, result.as_ref(), names_policy);
    }
    if result.as_ref().is_ok_and(|decision| !decision.allowed) {
        count_first_denials(client, hits).await;
    }
    result.map(drop).or_else(unless_denial)
}

/// Charges any limits. The future must run to its end, or a denied request could stay charged. `admits_all` is
/// `SHADOW_MODE`. There must be `limits` if the request [has handles](RequestLimits::has_handles).
pub(super) async fn in_steps(
    client: &Client,
    limits: Option<&Limits>,
    reports: &Reports,
    requested: &mut RequestLimits,
    admits_all: bool,
) -> Result<(), Error> {
    let mut steps = Steps { client, limits, reports, admits_all, grants: Vec::new(), failure: None };
    let settlements = requested.settlements.iter().map(|settlement| settlement.run(steps.limits(), reports));
    let settled = join_all(settlements).await;
    steps.failure = settled.into_iter().find_map(Result::err);
    for round in rounds(&requested.hits) {
        if steps.failure.is_none() {
            steps.run_round(&mut requested.hits, &round).await;
        } else {
            round
                .iter()
                .map(|at| &requested.hits[*at])
                .filter(|hit| hit.is_durable())
                .for_each(|hit| reports.defer(hit));
        }
    }
    join_all(requested.hits.iter().filter(|hit| hit.action == Action::Tally).map(|hit| reports.add(hit))).await;
    share_outcomes(&mut requested.hits);
    let is_denied = requested.is_over() && !admits_all;
    let is_admitted = !is_denied && steps.failure.is_none();
    let is_metered = |hit: &&mut Hit| hit.action == Action::Meter && (is_admitted || hit.is_past_use());
    join_all(requested.hits.iter_mut().filter(is_metered).map(|hit| count_within_allowance(client, hit))).await;
    if !is_admitted {
        steps.refund(&mut requested.hits, is_denied).await;
        share_outcomes(&mut requested.hits);
        count_first_denials(client, &requested.hits).await;
    } else {
        let unfit = requested.hits.iter_mut().filter(|hit| is_counted_if_admitted(hit));
        join_all(unfit.map(|hit| count_past_limit(client, hit))).await;
        requested.reserved.extend(steps.grants.drain(..).filter_map(|grant| grant.reserved));
    }
    // A denial stands, whatever the failed hits would have said.
    steps.failure.filter(|_| !is_denied).map_or(Ok(()), Err)
}

fn share_outcomes(hits: &mut [Hit]) {
    for at in 0..hits.len() {
        if let Some(first) = hits[at].same_as {
            hits[at].outcome = hits[first].outcome;
        }
    }
}

/// Returns whether the request is denied if `hit` does not fit, and `hit` is not charged if the request is denied.
fn is_binding(hit: &Hit, admits_all: bool) -> bool {
    hit.action == Action::Charge && !(admits_all || hit.is_quota || hit.is_shadow())
}

/// Returns whether `hit` did not fit, and is counted past the limit if the request is admitted even so. Under a named policy,
/// the debt could outlast the window, and falsify what shadow mode predicts.
fn is_counted_if_admitted(hit: &Hit) -> bool {
    hit.action == Action::Charge && !hit.names_policy() && hit.outcome.is_some_and(|outcome| outcome.is_over)
}

/// Divides the positions of `hits` so that no round has a counter twice.
fn rounds(hits: &[Hit]) -> Vec<Vec<usize>> {
    let (mut rounds, mut uses) = (Vec::<Vec<usize>>::new(), HashMap::new());
    for (at, hit) in hits.iter().enumerate().filter(|(_, hit)| hit.same_as.is_none()) {
        let round: &mut usize = uses.entry(hit.counter()).or_default();
        match rounds.get_mut(*round) {
            Some(round) => round.push(at),
            None => rounds.push(vec![at]),
        }
        *round += 1;
    }
    rounds
}

struct Steps<'a> {
    client: &'a Client,
    limits: Option<&'a Limits>,
    reports: &'a Reports,
    admits_all: bool,
    /// The charges to refund if the request is not admitted.
    grants: Vec<Grant>,
    /// The first error.
    failure: Option<Error>,
}

struct Grant {
    /// The positions of the hits.
    group: Vec<usize>,
    decision: Decision,
    reserved: Option<Reserved>,
}

impl<'a> Steps<'a> {
    fn limits(&self) -> &'a Limits {
        self.limits.expect("a request with handles is refused if the service has no `Limits`")
    }

    /// Divides the positions in `round` into the groups that are decided together.
    fn groups<'r>(&self, hits: &[Hit], round: impl Iterator<Item = &'r usize>) -> Vec<Vec<usize>> {
        let (together, alone): (Vec<usize>, Vec<usize>) =
            round.partition(|at| is_binding(&hits[**at], self.admits_all));
        together.chunks(LIMITS_PER_CHECK).chain(alone.chunks(1)).map(<[usize]>::to_vec).collect()
    }

    async fn run_round(&mut self, hits: &mut [Hit], round: &[usize]) {
        let client = self.client;
        let returns = round.iter().map(|at| &hits[*at]).filter(|hit| hit.action == Action::GiveBack);
        let returns = returns.map(|hit| adjust(client, hit, -hit.cost.cast_signed()).into_future());
        for error in join_all(returns).await.into_iter().filter_map(Result::err) {
            self.failure.get_or_insert(error);
        }

        // A flood of denied requests must not take request IDs, so a report that a denial would undo waits for the others.
        let has_others = hits.iter().filter(|hit| hit.same_as.is_none()).count() > 1;
        let is_postponed = |at: &usize| has_others && hits[*at].action == Action::ReportWithinLimit;
        let postponed: Vec<usize> = round.iter().copied().filter(is_postponed).collect();
        let (durable, others): (Vec<usize>, Vec<usize>) =
            round.iter().partition(|at| hits[**at].is_durable() && !is_postponed(at));
        let [checks, reserving] = [false, true]
            .map(|reserves| self.groups(hits, others.iter().filter(|at| hits[**at].reserve.is_some() == reserves)));
        let reserve = |group: &Vec<usize>| {
            let members = || group.iter().map(|at| &hits[*at]);
            let ttl = members().filter_map(|hit| hit.reserve).max().unwrap_or_default();
            reservations::reserve((client, self.limits()), members().map(to_limit).collect(), ttl)
        };
        let checked = client.check_many(checks.iter().map(|group| to_check(hits, group))).into_future();
        let recorded = join_all(durable.iter().map(|at| self.reports.record(&hits[*at])));
        let (checked, reserved, recorded) = join3(checked, join_all(reserving.iter().map(reserve)), recorded).await;
        for (at, recorded) in durable.into_iter().zip(recorded) {
            self.take_report(&mut hits[at], at, recorded);
        }
        let results = checked.into_iter().map(|result| result.map(|decision| (decision, None))).chain(reserved);
        for (group, result) in checks.into_iter().chain(reserving).zip(results) {
            let names_policy = group.iter().any(|at| hits[*at].names_policy());
            let decided = result.as_ref().map(|(decision, _)| decision);
            for at in &group {
                record(&mut hits[*at], decided, names_policy);
            }
            match result {
                Ok((decision, reserved)) if decision.allowed && hits[group[0]].action == Action::Charge => {
                    self.grants.push(Grant { group, decision, reserved });
                }
                other => self.failure = self.failure.take().or(other.map(drop).or_else(unless_denial).err()),
            }
        }
        self.record_postponed(hits, postponed).await;

        // A later hit on the same counter must see a shadow or quota hit that did not fit, so that cannot wait for step 4.
        for &at in round {
            let (hit, later) = hits[at..].split_first_mut().expect("a round has positions of hits");
            if is_counted_if_admitted(hit)
                && !is_binding(hit, self.admits_all)
                && later.iter().any(|other| other.counter() == hit.counter())
            {
                hit.action = Action::Report;
            }
        }
        let reports = hits.iter_mut().enumerate();
        let reports = reports.filter(|(at, hit)| hit.action == Action::Report && round.binary_search(at).is_ok());
        join_all(reports.map(|(_, hit)| count_past_limit(client, hit))).await;
    }

    /// Records the reports at the default cost that have only been peeked at.
    async fn record_postponed(&mut self, hits: &mut [Hit], mut postponed: Vec<usize>) {
        if !self.admits_all && hits.iter().any(|hit| !hit.is_quota && hit.is_refused()) {
            // Only a check counts as a denial of the key, and starts its block.
            postponed.retain(|at| hits[*at].is_refused());
        } else if self.failure.is_some() {
            return postponed.into_iter().for_each(|at| self.reports.defer(&hits[at]));
        }
        let recorded = join_all(postponed.iter().map(|at| self.reports.record(&hits[*at]))).await;
        for (at, recorded) in postponed.into_iter().zip(recorded) {
            self.take_report(&mut hits[at], at, recorded);
        }
    }

    /// Stores the result of [`Reports::record`] for `hit`, whose position is `at`.
    fn take_report(
        &mut self,
        hit: &mut Hit,
        at: usize,
        (result, reset_after): (Result<Decision, Error>, Option<Duration>),
    ) {
        record(hit, result.as_ref(), true);
        if let (Some(outcome), Some(reset_after)) = (&mut hit.outcome, reset_after) {
            lengthen_wait(outcome, reset_after);
        }
        match result {
            Ok(decision) if decision.allowed && hit.action == Action::ReportWithinLimit => {
                self.grants.push(Grant { group: vec![at], decision, reserved: None });
            }
            other => self.failure = self.failure.take().or(other.map(drop).or_else(unless_denial).err()),
        }
    }

    /// Rolls back the charges of a request that is denied or has failed. A failure leaves the reports recorded.
    async fn refund(&mut self, hits: &mut [Hit], is_denied: bool) {
        let mut grants = std::mem::take(&mut self.grants);
        grants.retain(|grant| is_denied || !hits[grant.group[0]].is_durable());
        let refund = async |Grant { group, decision, reserved }| match reserved {
            Some(reserved) => (group, reserved.refund(self.limits()).await),
            None => (group, self.client.refund(decision).rollback().await),
        };
        for (group, result) in join_all(grants.into_iter().map(refund)).await {
            if let Err(error) = result {
                log_failure("a request that was not admitted may stay charged", &error);
                continue;
            }
            for at in group {
                let Hit { outcome, cost, .. } = &mut hits[at];
                if let Some(outcome) = outcome.as_mut().filter(|outcome| outcome.is_charged) {
                    outcome.remaining = outcome.remaining.saturating_add(*cost).min(outcome.limit);
                    outcome.is_charged = false;
                }
            }
        }
    }
}

/// Adds the cost of `hit` to its counter if the cluster found that it does not fit.
async fn count_past_limit(client: &Client, hit: &mut Hit) {
    // A policy in shadow mode has charged it even so.
    let Some(mut outcome) = hit.outcome.filter(|outcome| outcome.is_over && !outcome.is_charged) else { return };
    if outcome.is_fallback {
        // A local share cannot count past its limit. If a rest stayed, costs of 0 would pass throughout the outage.
        if outcome.remaining > 0 {
            client.charge_local_share(to_limit(hit).cost(outcome.remaining).leave(Floor::NONE).into());
        }
    } else if !hit.is_durable() {
        match adjust(client, hit, hit.cost.cast_signed()).await {
            Ok(after) => lengthen_wait(&mut outcome, after.reset_after),
            Err(error) => log_failure("a hit was not counted past its limit", &error),
        }
        hit.outcome = Some(outcome);
    }
}

/// Makes the wait of a denial cover the key's new debt.
fn lengthen_wait(outcome: &mut Outcome, reset_after: Duration) {
    outcome.retry_after = outcome.retry_after.map(|wait| wait.max(reset_after));
}

/// Takes a full counter one unit past its limit, at its first denial under a rule that declares nothing. Envoy may be
/// reporting at the default cost, and asking with costs of 0, which pass until then.
async fn count_first_denials(client: &Client, hits: &[Hit]) {
    let is_first_denial = |hit: &&Hit| {
        let is_just_full = |outcome: Outcome| {
            let needed = outcome.used.saturating_add(hit.floor.of(outcome.limit));
            // Under an override, a cost of 0 is denied once nothing is left.
            let has_own_size = asked_size(hit) == Some(outcome.limit);
            outcome.is_over && !outcome.is_fallback && has_own_size && needed == outcome.limit
        };
        // The rollback of another hit may have made room.
        let is_alone = || hits.iter().filter(|other| other.counter() == hit.counter()).count() == 1;
        let is_undeclared = hit.terms.past_use.is_none() && !hit.terms.reserves;
        is_undeclared && hit.action == Action::Charge && hit.outcome.is_some_and(is_just_full) && is_alone()
    };
    let counted = hits.iter().filter(is_first_denial).map(|hit| adjust(client, hit, 1).fail_fast().into_future());
    for error in join_all(counted).await.into_iter().filter_map(Result::err) {
        log_failure("a hit was not counted past its limit", &error);
    }
}

/// Charges a hit that was only peeked at, if its key's allowance covers the cost.
async fn count_within_allowance(client: &Client, hit: &mut Hit) {
    let Some(mut outcome) = hit.outcome.filter(|outcome| !outcome.is_fallback) else { return };
    let balance = outcome.credits.map_or(0, |balance| balance.max(0).unsigned_abs());
    if outcome.is_over || hit.cost > outcome.remaining.saturating_sub(balance) {
        return;
    }
    // Parallel hits may have taken the allowance. A check could then start a block, and an adjustment spend credits.
    let counted = match outcome.credits {
        None => add_within(client, hit, outcome.limit).await,
        Some(_) if hit.terms.may_block => Ok(false),
        Some(_) => {
            let check = client.check(hit.limit.policy(), &*hit.key).cost(hit.cost).leave(balance);
            check.await.map(|decision| decision.allowed)
        }
    };
    match counted {
        Ok(true) => (outcome.remaining, outcome.is_charged) = (outcome.remaining - hit.cost, true),
        Ok(false) => {}
        Err(error) => log_failure("a hit in shadow mode was not counted", &error),
    }
    hit.outcome = Some(outcome);
}

/// Adds the cost of `hit` to its counter, and takes it back if it has not fit `limit`. Returns whether it stays counted.
async fn add_within(client: &Client, hit: &Hit, limit: u64) -> Result<bool, Error> {
    let after = adjust(client, hit, hit.cost.cast_signed()).await?;
    if after.used.saturating_add(hit.floor.of(limit)) <= limit {
        return Ok(true);
    }
    let taken_back = adjust(client, hit, -hit.cost.cast_signed()).await;
    Ok(taken_back.inspect_err(|error| log_failure("a hit in shadow mode stays counted past its limit", error)).is_err())
}

fn adjust<'a>(client: &'a Client, hit: &'a Hit, units: i64) -> Adjust<'a> {
    let adjust = client.adjust(hit.limit.policy(), &*hit.key, units);
    match hit.limit.length() {
        Some(length) => adjust.window(length),
        None => adjust,
    }
}

/// Logs a failure that does not change the answer.
fn log_failure(effect: &str, error: &Error) {
    static THROTTLE: LazyLock<Throttle> = LazyLock::new(Throttle::default);
    if THROTTLE.admits() {
        tracing::warn!(%error, "{effect}");
    }
}

fn to_check<'a>(hits: &'a [Hit], group: &[usize]) -> CheckSpec<'a> {
    let members = || group.iter().map(|at| &hits[*at]);
    let mut check: CheckSpec<'_> = members().map(to_limit).collect();
    if members().any(Hit::names_policy) {
        // Envoy cannot delay a request, so a leaky bucket must not queue it.
        check = check.max_delay(Duration::ZERO);
    }
    let is_counted_apart = |hit: &Hit| matches!(hit.action, Action::Meter | Action::Tally | Action::ReportWithinLimit);
    if members().all(|hit| is_peek(hit) || is_counted_apart(hit) || hit.action == Action::Predict) {
        check.peek()
    } else {
        check
    }
}

fn is_peek(hit: &Hit) -> bool {
    matches!(hit.action, Action::Ask | Action::GiveBack)
}

/// Returns the caller-supplied limit for `hit`. Under a unit, a peek asks whether one more unit fits a limit that is one
/// higher, which tells a counter past its limit from one exactly at it.
fn asked_size(hit: &Hit) -> Option<u64> {
    hit.limit.size().map(|size| u64::from(size) + u64::from(asks_past_limit(hit)))
}

fn asks_past_limit(hit: &Hit) -> bool {
    is_peek(hit) && !hit.names_policy()
}

fn to_limit(hit: &Hit) -> quorate_client::Limit<'_> {
    let mut limit = quorate_client::limit(hit.limit.policy(), &*hit.key)
        .cost(if is_peek(hit) { 1 } else { hit.cost })
        .leave(hit.floor);
    if let Some(size) = asked_size(hit) {
        limit = limit.limit(size);
    }
    if let Some(length) = hit.limit.length() {
        limit = limit.window(length);
    }
    limit
}

/// Passes on `error`, unless it says that the check can never be allowed: Envoy would admit the request after an error.
fn unless_denial(error: Error) -> Result<(), Error> {
    if error.kind() == ErrorKind::CostAboveMax { Ok(()) } else { Err(error) }
}

/// Stores in `hit` its part of a check's result. `names_policy` is whether any hit of that check names a policy.
fn record(hit: &mut Hit, result: Result<&Decision, &Error>, names_policy: bool) {
    let decision = match result {
        Ok(decision) => decision,
        Err(error) => {
            // The error does not say whose `max_cost` it was, and the built-in policies have none.
            let is_over = error.kind() == ErrorKind::CostAboveMax && hit.names_policy() == names_policy;
            hit.outcome = is_over.then(|| Outcome { is_over: true, ..Outcome::default() });
            return;
        }
    };
    hit.is_degraded = decision.degraded;
    let Some(decided) = decision.limits.iter().find(|one| (&*one.policy, &*one.key) == hit.counter()) else { return };
    // An override or a local share replaces the caller-supplied limit.
    let extra = u64::from(asks_past_limit(hit) && asked_size(hit) == Some(decided.limit));
    let is_fallback = decision.decided_by == DecidedBy::Local;
    // A local share never gets past its limit, so it is used up if at most the extra unit is left.
    let is_share_used = is_fallback && asks_past_limit(hit) && decided.remaining <= 1;
    hit.outcome = Some(Outcome {
        is_over: (!decided.allowed || is_share_used) && hit.action != Action::GiveBack,
        is_shadow: decided.shadow,
        is_fallback,
        is_charged: decided.charged,
        credits: decided.credits(),
        used: decided.used,
        limit: decided.limit - extra,
        remaining: decided.remaining.saturating_sub(extra),
        reset_after: match hit.limit {
            // An unused key has nothing to recover from, but its window still ends.
            Limit::Window(window, _) if decided.reset_after.is_zero() => window.rest(decided.receipt.stamp),
            Limit::Multiple(multiple, _) if decided.reset_after.is_zero() => multiple.length(),
            _ => decided.reset_after,
        },
        retry_after: decided.retry_after,
    });
}
