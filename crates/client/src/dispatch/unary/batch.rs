//! Sends the calls that are ready at the same moment, for one endpoint and with the same credentials, in one request.
//!
//! No call waits for others: a batch leaves as soon as the runtime has run the tasks that are ready. A call that is
//! alone is handed back to go by itself.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_proto::v1::batched_call::Method;
use quorate_proto::v1::limits_batches_client::LimitsBatchesClient;
use quorate_proto::{BATCHED_CALLS, CLUSTER, trailers, v1};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tonic::metadata::{AsciiMetadataValue, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::caps;
use crate::task::Runtime;
use crate::transport::grpc::{self, connection_error};

/// The address of a node, and the headers of the calls to it.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Destination {
    pub(super) address: String,
    pub(super) cluster: Option<AsciiMetadataValue>,
    pub(super) authorization: Option<AsciiMetadataValue>,
}

/// The result of a call, or `None` if it was not executed and must go by itself.
type Outcome = Option<Result<v1::BatchedResult, Status>>;

struct Queued {
    method: Method,
    deadline: Instant,
    reply: oneshot::Sender<Outcome>,
}

/// The calls whose task has yet to send them.
type Queues = HashMap<Destination, Vec<Queued>>;

#[derive(Clone)]
pub(super) struct Batcher(Arc<(Mutex<Queues>, Runtime)>);

/// Sends the queued calls of one destination. If its runtime stops first, it hands them back.
struct Flush {
    batcher: Batcher,
    destination: Option<Destination>,
}

impl Flush {
    fn take(&mut self) -> Option<(Destination, Vec<Queued>)> {
        self.batcher.lock().remove_entry(&self.destination.take()?)
    }

    async fn run(mut self, channel: Channel) {
        tokio::task::yield_now().await;
        let Some((to, calls)) = self.take() else { return };
        let send_batch = |batch| send(channel.clone(), &to, batch);
        futures::future::join_all(divide(calls).into_iter().map(send_batch)).await;
    }
}

impl Drop for Flush {
    fn drop(&mut self) {
        self.take().into_iter().for_each(|(_, calls)| hand_back(calls.into_iter().map(|call| call.reply)));
    }
}

impl Batcher {
    pub(super) fn new(runtime: Runtime) -> Batcher {
        Batcher(Arc::new((Mutex::default(), runtime)))
    }

    fn lock(&self) -> MutexGuard<'_, Queues> {
        let (queues, _) = &*self.0;
        queues.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the result, or `None` if the caller must send the call by itself.
    pub(super) async fn call(
        &self,
        (destination, channel): (Destination, &Channel),
        method: Method,
        deadline: Instant,
    ) -> Option<Result<v1::BatchedResult, Status>> {
        let (reply, outcome) = oneshot::channel();
        let is_first = {
            let mut queues = self.lock();
            let queued = queues.entry(destination.clone()).or_default();
            queued.push(Queued { method, deadline, reply });
            queued.len() == 1
        };
        if is_first {
            let (_, runtime) = &*self.0;
            runtime.spawn(Flush { batcher: self.clone(), destination: Some(destination) }.run(channel.clone()));
        }
        let result = outcome.await.unwrap_or_else(|_| Some(Err(Status::unknown("the node sent no result"))))?;
        Some(result.and_then(or_status))
    }
}

