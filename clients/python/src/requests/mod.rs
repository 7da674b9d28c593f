//! Calls with a request ID, which any process may repeat.
//!
//! They go through [`Limits`], which sends a check's first use in the client's frames. The fake cluster lacks that service,
//! so `fake` keeps the answers for it.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use pyo3::prelude::*;
use quorate_client::limits::Limits;
use quorate_client::{CheckSpec, Client};

pub(crate) use self::fake::FakeRequests;
use self::reservation::Handle;
pub(crate) use self::reservation::SharedReservation;
use crate::arguments::{Any, OwnedLimit, With as _, optional_duration};
use crate::decision::{Adjusted, Decision};
use crate::error::{CallError, invalid};
use crate::process::Process;

mod fake;
mod reservation;

const ID_BYTES: RangeInclusive<usize> = 1..=255;
const TTL: RangeInclusive<Duration> = Duration::from_secs(10)..=Duration::from_secs(24 * 3600);
const DEFAULT_TTL: Duration = Duration::from_secs(600);
/// The least default timeout of a call that no fallback can decide. It covers the election of a leader.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The arguments `request_id`, `request_ttl`, `retry` and `timeout`.
pub(crate) type RequestFields<'py> = (Any<'py>, Option<Any<'py>>, bool, Option<Any<'py>>);

/// The part of a call that its repeats must have too.
#[derive(Clone, PartialEq)]
pub(crate) enum Content {
    Check { limits: Vec<OwnedLimit>, max_delay: Option<Duration> },
    Reserve { limits: Vec<OwnedLimit>, ttl: Duration },
    Adjust { policy: String, key: String, units: i64, window: Option<Duration> },
}

pub(crate) struct Request {
    id: String,
    ttl: Duration,
    is_retry: bool,
    timeout: Option<Duration>,
    fails_closed: bool,
    content: Content,
}

impl Request {
    pub(crate) fn read(fields: RequestFields<'_>, on_unavailable: Option<&str>, content: Content) -> PyResult<Request> {
        let (id, ttl, is_retry, timeout) = fields;
        if id.is_none() {
            return Err(invalid("request_ttl and retry need a request_id"));
        }
        let Some(id) = id.extract::<String>().ok().filter(|id| ID_BYTES.contains(&id.len())) else {
            return Err(invalid(format!("request_id must be a str of 1 to {} bytes, not {id:?}", ID_BYTES.end())));
        };
        let ttl = optional_duration("request_ttl", ttl)?.unwrap_or(DEFAULT_TTL);
        if !TTL.contains(&ttl) {
            return Err(invalid(format!("request_ttl must be from 10 seconds to 24 hours, not {ttl:?}")));
        }
        if let Some(name) = on_unavailable.filter(|name| *name != "fail_closed") {
            return Err(invalid(format!(
                "with a request_id, on_unavailable must be \"fail_closed\", not {name:?}; for a check, set other \
                 outcomes on the client or the policy"
            )));
        }
        let timeout = optional_duration("the timeout", timeout)?;
        Ok(Request { id, ttl, is_retry, timeout, fails_closed: on_unavailable.is_some(), content })
    }

    /// Returns the exception of a client that cannot send the request, and so knows nothing about an earlier attempt.
    pub(crate) fn unsent(&self, py: Python<'_>, error: PyErr) -> PyErr {
        let marked = error.value(py).setattr("may_have_charged", self.is_retry);
        marked.err().unwrap_or(error)
    }

    /// Returns the check that the fallback of `client` decides in an outage, if any.
    fn for_fallback(&self, client: &Client) -> Option<CheckSpec<'_>> {
        let Content::Check { limits, max_delay } = &self.content else { return None };
        let check = spec(limits, *max_delay);
        (!self.fails_closed && client.has_fallback(&check)).then_some(check)
    }
}

fn spec(limits: &[OwnedLimit], max_delay: Option<Duration>) -> CheckSpec<'_> {
    limits.iter().map(OwnedLimit::borrowed).collect::<CheckSpec<'_>>().with(max_delay, CheckSpec::max_delay)
}

/// The answer to a request. A denied reservation has no handle.
#[derive(Clone)]
enum Answer {
    Checked(Arc<quorate_client::Decision>),
    Reserved(Arc<quorate_client::Decision>, Option<Handle>),
    Adjusted(quorate_client::Adjusted),
}

/// An [`Answer`], as Python gets it.
#[derive(IntoPyObject)]
pub(crate) enum Output {
    Checked(Decision),
    Reserved((Decision, SharedReservation)),
    Adjusted(Adjusted),
}

pub(crate) enum Backend {
    Cluster(Box<Limits>),
    Fake(Arc<FakeRequests>),
}

/// Runs the requests of one process's client.
pub(crate) struct Requests {
    pub(crate) process: &'static Process,
    pub(crate) backend: Backend,
    /// The client's timeout.
    pub(crate) timeout: Duration,
}

impl Requests {
    pub(crate) async fn run(&self, client: &Client, request: &Request) -> Result<Output, CallError> {
        let for_fallback = request.for_fallback(client);
        let commit_timeout = self.timeout.max(COMMIT_TIMEOUT);
        let timeout = request.timeout.unwrap_or(if for_fallback.is_some() { self.timeout } else { commit_timeout });
        let result = match &self.backend {
            Backend::Cluster(limits) => Box::pin(send(limits, client, request, timeout)).await,
            Backend::Fake(fake) => Box::pin(fake.send(request, timeout)).await,
        };
        let (answer, replayed) = match (result, for_fallback) {
            (Err(CallError::Client(error)), Some(check)) if error.kind().is_unavailable() => {
                (Answer::Checked(Arc::new(client.fall_back(check, error)?)), false)
            }
            (result, _) => result?,
        };
        Ok(match answer {
            Answer::Checked(decision) => Output::Checked(Decision::of_request(self.process, &decision, replayed)),
            Answer::Reserved(decision, handle) => {
                let decision = Decision::of_request(self.process, &decision, replayed);
                Output::Reserved((decision, SharedReservation::new(self.process, handle, commit_timeout)))
            }
            Answer::Adjusted(inner) => Output::Adjusted(Adjusted { inner, replayed }),
        })
    }
}

/// Returns the cluster's answer, and whether it is a replay.
async fn send(
    shared: &Limits,
    client: &Client,
    request: &Request,
    timeout: Duration,
) -> Result<(Answer, bool), CallError> {
    let call = shared.clone().request_id(&request.id).request_ttl(request.ttl).retry(request.is_retry);
    let call = call.deadline(timeout).through(client);
    let answer = match &request.content {
        Content::Check { limits, max_delay } => {
            Answer::Checked(Arc::new(call.check(spec(limits, *max_delay)).await?.decision))
        }
        Content::Reserve { limits, ttl } => {
            let reserved = call.reserve(spec(limits, None), Some(*ttl)).await?;
            let handle = reserved.handle.map(|handle| Handle::Cluster(Box::new(shared.clone()), handle.text));
            Answer::Reserved(Arc::new(reserved.decision), handle)
        }
        Content::Adjust { policy, key, units, window } => {
            Answer::Adjusted(call.adjust_in_window(policy, key, *units, *window).await?)
        }
    };
    Ok((answer, call.was_replayed()))
}
