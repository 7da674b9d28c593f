//! Request IDs for the fake cluster: plain calls, one at a time, and a table of their answers.
//!
//! `tests/test_requests.py` runs the same cases on this and on real nodes.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_client::testing::FakeCluster;
use quorate_client::{Adjust, Check, Client, Error, ErrorKind, Fallback, Reservation, Settled};
use tokio::sync::{Mutex as AsyncMutex, OnceCell};
use tokio::time::Instant;

use super::reservation::{Correction, Handle};
use super::{Answer, Content, Request};
use crate::arguments::{OwnedLimit, With as _};
use crate::decision::copy;
use crate::error::CallError;
use crate::process::lock;

/// The time by which the test has advanced the cluster's clock.
type Clock = Arc<Mutex<Duration>>;

struct Record {
    content: Content,
    answer: Answer,
    expires_at: Duration,
}

pub(crate) struct FakeRequests {
    pub(crate) cluster: FakeCluster,
    /// Makes the calls of all clients, since a reservation outlives the client that has asked for it.
    client: OnceCell<Client>,
    clock: Clock,
    /// The records by request ID, and by the tag of the first key.
    records: AsyncMutex<HashMap<(String, String), Record>>,
}

impl FakeRequests {
    pub(crate) fn new(cluster: FakeCluster) -> FakeRequests {
        FakeRequests { cluster, client: OnceCell::new(), clock: Clock::default(), records: AsyncMutex::default() }
    }

    /// Advances the clock of the cluster and of the records.
    pub(crate) fn advance(&self, time: Duration) {
        self.cluster.advance(time);
        let mut now = lock(&self.clock);
        *now = now.saturating_add(time);
    }

    /// Returns the answer, and whether it is a replay.
    pub(super) async fn send(&self, request: &Request, timeout: Duration) -> Result<(Answer, bool), CallError> {
        let start = Instant::now();
        let connect = || async { self.cluster.connect_lazily_with(Client::builder().remember_denials(Duration::ZERO)) };
        let client = self.client.get_or_try_init(connect).await?;
        let (policy, key) = first_limit(&request.content)?;
        let probe = Probe { client: client.clone(), policy: policy.to_owned(), key: key.to_owned() };
        probe
            .run(timeout)
            .await
            .map_err(|error| if request.is_retry { error.after_earlier_attempt() } else { error })?;

        let mut records = self.records.lock().await;
        let name = (request.id.clone(), tag(key).to_owned());
        let now = *lock(&self.clock);
        if let Some(record) = records.get(&name).filter(|record| now < record.expires_at) {
            if record.content != request.content {
                let message = "the request ID was already used for a different call; use a new one";
                return Err(CallError::Rejected(ErrorKind::KeyReused, message));
            }
            return Ok((record.answer.clone(), true));
        }
        let answer = Box::pin(self.execute(probe, &request.content, timeout.saturating_sub(start.elapsed()))).await?;
        let is_stored = match &answer {
            Answer::Checked(decision) | Answer::Reserved(decision, _) => {
                let is_on_one_shard = decision.limits.iter().all(|one| self.cluster.on_one_shard(key, &one.key));
                decision.allowed || request.is_retry || !is_on_one_shard
            }
            Answer::Adjusted(_) => true,
        };
        if is_stored {
            let expires_at = now.saturating_add(request.ttl);
            records.insert(name, Record { content: request.content.clone(), answer: answer.clone(), expires_at });
        }
        Ok((answer, false))
    }

    async fn execute(&self, probe: Probe, content: &Content, timeout: Duration) -> Result<Answer, Error> {
        let client = probe.client.clone();
        Ok(match content {
            Content::Check { limits, max_delay } => {
                let check =
                    client.check_all(limits.iter().map(OwnedLimit::borrowed)).with(*max_delay, Check::max_delay);
                Answer::Checked(Arc::new(check.deadline(timeout).on_unavailable(Fallback::FailClosed).await?))
            }
            Content::Reserve { limits, ttl } => {
                let reserve = client.reserve_all(limits.iter().map(OwnedLimit::borrowed)).ttl(*ttl);
                let reservation = reserve.deadline(timeout).on_unavailable(Fallback::FailClosed).await?;
                let decision = copy(reservation.decision());
                let expires_at = lock(&self.clock).saturating_add(*ttl);
                let state = AsyncMutex::new(HandleState { reservation: Some(reservation), spent: None });
                let handle = FakeHandle { probe, clock: Arc::clone(&self.clock), expires_at, state };
                let handle = decision.allowed.then(|| Handle::Fake(Arc::new(handle)));
                Answer::Reserved(Arc::new(decision), handle)
            }
            Content::Adjust { policy, key, units, window } => {
                let adjust = client.adjust(policy, key, *units).with(*window, Adjust::window);
                Answer::Adjusted(adjust.deadline(timeout).await?)
            }
        })
    }
}

/// Returns the policy and the key of the first limit.
fn first_limit(content: &Content) -> Result<(&str, &str), CallError> {
    match content {
        Content::Check { limits, .. } | Content::Reserve { limits, .. } => {
            let first = limits.first().ok_or(CallError::Rejected(ErrorKind::Invalid, "the call has no limits"))?;
            Ok((&first.policy, &first.key))
        }
        Content::Adjust { policy, key, .. } => Ok((policy, key)),
    }
}

/// Returns the key's `{tag}`, or the key if it has none.
fn tag(key: &str) -> &str {
    match key.split_once('{').and_then(|(_, rest)| rest.split_once('}')) {
        Some((tag, _)) if !tag.is_empty() => tag,
        _ => key,
    }
}

/// A peek that fails in an outage, so that no stored answer is given and no handle is spent in one.
struct Probe {
    client: Client,
    policy: String,
    key: String,
}

impl Probe {
    async fn run(&self, timeout: Duration) -> Result<(), Error> {
        let peek = self.client.peek(&self.policy, &self.key).cost(0).deadline(timeout);
        peek.on_unavailable(Fallback::FailClosed).await.map(drop)
    }
}

pub(super) struct FakeHandle {
    probe: Probe,
    clock: Clock,
    expires_at: Duration,
    state: AsyncMutex<HandleState>,
}

struct HandleState {
    reservation: Option<Reservation>,
    /// The first correction, and its result.
    spent: Option<(Correction, Settled)>,
}

impl FakeHandle {
    pub(super) async fn correct(&self, correction: Correction, timeout: Duration) -> Result<Settled, CallError> {
        self.probe.run(timeout).await?;
        let mut state = self.state.lock().await;
        if *lock(&self.clock) >= self.expires_at {
            return Err(CallError::Rejected(ErrorKind::HandleExpired, "the reservation has expired"));
        }
        let amounts = correction.amounts();
        if let (Some(reservation), Some(amounts)) = (&state.reservation, &amounts) {
            reservation.validate(amounts)?;
        }
        let Some(reservation) = state.reservation.take() else {
            return match &state.spent {
                Some((first, settled)) if *first == correction => Ok(*settled),
                _ => {
                    Err(CallError::Rejected(ErrorKind::HandleSpent, "the reservation was already settled or refunded"))
                }
            };
        };
        let settle = match amounts {
            Some(amounts) => reservation.settle_with(amounts),
            None => reservation.refund(),
        };
        let settled = settle.deadline(timeout).outcome().await?;
        state.spent = Some((correction, settled));
        Ok(settled)
    }
}
