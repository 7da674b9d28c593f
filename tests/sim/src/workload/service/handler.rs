//! The handler behind the rate limit layer, and the ways in which it fails.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use http::{Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::StreamBody;
use quorate_client::layer::Decided;
use quorate_client::{Client, Decision};
use tokio::time::sleep;

use super::Refunds;
use super::instance::{Visit, Work};
use crate::common::coverage::Fault;

/// The body of a response. It is pending at its first poll, and then all its chunks are ready.
pub(super) type Chunks = StreamBody<BoxStream<'static, io::Result<Frame<Bytes>>>>;

/// The random choices of the handler of one attempt.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Handling {
    /// The way in which the work fails, if it does. A job makes no difference between them.
    pub(super) failure: Option<Failure>,
    /// Whether the handler refunds a request that is free, even if it need not: a repeat that gets the stored result, or a
    /// failure that the layer refunds too.
    pub(super) is_eager: bool,
    /// The time that the handler takes.
    pub(super) duration: Duration,
    /// Whether the response breaks off after its first chunk. The order is served even so.
    pub(super) breaks_off: bool,
}

/// The way in which a handler fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// It answers 502.
    Status,
    /// It returns an error.
    Error,
    /// It answers 200, with a body whose first chunk is an error.
    FirstChunk,
    /// It hangs until a timeout around the layer cancels it.
    Timeout,
}

impl Refunds {
    /// Returns the failures that a service with these refunds does not bill.
    pub(super) fn failures(self) -> &'static [Failure] {
        match self {
            Refunds::ByHandler | Refunds::ExceptReplays => &[Failure::Status, Failure::Error],
            Refunds::ByStatus => &[Failure::Status, Failure::Error, Failure::FirstChunk],
            Refunds::AlsoIfCanceled => &[Failure::Status, Failure::Error, Failure::FirstChunk, Failure::Timeout],
        }
    }
}

/// A handler that has started, and has not yet finished its work.
struct Running<'a> {
    visit: &'a Visit,
    decision: &'a Decision,
    is_finished: bool,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let Running { visit, decision, is_finished } = *self;
        visit.order.record().running -= 1;
        if is_finished {
            return;
        }
        let is_stuck = visit.handling.failure == Some(Failure::Timeout);
        visit.count(if is_stuck { Fault::FailedByTimeout } else { Fault::HungUpInHandler });
        // The service bills the request because its work may be done, so the checker is told that it is.
        if visit.order.customer.refunds != Refunds::AlsoIfCanceled {
            visit.work(decision, false);
        }
    }
}

/// Takes the handler's time, and then does its work.
async fn run(visit: &Visit, decision: &Decision) -> Work {
    let Handling { failure, duration, .. } = visit.handling;
    if visit.order.record().running > 0 {
        visit.count(Fault::RepeatedInHandler);
    }
    visit.order.record().running += 1;
    let mut running = Running { visit, decision, is_finished: false };
    if failure == Some(Failure::Timeout) {
        std::future::pending::<()>().await;
    }
    if !duration.is_zero() {
        sleep(duration).await;
    }
    running.is_finished = true;
    // A repeat can also fail before it has looked for the stored result.
    if failure.is_some() && decision.replayed { Work::Failed } else { visit.work(decision, failure.is_some()) }
}

/// Handles a request that the layer has admitted.
pub(super) async fn handle(client: Client, request: Request<()>) -> io::Result<Response<Chunks>> {
    let visit = request.extensions().get::<Visit>().expect("each request has a visit");
    let decided = request.extensions().get::<Decided>().expect("the layer inserts its decision");
    let work = run(visit, decided).await;
    let refunds = match (work, visit.order.customer.refunds) {
        (Work::Done, _) => false,
        (_, Refunds::ExceptReplays) if decided.replayed => false,
        (Work::Failed, Refunds::ByHandler | Refunds::ExceptReplays) => true,
        (Work::Failed | Work::Stored, _) => visit.handling.is_eager,
    };
    if work == Work::Failed && !refunds && visit.order.customer.refunds == Refunds::ExceptReplays {
        visit.count(Fault::FailedReplayNotRefunded);
    }
    if refunds && let Some(charge) = decided.take_charge() {
        visit.order.record().refunds += 1;
        let result = client.refund(charge).await;
        visit.log(format_args!("the handler's refund returns {result:?}"));
    }
    respond(visit, visit.handling.failure.filter(|_| work == Work::Failed))
}

fn respond(visit: &Visit, failure: Option<Failure>) -> io::Result<Response<Chunks>> {
    let chunk = || Ok(Frame::data(Bytes::from_static(b"result")));
    let broken = || io::Error::other("the handler has failed");
    let (status, mut chunks) = match failure {
        None if visit.handling.breaks_off => (StatusCode::OK, vec![chunk(), Err(broken())]),
        None => (StatusCode::OK, vec![chunk()]),
        Some(Failure::Status) => {
            visit.count(Fault::FailedByStatus);
            (StatusCode::BAD_GATEWAY, vec![chunk()])
        }
        Some(Failure::FirstChunk) => {
            visit.count(Fault::FailedInFirstChunk);
            (StatusCode::OK, vec![Err(broken())])
        }
        Some(Failure::Error) => {
            visit.count(Fault::FailedByError);
            return Err(broken());
        }
        Some(Failure::Timeout) => unreachable!("such a handler never finishes"),
    };
    let chunks = stream::once(async { futures::pending!() }).map(move |()| stream::iter(std::mem::take(&mut chunks)));
    let mut response = Response::new(StreamBody::new(chunks.flatten().boxed()));
    *response.status_mut() = status;
    Ok(response)
}