async fn send(channel: Channel, to: &Destination, batch: Vec<Queued>) {
    let (now, latest) = (Instant::now(), batch.iter().map(|call| call.deadline).max());
    let Some(latest) = latest.filter(|_| batch.len() > 1) else {
        return hand_back(batch.into_iter().map(|call| call.reply));
    };
    let split = |Queued { method, deadline, reply }| {
        let timeout_us = deadline.saturating_duration_since(now).as_micros() as u64;
        (v1::BatchedCall { timeout_us, method: Some(method) }, Some(reply))
    };
    let (calls, mut replies): (Vec<_>, Vec<_>) = batch.into_iter().map(split).unzip();
    let request = request(v1::LimitsBatch { calls }, to, latest);
    let exchange = async {
        let mut results = LimitsBatchesClient::new(channel).run(request).await?.into_inner();
        // From here on, a failure leaves the outcome of the remaining calls unknown, whatever its code.
        let unknown = |status: Status| match connection_error(&status) {
            Some(_) => status,
            None => Status::unknown(status.message()),
        };
        while let Some(result) = results.message().await.map_err(unknown)? {
            if let Some(reply) = replies.get_mut(result.index as usize).and_then(Option::take) {
                let _ = reply.send(Some(Ok(result)));
            }
        }
        Ok::<(), Status>(())
    };
    if let Ok(Err(status)) = timeout_at(latest, exchange).await {
        replies.into_iter().flatten().for_each(|reply| drop(reply.send(Some(Err(status.clone())))));
    }
}

fn hand_back(replies: impl Iterator<Item = oneshot::Sender<Outcome>>) {
    replies.for_each(|reply| drop(reply.send(None)));
}

/// Divides the calls that are still awaited into batches that a node accepts.
fn divide(calls: Vec<Queued>) -> Vec<Vec<Queued>> {
    let (mut batches, mut bytes): (Vec<Vec<Queued>>, _) = (Vec::new(), 0);
    for call in calls.into_iter().filter(|call| !call.reply.is_closed()) {
        let size = call.method.encoded_len();
        bytes += size;
        match batches.last_mut() {
            Some(batch) if batch.len() < BATCHED_CALLS && bytes <= caps::LIMITS_BATCH_BYTES => batch.push(call),
            _ => {
                batches.push(vec![call]);
                bytes = size;
            }
        }
    }
    batches
}

/// Fails with the status that the call would have got by itself, if any.
pub(super) fn or_status(result: v1::BatchedResult) -> Result<v1::BatchedResult, Status> {
    if result.code == 0 {
        return Ok(result);
    }
    let mut status = Status::new(result.code.into(), result.message);
    if let Some(reason) = result.reason.parse().ok().filter(|_| !result.reason.is_empty()) {
        status.metadata_mut().insert::<&str>(trailers::REASON, reason);
    }
    if result.may_have_charged {
        status.metadata_mut().insert(trailers::MAY_HAVE_CHARGED, MetadataValue::from_static("true"));
    }
    Err(status)
}

pub(super) fn request<Q>(message: Q, to: &Destination, deadline: Instant) -> Request<Q> {
    let mut request = grpc::request(message);
    if let Some(authorization) = &to.authorization {
        request.metadata_mut().insert("authorization", authorization.clone());
    }
    if let Some(cluster) = &to.cluster {
        request.metadata_mut().insert(CLUSTER, cluster.clone());
    }
    request.metadata_mut().insert(trailers::ATTEMPT_ONLY, MetadataValue::from_static("true"));
    request.set_timeout(deadline.saturating_duration_since(Instant::now()));
    request
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn batches_fit_a_request_and_leave_out_canceled_calls() {
        let sizes = |count: usize, bytes, canceled: usize| {
            let call = |_| {
                let method = Method::Refund(v1::HandleRequest { handle: "h".repeat(bytes), ..Default::default() });
                let (reply, outcome) = oneshot::channel();
                (Queued { method, deadline: Instant::now(), reply }, outcome)
            };
            let (calls, mut outcomes): (Vec<_>, Vec<_>) = (0..count).map(call).unzip();
            outcomes.truncate(count - canceled);
            let batches = divide(calls);
            for batch in &batches {
                let wire = |call: &Queued| v1::BatchedCall { timeout_us: u64::MAX, method: Some(call.method.clone()) };
                assert!(v1::LimitsBatch { calls: batch.iter().map(wire).collect() }.encoded_len() <= 64 << 10);
            }
            batches.iter().map(Vec::len).collect::<Vec<_>>()
        };
        assert_eq!(sizes(140, 950, 10), [64, 64, 2]);
        assert_eq!(sizes(20, 4_096, 0), [14, 6]);
    }
}
