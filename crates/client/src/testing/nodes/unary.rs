//! Receives the unary calls of clients, and injects the same faults as for frames.

use std::future::pending;
use std::io;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use prost::bytes::Bytes;
use quorate_proto::trailers;
use quorate_proto::v1::{self, ErrorCode};
use tokio::sync::oneshot;
use tokio::time::sleep;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use super::admin::{AdminCall, handler};
use super::state::ClusterState;
use super::{FrameOutcome, Nodes};
use crate::admin::refused;
use crate::dispatch::unary::FakeNodes;
use crate::error::{Error, ErrorKind};
use crate::transport::wire::WireError;

impl FakeNodes for Nodes {
    fn call(&self, method: v1::batched_call::Method) -> BoxFuture<'_, Result<v1::BatchedResult, Status>> {
        self.attempt(|state| state.answer(method), broken).boxed()
    }

    fn exchange(&self, path: &'static str, request: Request<Bytes>) -> BoxFuture<'_, Result<Response<Bytes>, Status>> {
        Box::pin(async move {
            let handle = handler(path)?;
            let serve = move |state: &mut ClusterState| {
                handle(&mut AdminCall::attempt(state, path, &request), request.get_ref()).map(Response::new)
            };
            self.attempt(serve, || Status::from_error(Box::new(io::Error::from(io::ErrorKind::BrokenPipe)))).await
        })
    }

    fn dial(&self, address: &str) -> Result<(), WireError> {
        self.resolve(address).map(drop)
    }

    fn answer_at_once(&self, path: &str, request: &Bytes) -> Option<Result<Bytes, Error>> {
        match handler(path) {
            Err(unserved) => Some(Err(Error::new(ErrorKind::Unsupported, unserved.message().to_owned()))),
            Ok(handle) if self.is_direct => {
                let response = handle(&mut AdminCall::direct(&mut self.lock()), request);
                Some(response.map_err(|status| refused(status, "the fake cluster")))
            }
            Ok(_) => None,
        }
    }
}

impl Nodes {
    /// Serves one attempt of a call. As on a real node, a call that has arrived is executed even if its caller is gone.
    /// `broken` returns the status for a broken connection.
    async fn attempt<T: Send + 'static>(
        &self,
        serve: impl FnOnce(&mut ClusterState) -> Result<T, Status> + Send + 'static,
        broken: fn() -> Status,
    ) -> Result<T, Status> {
        let running = Nodes::endpoints().find_map(|address| self.resolve(&address).ok());
        let (_, cut) = running.ok_or_else(|| Status::unavailable("connection refused"))?;
        let (sender, receiver) = oneshot::channel();
        let execute = move |nodes: &Nodes| drop(sender.send(serve(&mut nodes.lock())));
        let reply = async {
            match self.schedule(execute) {
                FrameOutcome::BrokenBefore | FrameOutcome::BrokenAfter | FrameOutcome::HalfThenBroken => {
                    return Err(broken());
                }
                FrameOutcome::Refused(code) | FrameOutcome::Denounced(code) => return Err(scripted(code)),
                FrameOutcome::Swallowed | FrameOutcome::Lost => pending().await,
                FrameOutcome::AnsweredLate(wait) | FrameOutcome::DeniedLate(wait) | FrameOutcome::Halves(wait) => {
                    sleep(wait).await;
                }
                FrameOutcome::Served | FrameOutcome::Twice | FrameOutcome::Delayed(_) => {}
            }
            receiver.await.map_err(|_| broken())?
        };
        tokio::select! {
            biased;
            reply = reply => reply,
            () = cut => Err(broken()),
        }
    }

    /// Picks the outcome of a call, and runs `execute` now, later or never, as that prescribes.
    fn schedule(&self, execute: impl FnOnce(&Nodes) + Send + 'static) -> FrameOutcome {
        let mut state = self.lock();
        if let Some(held) = &mut state.held {
            held.push(Box::new(execute));
            return FrameOutcome::Served;
        }
        let outcome = state.outcome(true);
        drop(state);
        match outcome {
            FrameOutcome::BrokenBefore | FrameOutcome::Refused(_) | FrameOutcome::Lost => {}
            FrameOutcome::Delayed(wait) => {
                let nodes = self.clone();
                tokio::spawn(async move {
                    sleep(wait).await;
                    execute(&nodes);
                });
            }
            _ => execute(self),
        }
        outcome
    }
}

fn broken() -> Status {
    let mut status = Status::unavailable("the connection broke");
    status.metadata_mut().insert(trailers::MAY_HAVE_CHARGED, MetadataValue::from_static("true"));
    status
}

fn scripted(code: ErrorCode) -> Status {
    let message = format!("scripted {code:?}");
    match code {
        ErrorCode::Overloaded => Status::resource_exhausted(message),
        ErrorCode::Deadline => Status::deadline_exceeded(message),
        ErrorCode::Unknown => Status::unknown(message),
        _ => Status::unavailable(message),
    }
}
