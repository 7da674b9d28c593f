//! The API of earlier releases, as a facade over the current one.

#![allow(deprecated, missing_docs)]

use std::net::IpAddr;
use std::sync::Arc;

use quorate_client::task;
use quorate_core::{Bounds, CommandGroup, Operation, PolicyCatalog, PolicyDefs, PolicySet, ShardStep, Stamp, Step};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::{Proposer, QueueCaps, QueuedFrame, ReplySlot, Sequencer};
use crate::clock::{ClusterClock, Monotonic};

renamed! { super::DenialCandidate as Suspect; }

#[deprecated(note = "submit frames through `Ingress`")]
#[derive(Debug)]
pub struct Submission {
    pub group: CommandGroup,
    pub from: Option<IpAddr>,
    pub arrived: Monotonic,
    pub deadline: Monotonic,
    pub first: bool,
    pub reply: ReplySlot,
}

impl Sequencer {
    #[doc(hidden)]
    #[deprecated(note = "a node starts its own sequencers")]
    pub fn start(
        shard: impl Proposer,
        clock: ClusterClock,
        policies: watch::Receiver<Arc<PolicySet>>,
        bounds: Bounds,
        caps: QueueCaps,
    ) -> (Sequencer, JoinHandle<()>) {
        Self::spawn(shard, clock, converted(policies, |set| PolicyCatalog::new(set, [])), bounds, caps)
    }

    #[doc(hidden)]
    #[deprecated(note = "a node starts its own sequencers")]
    pub fn start_with_catalog(
        shard: impl Proposer,
        clock: ClusterClock,
        policies: watch::Receiver<PolicyCatalog>,
        bounds: Bounds,
        caps: QueueCaps,
    ) -> (Sequencer, JoinHandle<()>) {
        Self::spawn(shard, clock, converted(policies, |catalog| catalog), bounds, caps)
    }

    #[doc(hidden)]
    #[deprecated(note = "submit frames through `Ingress`")]
    pub fn submit(&self, submission: Submission) {
        self.submit_with_operations(submission, Vec::new());
    }

    #[doc(hidden)]
    #[deprecated(note = "submit frames through `Ingress`")]
    pub fn submit_with_operations(&self, submission: Submission, operations: Vec<(u32, Operation)>) {
        let Submission { group, from, arrived, deadline, first, reply } = submission;
        let group = ShardStep::from(&Step::new(Stamp(0), group, false).with_operations(operations)).group;
        self.enqueue(QueuedFrame { group, from, arrived, deadline, first, reply });
    }
}

/// Returns a channel that follows `source`, until either is closed.
fn converted<T: Clone + Send + Sync + 'static>(
    mut source: watch::Receiver<T>,
    convert: fn(T) -> PolicyCatalog,
) -> watch::Receiver<PolicyDefs> {
    let (sender, receiver) = watch::channel(convert(source.borrow_and_update().clone()).into());
    task::spawn(async move {
        while source.changed().await.is_ok() && sender.send(convert(source.borrow().clone()).into()).is_ok() {}
    });
    receiver
}
