//! Packs commands into a frame. Used by the client.
//!
//! A column stays empty if all its elements have the default value. The most common frame, single-limit checks of cost
//! 1, therefore has only `policies`, `key_lengths` and `keys`.

use bytes::Bytes;
use quorate_core::{Cost, Epoch, FrameId, LimitOptions, Micros, PolicyId, PolicyVersion, Receipt, SessionId, ShardId};

use super::common::{encode_duration, mark_to_wire, receipt_to_wire};
use super::limit_options::{OptionList, pad_columns, window_to_wire, write_columns};
use super::requests::HAS_REQUEST;
use crate::v1::{self, operation::Operation};

/// The bit of `Frame.flags` that marks a peek.
pub(super) const PEEK: u32 = 1;
/// The flag of a peek whose denial is the answer to a check.
pub(super) const PRECHECK: u32 = 128;

/// The header of a frame: the fields that apply to all its commands.
///
/// ```
/// use quorate_core::ShardId;
/// use quorate_proto::convert::FrameHead;
/// let head = FrameHead { tag: 1, shard: ShardId(3), ..FrameHead::default() };
/// assert!(head.frame.is_none());
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FrameHead {
    /// An ID that is unique on the stream. Every answer to the frame echoes it.
    pub tag: u64,
    /// The shard that the frame is addressed to.
    pub shard: ShardId,
    /// The epoch of the topology that the client used for routing.
    pub epoch: Epoch,
    /// The version of the policy set from which the client took the policy IDs.
    pub policy_version: PolicyVersion,
    /// The frame's session and sequence number. If `None`, a retry may charge again.
    pub frame: Option<FrameId>,
    /// The longest remaining timeout among the frame's callers, or `None` for no timeout.
    pub budget: Option<Micros>,
    /// True if no part of this frame has been sent before.
    pub first: bool,
}

/// One limit of a check, with a borrowed, unhashed key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitRef<'a> {
    /// The policy.
    pub policy: PolicyId,
    /// The key, at most [`caps::KEY_BYTES`](quorate_core::caps::KEY_BYTES) long.
    pub key: &'a [u8],
    /// The number of units requested.
    pub cost: Cost,
}

/// One charge of a granted check, with a borrowed, unhashed key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChargeRef<'a> {
    /// The policy that was charged.
    pub policy: PolicyId,
    /// The key that was charged.
    pub key: &'a [u8],
    /// The number of units charged.
    pub cost: Cost,
    /// The mark from the limit's answer, if there was one.
    pub mark: Option<i128>,
}

/// Builds a frame, one command at a time. Each command needs a distinct `place` (its position in the frame) below
/// [`caps::COMMANDS_PER_FRAME`](quorate_core::caps::COMMANDS_PER_FRAME). The shard executes commands in order of
/// position.
///
/// ```
/// use quorate_core::{Cost, PolicyId, ShardId};
/// use quorate_proto::convert::{FrameHead, FramePacker, LimitRef};
/// let mut packer = FramePacker::default();
/// packer.check(0, &[LimitRef { policy: PolicyId(1), key: b"alice", cost: Cost::ONE }], false, None);
/// packer.check(1, &[LimitRef { policy: PolicyId(1), key: b"bob", cost: Cost::ONE }], false, None);
/// let frame = packer.pack(&FrameHead { tag: 7, shard: ShardId(1), ..FrameHead::default() });
/// assert_eq!(&frame.keys[..], b"alicebob");
/// assert!(frame.costs.is_empty() && frame.places.is_empty());
/// ```
#[derive(Clone, Debug, Default)]
pub struct FramePacker {
    frame: v1::Frame,
    keys: Vec<u8>,
    checks: usize,
    /// Whether the command that was added last is a check.
    ends_with_check: bool,
}

/// Appends to a column that stays empty while all values equal `default`. `len` is the number of values appended so
/// far.
pub(super) fn push<T: Clone + PartialEq>(column: &mut Vec<T>, len: usize, value: T, default: T) {
    if column.is_empty() {
        if value == default {
            return;
        }
        column.resize(len, default);
    }
    column.push(value);
}

/// Appends to a `places` column, which stays empty while the positions are 0, 1, 2 and so on.
pub(super) fn push_place(column: &mut Vec<u32>, len: usize, place: u32) {
    if column.is_empty() {
        if place as usize == len {
            return;
        }
        column.extend(0..len as u32);
    }
    column.push(place);
}

/// Returns the number of checks in a frame, assuming that its column lengths are consistent.
pub fn checks(frame: &v1::Frame) -> usize {
    if frame.limit_counts.is_empty() { frame.policies.len() } else { frame.limit_counts.len() }
}

