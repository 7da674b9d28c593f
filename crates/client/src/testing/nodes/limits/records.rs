//! Keeps the answers to request IDs and idempotency keys, whether their first use comes in a call or in a frame.

use std::collections::HashMap;

use quorate_core::key::route;
use quorate_core::{Answer, CommandResult, Refusal, ShardCommand, Stamp, caps, reasons};
use quorate_proto::convert::limits::{content_of, from_us};
use quorate_proto::v1::batched_call::Method;
use quorate_proto::{trailers, v1};
use tonic::Status;

use super::charges::{Charged, Part};
use super::corrections::Handle;
use super::holders::Attempts;
use super::{Reply, invalid, refused};
use crate::testing::fake_shard::Commands;
use crate::testing::nodes::state::ClusterState;

/// Everything that the nodes remember of calls. Nothing is evicted, since the cluster lasts for one test.
#[derive(Default)]
pub(in crate::testing::nodes) struct Records {
    by_name: HashMap<Name, (Identity, Stored)>,
    /// Every check and reservation. Records and handles refer to one by its index.
    pub(super) charges: Vec<Charged>,
    pub(super) handles: HashMap<String, Handle>,
    pub(super) attempts: Attempts,
    /// Whether the request at a shard, session, sequence number and place was a repeat when it first arrived.
    framed: HashMap<(u32, u64, u64, u32), bool>,
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) enum Name {
    Key(String),
    Request { id: String, route: Vec<u8> },
}

/// A call that may be repeated.
pub(in crate::testing::nodes) struct Identity {
    pub(super) name: Name,
    content: Method,
    pub(super) until: Stamp,
    pub(super) attempt: Option<v1::Attempt>,
    /// Whether a denial on one shard is stored.
    keeps_denial: bool,
}

#[derive(Clone)]
pub(super) enum Stored {
    /// An index into [`Records::charges`].
    Charge(usize),
    Reply(v1::BatchedResult),
}

impl Records {
    fn store(&mut self, identity: Option<Identity>, stored: Stored) {
        self.by_name.extend(identity.map(|identity| (identity.name.clone(), (identity, stored))));
    }

    /// Adds a decided check or reservation, and returns its index.
    pub(super) fn add(&mut self, identity: Option<Identity>, mut charged: Charged) -> usize {
        charged.holders = identity.as_ref().and_then(|it| it.attempt).map(|attempt| [attempt.number].into());
        let index = self.charges.len();
        if charged.is_granted() || charged.parts.len() > 1 || identity.as_ref().is_some_and(|it| it.keeps_denial) {
            self.store(identity, Stored::Charge(index));
        }
        self.charges.push(charged);
        index
    }
}

impl ClusterState {
    /// Returns the identity of a call, if it has an idempotency `key` or a `request` ID.
    pub(super) fn identify(
        &self,
        key: &str,
        request: Option<v1::RequestId>,
        first_key: &str,
        content: Method,
    ) -> Result<Option<Identity>, Status> {
        let attempt = request.as_ref().and_then(|request| request.attempt);
        let (name, ttl_us, keeps_denial) = match request {
            None if key.is_empty() => return Ok(None),
            None => (Name::Key(key.to_owned()), None, true),
            Some(request) => {
                request.retention().map_err(invalid)?;
                let name = Name::Request { id: request.id, route: route(first_key.as_bytes()).to_vec() };
                (name, request.ttl_us, request.retry)
            }
        };
        let until = self.clock.stamp().saturating_add(ttl_us.map_or(caps::IDEMPOTENCY_TTL, from_us));
        Ok(Some(Identity { name, content, until, attempt, keeps_denial }))
    }

    /// Returns the stored answer to a call. Fails if its name was used for other content.
    pub(super) fn recall(&self, identity: Option<&Identity>) -> Result<Option<Stored>, Status> {
        let Some(identity) = identity else { return Ok(None) };
        match self.records.by_name.get(&identity.name).filter(|(first, _)| self.clock.stamp() < first.until) {
            Some((first, _)) if first.content != identity.content => {
                Err(refused(trailers::KEY_REUSED, reasons::KEY_REUSED))
            }
            found => Ok(found.map(|(_, stored)| stored.clone())),
        }
    }

    /// Runs `execute`, unless a reply is stored for `identity`.
    pub(super) fn once(&mut self, identity: Option<Identity>, execute: impl FnOnce(&mut Self) -> Reply) -> Reply {
        if let Some(Stored::Reply(reply)) = self.recall(identity.as_ref())? {
            return Ok(v1::BatchedResult { replayed: true, ..reply });
        }
        let reply = execute(self)?;
        self.records.store(identity, Stored::Reply(reply.clone()));
        Ok(reply)
    }

    /// Replaces each check of `frame` that repeats a request ID by a no-op. Returns the first uses, by place.
    pub(in crate::testing::nodes) fn screen_requests(
        &mut self,
        frame: &v1::Frame,
        commands: &mut Commands,
    ) -> HashMap<u32, Identity> {
        let mut first_uses: HashMap<u32, Identity> = HashMap::new();
        let Some(Ok((_, texts))) = (!frame.requests.is_empty()).then(|| self.decode(frame)) else { return first_uses };
        for v1::FrameRequest { place, request } in &frame.requests {
            let Some((_, command)) = commands.iter_mut().find(|(at, _)| at == place) else { continue };
            let position = (frame.shard, frame.session, frame.sequence, *place);
            // The session answers a frame that is sent again.
            if !self.records.framed.contains_key(&position) {
                let is_unused = |identity: &Identity| {
                    matches!(self.recall(Some(identity)), Ok(None))
                        && first_uses.values().all(|other| other.name != identity.name)
                };
                let identity = content_of(command, &texts, &self.policies).and_then(|call| {
                    self.identify("", request.clone(), &call.limits.first()?.key.clone(), Method::Check(call)).ok()?
                });
                let identity = identity.filter(is_unused).filter(|identity| self.admit_attempt(identity).is_ok());
                self.records.framed.insert(position, identity.is_none());
                first_uses.extend(identity.map(|identity| (*place, identity)));
            }
            if self.records.framed[&position] {
                *command = ShardCommand::Tick;
            }
        }
        first_uses
    }

    /// Stores the decisions on the `first_uses` of `frame`, and refuses its repeats, which the client then sends as calls.
    pub(in crate::testing::nodes) fn record_requests(
        &mut self,
        frame: &v1::Frame,
        mut first_uses: HashMap<u32, Identity>,
        results: &mut [CommandResult],
    ) {
        for result in results.iter_mut().filter(|it| frame.requests.iter().any(|request| request.place == it.place)) {
            if result.answer == Answer::Done {
                result.answer = Answer::Refused(Refusal::Invalid("the request ID has a stored answer"));
            } else if let Answer::Decision(decision) = &result.answer
                && let Some(identity) = first_uses.remove(&result.place)
                && let Method::Check(call) = &identity.content
            {
                let orders = (0..call.limits.len()).collect();
                let part = Part { orders, receipt: result.receipt, decision: decision.clone() };
                let charged = Charged { limits: call.limits.clone(), parts: vec![part], ..Charged::default() };
                self.records.add(Some(identity), charged);
            }
        }
    }
}
