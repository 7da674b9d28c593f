//! A frame's commands in wire format, together with the reply slot of each command.
//!
//! A [`FrameBuilder`] is filled while it waits in a [`Queue`](crate::queue::Queue). It is then sealed, and sent until
//! every command has a response or no caller waits any more. A command's position in the frame never changes; commands
//! that no caller waits for are omitted from resends.

use std::borrow::Cow;

use quorate_core::{Cost, Micros};
use quorate_proto::convert::{FrameHead, FramePacker, LimitRef, checks};
use quorate_proto::v1;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::lane::{Lane, Order};
use super::outcome::{Failure, Outcome};
use super::reply::ReplySlot;
use crate::caps;
use crate::error::Error;
use crate::time::to_micros;
use crate::types::charge::ShardCharge;
use crate::types::check_spec::{CheckSpec, Limit};

/// A command other than a check.
#[derive(Debug)]
pub(crate) enum KeyCommand<'a, 'q> {
    Refund(&'a ShardCharge),
    Rollback(&'a ShardCharge),
    Settle { part: &'a ShardCharge, ttl: Micros, actual: &'a [Cost] },
    Reserve { spec: &'a CheckSpec<'q>, ttl: Micros },
    Reset { spec: &'a CheckSpec<'q>, force: bool },
    Adjust { spec: &'a CheckSpec<'q>, units: i64 },
    Block { spec: &'a CheckSpec<'q>, duration: Micros },
    Renew(&'a ShardCharge),
}

impl KeyCommand<'_, '_> {
    /// Returns the total length of the command's keys in bytes.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            KeyCommand::Refund(part)
            | KeyCommand::Rollback(part)
            | KeyCommand::Renew(part)
            | KeyCommand::Settle { part, .. } => part.bytes(),
            KeyCommand::Reserve { spec, .. }
            | KeyCommand::Reset { spec, .. }
            | KeyCommand::Adjust { spec, .. }
            | KeyCommand::Block { spec, .. } => spec.bytes(),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct FrameBuilder {
    packer: FramePacker,
    pub(super) order: Order,
    /// The reply slots by position. An entry is `None` once its command is answered or abandoned.
    slots: Vec<Option<ReplySlot>>,
    awaited: usize,
    bytes: usize,
    /// The newest policy version that any policy ID in the frame was resolved in.
    policy_version: u64,
}

/// A frame that accepts no more commands and is ready to send.
#[derive(Debug)]
pub(crate) struct SealedFrame {
    pub(crate) lane: Lane,

    /// All commands, with the header fields for routing and sessions of an earlier attempt, if any.
    frame: v1::Frame,
    slots: Vec<Option<ReplySlot>>,
    awaited: usize,
}

/// Callbacks for commands that time out.
#[derive(Clone, Copy)]
pub(crate) struct ExpiryHooks<'a> {
    /// Called once for each command that counts as a timeout for the circuit breaker.
    pub(crate) on_overdue: &'a dyn Fn(),
    /// Creates the error for a command whose deadline has passed.
    pub(crate) error: &'a dyn Fn() -> Error,
}

impl FrameBuilder {
    /// Preallocates for `commands` commands and `bytes` bytes of keys plus a quarter, up to
    /// [`caps::FRAME_PREALLOCATION`].
    pub(crate) fn with_capacity(commands: usize, bytes: usize) -> FrameBuilder {
        let commands = (commands + commands / 4).min(caps::FRAME_PREALLOCATION.0);
        let packer = FramePacker::with_capacity(commands, (bytes + bytes / 4).min(caps::FRAME_PREALLOCATION.1));
        FrameBuilder { packer, slots: Vec::with_capacity(commands), ..FrameBuilder::default() }
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn has_space(&self, bytes: usize) -> bool {
        self.len() < caps::COMMANDS_PER_FRAME && self.bytes + bytes <= caps::FRAME_BYTES
    }

    pub(crate) fn check(&mut self, spec: &CheckSpec<'_>, version: u64, slot: ReplySlot) {
        let limits = limit_refs(spec);
        self.bytes += spec.bytes();
        let position = self.push_slot(version, slot);
        let max_delay = spec.max_delay.map(to_micros);
        self.packer.check(position, &limits, spec.peek, max_delay);
        self.packer.supply(spec.options());
        if spec.is_precheck {
            self.packer.mark_precheck();
        }
        if let Some(request) = &spec.request {
            self.packer.identify(position, v1::RequestId::clone(request));
        }
    }

    pub(crate) fn operation(&mut self, operation: &KeyCommand<'_, '_>, version: u64, slot: ReplySlot) {
        self.bytes += operation.bytes();
        let position = self.push_slot(version, slot);
        match operation {
            KeyCommand::Refund(part) => self.packer.refund(position, &part.receipt, &part.charges()),
            KeyCommand::Rollback(part) => self.packer.roll_back(position, &part.receipt, &part.charges()),
            KeyCommand::Settle { part, ttl, actual } => {
                let settled: Vec<_> = part.charges().into_iter().zip(actual.iter().copied()).collect();
                self.packer.settle(position, &part.receipt, *ttl, &settled);
            }
            KeyCommand::Renew(part) => self.packer.renew(position, &part.receipt, &part.charges()),
            KeyCommand::Reserve { spec, ttl } if spec.is_lease => self.packer.lease(position, &limit_refs(spec), *ttl),
            KeyCommand::Reserve { spec, ttl } => {
                self.packer.reserve(position, &limit_refs(spec), *ttl, spec.max_delay.map(to_micros));
                self.packer.supply(spec.options());
            }
            KeyCommand::Adjust { spec, units } => {
                for limit in &spec.limits {
                    self.packer.adjust(position, limit.policy_id(), limit.key.as_bytes(), *units);
                    self.packer.supply([limit.options].into_iter());
                }
            }
            KeyCommand::Block { spec, duration } => {
                for limit in &spec.limits {
                    self.packer.block(position, limit.policy_id(), limit.key.as_bytes(), *duration);
                }
            }
            KeyCommand::Reset { spec, force } => {
                for limit in &spec.limits {
                    self.packer.reset(position, limit.policy_id(), limit.key.as_bytes(), *force);
                }
            }
        }
    }

    fn push_slot(&mut self, version: u64, slot: ReplySlot) -> u32 {
        self.policy_version = self.policy_version.max(version);
        self.slots.push(Some(slot));
        self.awaited += 1;
        self.slots.len() as u32 - 1
    }

    /// Fails commands whose deadline has passed and drops abandoned ones. Returns the next timeout, or `None` if no
    /// command is left.
    pub(crate) fn expire(&mut self, now: Instant, hooks: ExpiryHooks<'_>) -> Option<Instant> {
        expire(&mut self.slots, &mut self.awaited, false, now, hooks)
    }

    pub(crate) fn seal(self) -> SealedFrame {
        let head =
            FrameHead { policy_version: quorate_core::PolicyVersion(self.policy_version), ..FrameHead::default() };
        SealedFrame { lane: self.order.lane, frame: self.packer.pack(&head), slots: self.slots, awaited: self.awaited }
    }
}

impl SealedFrame {
    /// Prepares an attempt, and returns whether any command is left to send. Canceled commands are dropped, unless they
    /// may have been executed and their response is needed for a refund.
    pub(crate) fn prepare(&mut self, may_have_run: bool) -> bool {
        if quorate_core::planted!(RetrySettlesNothing) && may_have_run {
            for operation in &mut self.frame.operations {
                if let Some(v1::operation::Operation::Settle(settle)) = &mut operation.operation {
                    settle.actual.fill(0);
                }
            }
        }
        self.forget_dropped(may_have_run);
        self.is_awaited()
    }

    /// Returns a wire frame of the commands that are still awaited, with the header that `set_header` fills in.
    pub(crate) fn message(&mut self, set_header: impl FnOnce(&mut v1::Frame)) -> Cow<'_, v1::Frame> {
        if self.awaited == self.slots.len() {
            set_header(&mut self.frame);
            return Cow::Borrowed(&self.frame);
        }
        let mut selected = select(&self.frame, |position| self.awaits(position));
        set_header(&mut selected);
        Cow::Owned(selected)
    }

    pub(crate) fn is_awaited(&self) -> bool {
        self.awaited > 0
    }

    /// Returns the number of awaited commands. It includes canceled ones that have not been swept yet.
    pub(crate) fn awaited(&self) -> usize {
        self.awaited
    }

    pub(crate) fn awaits(&self, position: u32) -> bool {
        matches!(self.slots.get(position as usize), Some(Some(_)))
    }

    pub(crate) fn awaited_positions(&self) -> impl Iterator<Item = u32> {
        (0..self.slots.len() as u32).filter(|position| self.awaits(*position))
    }

    /// Returns the latest deadline of the awaited commands.
    pub(crate) fn latest(&self) -> Option<Instant> {
        self.slots.iter().flatten().map(ReplySlot::deadline).max()
    }

    /// Returns the earliest timeout of the awaited commands.
    pub(crate) fn earliest(&self) -> Option<Instant> {
        self.slots.iter().flatten().map(ReplySlot::due).min()
    }

    pub(crate) fn answer(&mut self, position: u32, outcome: Outcome) {
        if let Some(slot) = self.slots.get_mut(position as usize).and_then(Option::take) {
            self.awaited -= 1;
            slot.answer(outcome);
        }
    }

    /// Fails every command that is still awaited.
    pub(crate) fn fail(&mut self, failure: impl Fn() -> Failure) {
        for slot in self.slots.iter_mut().filter_map(Option::take) {
            slot.answer(Err(failure()));
        }
        self.awaited = 0;
    }

    pub(crate) fn expire(&mut self, may_have_run: bool, now: Instant, hooks: ExpiryHooks<'_>) -> Option<Instant> {
        expire(&mut self.slots, &mut self.awaited, may_have_run, now, hooks)
    }

    fn forget_dropped(&mut self, may_have_run: bool) {
        for slot in &mut self.slots {
            if slot.as_ref().is_some_and(|slot| !slot.is_awaited(may_have_run)) {
                *slot = None;
                self.awaited -= 1;
            }
        }
    }
}

/// Fails the `slots` whose deadline has passed and drops abandoned ones. Returns the next timeout, or `None` if no slot
/// is left.
fn expire(
    slots: &mut [Option<ReplySlot>],
    awaited: &mut usize,
    may_have_run: bool,
    now: Instant,
    hooks: ExpiryHooks<'_>,
) -> Option<Instant> {
    let mut earliest = None;
    for entry in slots {
        let Some(slot) = entry else { continue };
        if slot.take_overdue(now) {
            (hooks.on_overdue)();
        }
        if may_have_run && slot.deadline() <= now {
            slot.cancel_at_deadline(hooks.error);
        }
        let is_late = slot.deadline() <= now;
        if !is_late && slot.is_awaited(may_have_run) {
            let due = slot.due();
            earliest = Some(earliest.map_or(due, |earliest: Instant| earliest.min(due)));
            continue;
        }
        *awaited -= 1;
        if let Some(slot) = entry.take()
            && is_late
        {
            slot.answer(Err(Failure::Final((hooks.error)())));
        }
    }
    earliest
}

fn limit_refs<'a>(spec: &'a CheckSpec<'_>) -> SmallVec<[LimitRef<'a>; 1]> {
    let limit =
        |limit: &'a Limit<'_>| LimitRef { policy: limit.policy_id(), key: limit.key.as_bytes(), cost: limit.units() };
    spec.limits.iter().map(limit).collect()
}

/// Returns a copy of `frame` with only the commands whose position passes `keep`. The positions are listed explicitly,
/// so they stay the same.
fn select(frame: &v1::Frame, keep: impl Fn(u32) -> bool) -> v1::Frame {
    if quorate_core::planted!(CostsOmittedAfterCancel) && !frame.costs.is_empty() {
        return select(&v1::Frame { costs: Vec::new(), ..frame.clone() }, keep);
    }
    let mut out = v1::Frame { policy_version: frame.policy_version, ..Default::default() };
    let mut keys = Vec::new();
    let (mut limit, mut key) = (0, 0);
    for at in 0..checks(frame) {
        let position = frame.places.get(at).copied().unwrap_or(at as u32);
        let count = frame.limit_counts.get(at).copied().unwrap_or(1);
        let limits = limit..limit + count as usize;
        let lengths = frame.key_lengths.get(limits.clone()).unwrap_or_default();
        let bytes: usize = lengths.iter().map(|length| *length as usize).sum();
        if keep(position) {
            out.places.push(position);
            out.limit_counts.push(count);
            copy(&mut out.flags, &frame.flags, at..at + 1);
            copy(&mut out.max_delays_us, &frame.max_delays_us, at..at + 1);
            copy(&mut out.costs, &frame.costs, limits.clone());
            out.copy_options(frame, limits.clone());
            copy(&mut out.policies, &frame.policies, limits.clone());
            out.key_lengths.extend_from_slice(lengths);
            keys.extend_from_slice(frame.keys.get(key..key + bytes).unwrap_or_default());
        }
        (limit, key) = (limits.end, key + bytes);
    }
    out.keys = keys.into();
    out.requests = frame.requests.iter().filter(|request| keep(request.place)).cloned().collect();
    out.operations = frame.operations.iter().filter(|operation| keep(operation.place)).cloned().collect();
    out
}

/// Appends `from[range]` to `to`. An empty column, which means the default for every command, stays empty.
fn copy<T: Copy>(to: &mut Vec<T>, from: &[T], range: std::ops::Range<usize>) {
    to.extend_from_slice(from.get(range).unwrap_or_default());
}
