//! Serves the calls of [`Admin`](crate::admin::Admin) on keys, overrides, plans, usage and credits.
//!
//! Validation and conversions are those of real nodes, from [`keys`]. The fake nodes have no principals, no audit log
//! and no hot keys.

mod changes;
mod reads;

use prost::Message;
use prost::bytes::Bytes;
use quorate_core::{Answer, IdempotencyKey, Micros, RecordOptions, Refusal, Retention, ShardCommand, ShardId, reasons};
use quorate_proto::codec::{Shaped, decode};
use quorate_proto::convert::keys::{self, ShardView};
use quorate_proto::convert::refusal_to_wire;
use quorate_proto::{rpc, trailers};
use sha2::{Digest as _, Sha256};
use tonic::{Request, Status};

use super::limits::mismatch;
use super::state::{ClusterState, RING, TABLE};

/// The time for which a shard recognizes the resend of a change.
const CHANGE_TTL: Micros = Micros(3_600_000_000);

type Reply<T> = Result<T, Status>;
type Handler = fn(&mut AdminCall<'_>, &Bytes) -> Reply<Bytes>;

/// Returns the handler of the RPC at `path`. Fails if the fake nodes do not serve it.
pub(super) fn handler(path: &str) -> Reply<Handler> {
    macro_rules! routes {
        ($($method:path => $serve:expr,)*) => {$(
            if path == $method.path {
                return Ok(|call, request| call.serve($method, request, $serve));
            }
        )*};
    }
    routes! {
        rpc::admin::POLICY_GET => AdminCall::get_policy,
        rpc::admin::POLICY_LIST => |call, _| Ok(call.list_policies()),
        rpc::checks::REPORT_FALSE_POSITIVE => |call, report| call.state.take_report(report),
        rpc::keys::ERASE => AdminCall::erase,
        rpc::keys::EXPLAIN => AdminCall::explain,
        rpc::keys::OVERRIDE_LIST => AdminCall::list_overrides,
        rpc::keys::OVERRIDE_REMOVE => |call, request| call.change_overrides(&request.clone().into()).map(Into::into),
        rpc::keys::OVERRIDE_SET => AdminCall::change_overrides,
        rpc::keys::UNBLOCK => AdminCall::unblock,
        rpc::plans::CHANGE => AdminCall::change_plans,
        rpc::plans::CREDITS_CHANGE => AdminCall::change_credits,
        rpc::plans::CREDITS_CHANGE_ALL => AdminCall::change_all_credits,
        rpc::plans::CREDITS_GET => AdminCall::get_credits,
        rpc::plans::CREDITS_LIST => AdminCall::list_credits,
        rpc::plans::LIST => |call, _| call.list_plans(),
        rpc::plans::MEMBERS => AdminCall::list_members,
        rpc::plans::REVISION => AdminCall::read_revision,
        rpc::plans::SYNC => AdminCall::sync_plan,
        rpc::plans::USAGE_GET => AdminCall::get_usage,
        rpc::plans::USAGE_LIST => AdminCall::list_usage,
    }
    Err(Status::unimplemented(format!(
        "the fake cluster does not serve {path}; test this call against `quorated dev`, or change policies with \
         `FakeCluster::apply_toml`"
    )))
}

/// One attempt of a call, which runs under the cluster's lock.
pub(super) struct AdminCall<'a> {
    state: &'a mut ClusterState,
    /// The hash that all attempts of a change share.
    change: Option<Sha256>,
    is_resend: bool,
    /// Whether the call is [direct](super::Nodes::direct).
    is_direct: bool,
}

impl<'a> AdminCall<'a> {
    pub(super) fn direct(state: &'a mut ClusterState) -> Self {
        AdminCall { state, change: None, is_resend: false, is_direct: true }
    }

    pub(super) fn attempt(state: &'a mut ClusterState, path: &str, request: &Request<Bytes>) -> Self {
        let id = request.metadata().get(trailers::CHANGE_ID);
        let change = id.map(|id| Sha256::new_with_prefix(id).chain_update(path).chain_update(request.get_ref()));
        AdminCall { state, change, is_resend: request.metadata().contains_key(trailers::RESEND), is_direct: false }
    }

    fn serve<Q: Message + Default + Shaped, A: Message>(
        &mut self,
        _: rpc::Method<Q, A>,
        request: &Bytes,
        serve: fn(&mut Self, &Q) -> Reply<A>,
    ) -> Reply<Bytes> {
        Ok(serve(self, &decode(request)?)?.encode_to_vec().into())
    }

    /// Returns the shard that owns `key`. Fails if the key is too long.
    fn owner(&mut self, key: &str) -> Reply<ShardView<'_>> {
        keys::check_key(key)?;
        self.view(self.state.shard_of(key))
    }

    /// Brings a shard's time up to the present, and returns the shard.
    fn view(&mut self, shard: ShardId) -> Reply<ShardView<'_>> {
        self.apply(shard, ShardCommand::Tick)?;
        let shard = &self.state.shards[&shard.0].shard;
        Ok(ShardView { shard, now: shard.stamp(), ring: RING, table: TABLE })
    }

    /// Executes a change of `key`, unless another attempt has. Returns the first answer, and whether it is new.
    fn change_once(&mut self, key: &str, command: ShardCommand) -> Reply<(Answer, bool)> {
        let shard = self.state.shard_of(key);
        let Some(change) = self.change.clone() else { return self.apply(shard, command) };
        let (_, fingerprint) = command.keys().next().expect("a change has a key");
        let hash = change.chain_update(fingerprint.table.to_be_bytes()).finalize();
        let record = IdempotencyKey::new(std::array::from_fn(|at| hash[at]), [0; 16], Retention::key_for(CHANGE_TTL));
        let recorded = command.clone().once(record).expect("a change can have a record");
        match self.apply(shard, recorded.with_record_options(RecordOptions::new("(changes)"))) {
            // A change must work without memory for its record.
            Err(full) if full.code() == tonic::Code::ResourceExhausted => self.apply(shard, command),
            result => result,
        }
    }

    fn apply(&mut self, shard: ShardId, command: ShardCommand) -> Reply<(Answer, bool)> {
        if !self.is_direct {
            self.state.led(shard)?;
        }
        let fake_shard = self.state.shards.get_mut(&shard.0).expect("the ring names only existing shards");
        let result = fake_shard.apply(self.state.clock.stamp(), None, vec![(0, command)]).pop().ok_or_else(mismatch)?;
        match result.answer {
            Answer::Refused(refusal) => Err(refused(refusal)),
            answer => Ok((answer, result.receipt.index.0 == fake_shard.index)),
        }
    }
}

fn refused(refusal: Refusal) -> Status {
    match refusal {
        Refusal::Invalid(reason @ reasons::STALE_REVISION) => keys::refused(trailers::STALE_REVISION, reason),
        Refusal::Invalid(reason @ reasons::ERASE_NEEDS_FORCE) => keys::refused(trailers::NEEDS_FORCE, reason),
        _ if refusal.reason() == Some(reasons::Reason::RecordsFull) => Status::resource_exhausted(refusal.to_string()),
        _ => keys::refusal(&refusal_to_wire(&refusal)),
    }
}