impl FramePacker {
    /// Creates a packer with capacity for `checks` single-limit checks and `key_bytes` bytes of keys.
    pub fn with_capacity(checks: usize, key_bytes: usize) -> FramePacker {
        let (policies, key_lengths) = (Vec::with_capacity(checks), Vec::with_capacity(checks));
        let frame = v1::Frame { policies, key_lengths, ..v1::Frame::default() };
        FramePacker { frame, keys: Vec::with_capacity(key_bytes), checks: 0, ends_with_check: false }
    }

    /// Returns the number of commands added.
    pub fn len(&self) -> usize {
        self.checks + self.frame.operations.len()
    }

    /// Returns whether no command has been added.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds a check of one or more limits. If `peek` is set, nothing is charged.
    pub fn check(&mut self, place: u32, limits: &[LimitRef<'_>], peek: bool, max_delay: Option<Micros>) {
        let (frame, len) = (&mut self.frame, self.checks);
        push_place(&mut frame.places, len, place);
        push(&mut frame.limit_counts, len, limits.len() as u32, 1);
        push(&mut frame.flags, len, if peek { PEEK } else { 0 }, 0);
        push(&mut frame.max_delays_us, len, encode_duration(max_delay), 0);
        for limit in limits {
            push(&mut frame.costs, frame.policies.len(), limit.cost.get(), 1);
            frame.policies.push(limit.policy.0);
            frame.key_lengths.push(limit.key.len() as u32);
            self.keys.extend_from_slice(limit.key);
        }
        (self.checks, self.ends_with_check) = (self.checks + 1, true);
    }

    /// Adds options to each limit of the check, reservation or adjustment that was added last.
    #[inline]
    pub fn supply(&mut self, options: impl Iterator<Item = LimitOptions> + Clone) {
        if options.clone().any(|options| !options.is_empty()) {
            self.add_options(&options.collect::<OptionList>());
        }
    }

    fn add_options(&mut self, options: &[LimitOptions]) {
        let frame = &mut self.frame;
        if self.ends_with_check {
            let first = frame.policies.len() - frame.limit_counts.last().map_or(1, |count| *count as usize);
            frame.flags.resize(self.checks, 0);
            frame.flags[self.checks - 1] |= write_columns(frame, first, options);
            return;
        }
        let Some(last) = frame.operations.last_mut() else { return };
        match &mut last.operation {
            Some(Operation::Adjust(adjust)) => adjust.caller_window_us = options[0].window.map(window_to_wire),
            Some(
                Operation::Reserve(reserve)
                | Operation::ReserveWithLimits(reserve)
                | Operation::ReserveWithOptions(reserve),
            ) => {
                reserve.limits.iter_mut().zip(options).for_each(|(limit, options)| limit.add_options(*options));
                let reserve = std::mem::take(reserve);
                last.operation = Some(match reserve.limits.iter().any(v1::Limit::has_floor_or_fixed) {
                    true => Operation::ReserveWithOptions(reserve),
                    false => Operation::ReserveWithLimits(reserve),
                });
            }
            _ => {}
        }
    }

    /// Gives a request ID to the check at `place`, which must be the command that was added last.
    #[doc(hidden)]
    pub fn identify(&mut self, place: u32, request: v1::RequestId) {
        assert!(self.ends_with_check, "only a check has a request ID in a frame");
        self.frame.flags.resize(self.checks, 0);
        self.frame.flags[self.checks - 1] |= HAS_REQUEST;
        self.frame.requests.push(v1::FrameRequest { place, request: Some(request) });
    }

    /// Marks the last check, a peek, as one whose denial is the answer to a check.
    #[doc(hidden)]
    pub fn mark_precheck(&mut self) {
        let flags = &mut self.frame.flags[self.checks - 1];
        debug_assert!(*flags & PEEK != 0, "a precheck is a peek");
        *flags |= PRECHECK;
    }

    /// Adds the rollback of a granted check whose request was not admitted.
    pub fn roll_back(&mut self, place: u32, receipt: &Receipt, charges: &[ChargeRef<'_>]) {
        let refund = v1::Refund { receipt: Some(receipt_to_wire(receipt)), charges: charges_to_wire(charges) };
        self.operation(place, Operation::Rollback(refund));
    }

    /// Adds a refund of a granted check.
    pub fn refund(&mut self, place: u32, receipt: &Receipt, charges: &[ChargeRef<'_>]) {
        let refund = v1::Refund { receipt: Some(receipt_to_wire(receipt)), charges: charges_to_wire(charges) };
        self.operation(place, Operation::Refund(refund));
    }

    /// Adds a reservation: a check whose charge can be settled until `ttl` has passed. A leaky bucket may impose at most
    /// `max_delay`.
    pub fn reserve(&mut self, place: u32, limits: &[LimitRef<'_>], ttl: Micros, max_delay: Option<Micros>) {
        let max_delay_us = encode_duration(max_delay);
        self.operation(place, Operation::Reserve(v1::Reserve { max_delay_us, ..reserve_to_wire(limits, ttl) }));
    }

    /// Adds a reservation that the client will spend as a lease. The shard refuses it for a key with an override.
    pub fn lease(&mut self, place: u32, limits: &[LimitRef<'_>], ttl: Micros) {
        self.operation(place, Operation::Reserve(v1::Reserve { lease: true, ..reserve_to_wire(limits, ttl) }));
    }

    /// Adds an adjustment, which charges `units` without asking, or gives them back if they are negative.
    pub fn adjust(&mut self, place: u32, policy: PolicyId, key: &[u8], units: i64) {
        let adjust = v1::Adjust { policy: policy.0, key: Bytes::copy_from_slice(key), units, caller_window_us: None };
        self.operation(place, Operation::Adjust(adjust));
    }

    /// Adds a block of the key for `duration`.
    pub fn block(&mut self, place: u32, policy: PolicyId, key: &[u8], duration: Micros) {
        let block =
            v1::Block { policy: policy.0, key: Bytes::copy_from_slice(key), duration_us: window_to_wire(duration) };
        self.operation(place, Operation::Block(block));
    }

    /// Adds the renewal of permits that the check with `receipt` took.
    pub fn renew(&mut self, place: u32, receipt: &Receipt, charges: &[ChargeRef<'_>]) {
        let renew = v1::Refund { receipt: Some(receipt_to_wire(receipt)), charges: charges_to_wire(charges) };
        self.operation(place, Operation::Renew(renew));
    }

    /// Adds the settlement of a reservation that was made with `ttl`. `settled` pairs each charge with the units
    /// actually used.
    pub fn settle(&mut self, place: u32, receipt: &Receipt, ttl: Micros, settled: &[(ChargeRef<'_>, Cost)]) {
        let (charges, actual): (Vec<_>, Vec<_>) =
            settled.iter().map(|(charge, actual)| (*charge, actual.get())).unzip();
        let settle = v1::Settle {
            receipt: Some(receipt_to_wire(receipt)),
            charges: charges_to_wire(&charges),
            ttl_us: ttl.0,
            actual,
        };
        self.operation(place, Operation::Settle(settle));
    }

    /// Adds a reset, which discards the key's state under the policy, and reports what that held. Only `force` discards a
    /// recorded total.
    pub fn reset(&mut self, place: u32, policy: PolicyId, key: &[u8], force: bool) {
        let reset =
            v1::Reset { policy: policy.0, key: Bytes::copy_from_slice(key), report: true, report_total: true, force };
        self.operation(place, Operation::Reset(reset));
    }

    /// Adds a command that opens a session. The frame itself must not belong to a session.
    pub fn open_session(&mut self, place: u32) {
        self.operation(place, Operation::OpenSession(v1::OpenSession {}));
    }

    /// Adds a command that closes a session. The frame itself must not belong to a session.
    pub fn close_session(&mut self, place: u32, session: SessionId) {
        self.operation(place, Operation::CloseSession(v1::CloseSession { session: session.0 }));
    }

    /// Adds any operation.
    pub fn operation(&mut self, place: u32, operation: Operation) {
        self.frame.operations.push(v1::Operation { place, operation: Some(operation) });
        self.ends_with_check = false;
    }

    /// Finishes the frame with the header `head`.
    pub fn pack(mut self, head: &FrameHead) -> v1::Frame {
        pad_columns(&mut self.frame);
        let id = head.frame.as_ref();
        v1::Frame {
            tag: head.tag,
            shard: head.shard.0,
            epoch: head.epoch.0,
            policy_version: head.policy_version.0,
            session: id.map_or(0, |id| id.session.0),
            sequence: id.map_or(0, |id| id.sequence.0),
            lowest_unanswered: id.map_or(0, |id| id.lowest_unanswered.0),
            // On the wire 0 means "no timeout", so an exhausted budget is sent as 1.
            budget_us: head.budget.map_or(0, |budget| budget.0.max(1) as u64),
            keys: Bytes::from(self.keys),
            first: head.first,
            ..self.frame
        }
    }
}

fn reserve_to_wire(limits: &[LimitRef<'_>], ttl: Micros) -> v1::Reserve {
    let limit = |limit: &LimitRef<'_>| v1::Limit {
        policy: limit.policy.0,
        key: Bytes::copy_from_slice(limit.key),
        cost: limit.cost.get(),
        ..v1::Limit::default()
    };
    v1::Reserve { limits: limits.iter().map(limit).collect(), ttl_us: ttl.0, ..v1::Reserve::default() }
}

fn charges_to_wire(charges: &[ChargeRef<'_>]) -> Vec<v1::Charge> {
    let charge = |charge: &ChargeRef<'_>| v1::Charge {
        policy: charge.policy.0,
        key: Bytes::copy_from_slice(charge.key),
        cost: charge.cost.get(),
        mark: mark_to_wire(charge.mark),
    };
    charges.iter().map(charge).collect()
}
