//! The simulated network, which delays, drops and duplicates messages and breaks connections.
//!
//! A message is a closure that runs on the destination machine. A *channel* is one direction of a connection, and
//! delivers in order until it breaks. Messages queued on a broken channel are dropped, as they are when the receiver
//! dies, or they arrive late, because an operating system keeps sending buffered data whatever happens to the process.
//! All random choices come from one generator, in call order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_node::internals::disk::MemoryDisk;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::common::coverage::{Coverage, Fault};
use crate::common::layout::MachineId;

/// A message: a closure that runs on the destination machine when it arrives.
pub type Delivery = Box<dyn FnOnce() + Send>;

/// The time after which both sides close a connection that is blocked by a cut, in microseconds.
const CUT_TIMEOUT_US: i64 = 2_000_000;
/// The maximum extra delay of a message that still arrives after its connection broke, in microseconds.
const MAX_LATE_ARRIVAL_US: i64 = 3_000_000;
/// The time for which a lost message is kept, in microseconds. Dropping it at once would close its response channel,
/// but the sender must detect the loss only by a timeout.
const LOST_RETENTION_US: i64 = 20_000_000;
/// The minimum retransmission timeout of TCP on Linux, in microseconds.
const RETRANSMISSION_TIMEOUT_US: i64 = 200_000;
/// The maximum number of times that one packet is lost.
const MAX_RETRANSMISSIONS: u32 = 6;

/// A lasting condition of one direction of a link. It delays messages, and keeps their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Impairment {
    /// Every message takes this many microseconds longer.
    Delay(i64),
    /// This many packets per million are lost. Each is sent again after a timeout that doubles with every loss.
    PacketLoss(u32),
}

/// The latency and fault rates of the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NetworkProfile {
    /// The minimum latency, in microseconds.
    pub min_latency: i64,
    /// The maximum latency without an extra delay, in microseconds.
    pub max_latency: i64,
    /// The number of messages per million that are lost.
    pub loss_ppm: u32,
    /// The number of messages per million that are duplicated.
    pub duplicate_ppm: u32,
    /// The number of messages per million that get an extra delay.
    pub delay_ppm: u32,
    /// The maximum extra delay, in microseconds.
    pub max_extra_delay: i64,
}

impl NetworkProfile {
    /// A network with no loss, duplication or extra delay.
    pub const HEALTHY: NetworkProfile = NetworkProfile {
        min_latency: 100,
        max_latency: 12_000,
        loss_ppm: 0,
        duplicate_ppm: 0,
        delay_ppm: 0,
        max_extra_delay: 0,
    };
    /// A healthy network within one zone.
    pub const FAST: NetworkProfile = NetworkProfile { max_latency: 1_000, ..NetworkProfile::HEALTHY };
}

/// The ID of one direction of a connection. IDs start at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChannelId(u64);

/// A handle to the simulated network. Clones share the same network.
#[derive(Clone)]
pub struct Net(Arc<Mutex<State>>);

struct State {
    now: i64,
    random: SmallRng,
    profile: NetworkProfile,
    machines: Vec<Endpoint>,
    channels: BTreeMap<ChannelId, Channel>,
    /// The current node-to-node channel for each `(from, to)` pair.
    peers: BTreeMap<(MachineId, MachineId), ChannelId>,
    next: u64,
    cuts: BTreeMap<(MachineId, MachineId), u32>,
    impairments: BTreeMap<(MachineId, MachineId), Impairment>,
    /// For each `(asker, named)` pair with a wrong DNS record: the machine that it leads to, and the time when it ends.
    wrong_names: BTreeMap<(MachineId, MachineId), (Option<MachineId>, i64)>,
    /// Deliveries outside any channel's order (duplicates, late messages and break callbacks), by arrival time.
    unordered: BTreeMap<(i64, u64), (MachineId, u64, Delivery)>,
    /// Lost messages, each with the time at which it is dropped.
    lost: VecDeque<(i64, Delivery)>,
    coverage: Coverage,
}

#[derive(Default)]
struct Endpoint {
    boot: u64,
    up: bool,
    paused: bool,
    firewalled: bool,
    disk: Option<MemoryDisk>,
}

struct Channel {
    from: (MachineId, u64),
    to: (MachineId, u64),
    queue: VecDeque<(i64, Delivery)>,
    last: i64,
    blocked_since: Option<i64>,
    /// Whether the channel carries responses to a client.
    carries_responses: bool,
    /// The opposite direction of the connection, which breaks together with this one.
    reverse: Option<ChannelId>,
    /// The callback that runs on the receiving machine when the channel breaks.
    broken: Option<Delivery>,
}

impl Net {
    /// Creates a network of `machines` machines, all of them down.
    pub fn new(seed: u64, machines: usize, coverage: Coverage) -> Net {
        Net(Arc::new(Mutex::new(State {
            now: 0,
            random: SmallRng::seed_from_u64(seed),
            profile: NetworkProfile::HEALTHY,
            machines: (0..machines).map(|_| Endpoint::default()).collect(),
            channels: BTreeMap::new(),
            peers: BTreeMap::new(),
            next: 1,
            cuts: BTreeMap::new(),
            impairments: BTreeMap::new(),
            wrong_names: BTreeMap::new(),
            unordered: BTreeMap::new(),
            lost: VecDeque::new(),
            coverage,
        })))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the simulated time, in microseconds.
    pub fn now(&self) -> i64 {
        self.lock().now
    }

    /// Sets the latency and fault rates for all future messages.
    pub fn set_profile(&self, profile: NetworkProfile) {
        self.lock().profile = profile;
    }

    /// Marks `machine` as up and returns its boot count. Once `disk` has lost power, the machine's messages are
    /// dropped.
    pub fn start(&self, machine: MachineId, disk: Option<MemoryDisk>) -> u64 {
        let mut state = self.lock();
        let end = &mut state.machines[machine];
        (end.boot, end.up, end.paused, end.disk) = (end.boot + 1, true, false, disk);
        end.boot
    }

    /// Marks `machine` as down. Messages that it already sent may still arrive; messages to it are dropped.
    pub fn stop(&self, machine: MachineId) {
        let dropped = {
            let mut state = self.lock();
            state.machines[machine].up = false;
            let boot = state.machines[machine].boot;
            let ends: Vec<ChannelId> =
                state.channels.iter().filter(|(_, channel)| channel.to == (machine, boot)).map(|(id, _)| *id).collect();
            ends.into_iter().flat_map(|id| state.break_channel(id)).collect::<Vec<_>>()
        };
        drop(dropped);
    }

    /// Pauses or resumes delivery to `machine`.
    pub fn set_paused(&self, machine: MachineId, paused: bool) {
        self.lock().machines[machine].paused = paused;
    }

    /// Blocks messages from `from` to `to`. Cuts are counted, so each needs its own call to `heal`.
    pub fn cut(&self, from: MachineId, to: MachineId) {
        *self.lock().cuts.entry((from, to)).or_default() += 1;
    }

    /// Undoes one cut of the link from `from` to `to`.
    pub fn heal(&self, from: MachineId, to: MachineId) {
        let mut state = self.lock();
        let Some(cuts) = state.cuts.get_mut(&(from, to)) else { return };
        *cuts -= 1;
        if *cuts == 0 {
            state.cuts.remove(&(from, to));
        }
    }

    /// Sets or removes the impairment of the link from `from` to `to`.
    pub fn impair(&self, from: MachineId, to: MachineId, impairment: Option<Impairment>) {
        let mut state = self.lock();
        match impairment {
            Some(impairment) => state.impairments.insert((from, to), impairment),
            None => state.impairments.remove(&(from, to)),
        };
    }

    /// Sets whether other nodes' calls to `machine` are rejected. Responses to its own calls still arrive.
    pub fn set_firewalled(&self, machine: MachineId, firewalled: bool) {
        self.lock().machines[machine].firewalled = firewalled;
    }

    /// Returns whether other nodes' calls to `machine` are rejected.
    pub fn is_firewalled(&self, machine: MachineId) -> bool {
        self.lock().machines[machine].firewalled
    }

    /// Makes the name of machine `named` resolve to `instead`, or not at all, for `asker` until the time `until`.
    pub fn misresolve(&self, asker: MachineId, named: MachineId, instead: Option<MachineId>, until: i64) {
        self.lock().wrong_names.insert((asker, named), (instead, until));
    }

    /// Returns the machine that `asker` reaches by the name of machine `named`.
    pub fn resolve(&self, asker: MachineId, named: MachineId) -> Option<MachineId> {
        let state = self.lock();
        let wrong = state.wrong_names.get(&(asker, named)).filter(|(_, until)| state.now < *until);
        wrong.map_or(Some(named), |(instead, _)| *instead)
    }

    /// Removes all cuts, firewalls and wrong names.
    pub fn heal_all(&self) {
        let mut state = self.lock();
        state.cuts.clear();
        state.wrong_names.clear();
        state.machines.iter_mut().for_each(|end| end.firewalled = false);
    }

    /// Opens a connection and returns its request and response channels, or `None` if either machine is down.
    pub fn connect(&self, from: MachineId, to: MachineId) -> Option<(ChannelId, ChannelId)> {
        let mut state = self.lock();
        if !state.machines[to].up || !state.machines[from].up {
            return None;
        }
        let (requests, responses) = (state.channel(from, to), state.channel(to, from));
        state.channels.get_mut(&requests)?.reverse = Some(responses);
        let channel = state.channels.get_mut(&responses)?;
        (channel.reverse, channel.carries_responses) = (Some(requests), true);
        Some((requests, responses))
    }

    /// Returns whether the channel has not broken yet. A channel that is blocked by a cut stays open until it times
    /// out.
    pub fn is_open(&self, channel: ChannelId) -> bool {
        self.lock().channels.contains_key(&channel)
    }

    /// Sets the callback that runs on the receiving machine when the channel breaks.
    pub fn on_break(&self, channel: ChannelId, delivery: Delivery) {
        let left = match self.lock().channels.get_mut(&channel) {
            Some(channel) => channel.broken.replace(delivery),
            None => Some(delivery),
        };
        drop(left);
    }

    /// Sends a message on a client connection. A loss breaks the connection, because a stream cannot skip a message.
    pub fn stream(&self, channel: ChannelId, delivery: Delivery) {
        let dropped = self.lock().stream(channel, delivery);
        drop(dropped);
    }

    /// Closes the connection that `channel` belongs to.
    pub fn hang_up(&self, channel: ChannelId) {
        let dropped = self.lock().break_channel(channel);
        drop(dropped);
    }

    /// Breaks every connection that `machine` has opened.
    pub fn break_connections_of(&self, machine: MachineId) {
        let opened: Vec<ChannelId> =
            self.lock().channels.iter().filter(|(_, channel)| channel.from.0 == machine).map(|(id, _)| *id).collect();
        opened.into_iter().for_each(|channel| self.hang_up(channel));
    }

    /// Sends a message to another node. Returns false if the destination is down, like a refused connection. `copy`
    /// builds the extra delivery for a message that is duplicated or arrives late.
    pub fn send(
        &self,
        from: MachineId,
        to: MachineId,
        delivery: Delivery,
        copy: impl FnOnce() -> Option<Delivery>,
    ) -> bool {
        let (sent, dropped) = self.lock().send(from, to, delivery, copy);
        drop(dropped);
        sent
    }

    /// Advances the network to `now` and returns the messages that have arrived, in order.
    pub fn advance(&self, now: i64) -> Vec<(MachineId, Delivery)> {
        let (arrived, dropped) = self.lock().advance(now);
        drop(dropped);
        arrived
    }
}

impl State {
    fn channel(&mut self, from: MachineId, to: MachineId) -> ChannelId {
        let id = ChannelId(self.next);
        self.next += 1;
        let ends = ((from, self.machines[from].boot), (to, self.machines[to].boot));
        let channel = Channel {
            from: ends.0,
            to: ends.1,
            queue: VecDeque::new(),
            last: 0,
            blocked_since: None,
            carries_responses: false,
            reverse: None,
            broken: None,
        };
        self.channels.insert(id, channel);
        id
    }

    fn chance(&mut self, per_million: u32) -> bool {
        per_million > 0 && self.random.random_range(0..1_000_000) < per_million
    }

    /// Draws the arrival time of a message that is sent now.
    fn arrival(&mut self) -> i64 {
        let NetworkProfile { min_latency, max_latency, delay_ppm, max_extra_delay, .. } = self.profile;
        let mut arrival = self.now + self.random.random_range(min_latency..=max_latency);
        if max_extra_delay > 0 && self.chance(delay_ppm) {
            self.coverage.count(Fault::MessageDelayed);
            arrival += self.random.random_range(0..=max_extra_delay);
        }
        arrival
    }

    /// Returns whether the machine is still in the given boot and has power.
    fn can_send(&self, (machine, boot): (MachineId, u64)) -> bool {
        let end = &self.machines[machine];
        end.up && end.boot == boot && !end.disk.as_ref().is_some_and(MemoryDisk::is_dead)
    }

    /// Draws the delay that an impairment adds to a message on the channel, in microseconds.
    fn impairment_delay(&mut self, id: ChannelId) -> i64 {
        let Some(channel) = self.channels.get(&id) else { return 0 };
        match self.impairments.get(&(channel.from.0, channel.to.0)).copied() {
            None => 0,
            Some(Impairment::Delay(delay)) => delay,
            Some(Impairment::PacketLoss(ppm)) => {
                let losses = (0..MAX_RETRANSMISSIONS).take_while(|_| self.chance(ppm));
                losses.map(|earlier| RETRANSMISSION_TIMEOUT_US << earlier).sum()
            }
        }
    }

    fn enqueue(&mut self, id: ChannelId, delivery: Delivery) {
        let arrival = self.arrival() + self.impairment_delay(id);
        if let Some(channel) = self.channels.get_mut(&id) {
            channel.last = channel.last.max(arrival);
            let at = channel.last;
            channel.queue.push_back((at, delivery));
        }
    }

    #[must_use]
    fn stream(&mut self, id: ChannelId, delivery: Delivery) -> Vec<Delivery> {
        let Some(channel) = self.channels.get(&id) else { return vec![delivery] };
        if !self.can_send(channel.from) {
            return vec![delivery];
        }
        let breaks = self.chance(self.profile.loss_ppm);
        self.enqueue(id, delivery);
        if breaks {
            self.coverage.count(Fault::StreamBroken);
            return self.break_channel(id);
        }
        Vec::new()
    }

    #[must_use]
    fn send(
        &mut self,
        from: MachineId,
        to: MachineId,
        delivery: Delivery,
        copy: impl FnOnce() -> Option<Delivery>,
    ) -> (bool, Vec<Delivery>) {
        let sender = (from, self.machines[from].boot);
        if !self.can_send(sender) {
            return (true, vec![delivery]);
        }
        if !self.machines[to].up {
            return (false, vec![delivery]);
        }
        if self.chance(self.profile.loss_ppm) {
            if self.random.random()
                && let Some(late) = copy()
            {
                let mut dropped = self.deliver_late(from, to, late);
                dropped.push(delivery);
                return (true, dropped);
            }
            self.coverage.count(Fault::MessageLost);
            self.lost.push_back((self.now + LOST_RETENTION_US, delivery));
            return (true, Vec::new());
        }
        if self.chance(self.profile.duplicate_ppm)
            && let Some(copy) = copy()
        {
            self.coverage.count(Fault::MessageDuplicated);
            let late = self.random.random_range(0..200_000);
            let (arrival, boot) = (self.arrival() + late, self.machines[to].boot);
            self.next += 1;
            self.unordered.insert((arrival, self.next), (to, boot, copy));
        }
        let current = self.peers.get(&(from, to)).copied();
        let is_current = |channel: &Channel| channel.from == sender && channel.to == (to, self.machines[to].boot);
        let id = match current.filter(|id| self.channels.get(id).is_some_and(is_current)) {
            Some(id) => id,
            None => {
                let id = self.channel(from, to);
                self.peers.insert((from, to), id);
                id
            }
        };
        self.enqueue(id, delivery);
        (true, Vec::new())
    }

    /// Breaks the channel between two nodes but still delivers `last`, late. Callers that wait on the channel fail at
    /// once, and `last` may arrive after messages that are sent later on a new channel.
    #[must_use]
    fn deliver_late(&mut self, from: MachineId, to: MachineId, last: Delivery) -> Vec<Delivery> {
        self.coverage.count(Fault::CallArrivedLate);
        let arrival = self.arrival() + self.random.random_range(0..MAX_LATE_ARRIVAL_US);
        self.next += 1;
        self.unordered.insert((arrival, self.next), (to, self.machines[to].boot, last));
        self.peers.remove(&(from, to)).map(|channel| self.break_channel(channel)).unwrap_or_default()
    }

    /// Removes a channel and its opposite direction, and schedules their break callbacks. Returns the undelivered
    /// messages, which the caller must drop after releasing the lock.
    #[must_use]
    fn break_channel(&mut self, id: ChannelId) -> Vec<Delivery> {
        let mut dropped = Vec::new();
        let Some(channel) = self.channels.remove(&id) else { return dropped };
        if channel.carries_responses {
            self.coverage.add(Fault::ResponseLost, channel.queue.len() as u64);
        }
        let mut arrival = self.arrival();
        let mut last = Vec::new();
        let end = &self.machines[channel.to.0];
        let can_receive = channel.reverse.is_some() && !channel.carries_responses && end.up && end.boot == channel.to.1;
        if can_receive && !channel.queue.is_empty() && self.random.random_range(0..2) == 0 {
            self.coverage.count(Fault::FrameArrivedLate);
            arrival += self.random.random_range(0..MAX_LATE_ARRIVAL_US);
            last.extend(channel.queue.into_iter().map(|(_, delivery)| delivery));
        } else {
            dropped.extend(channel.queue.into_iter().map(|(_, delivery)| delivery));
        }
        for delivery in last.into_iter().chain(channel.broken) {
            self.next += 1;
            self.unordered.insert((arrival, self.next), (channel.to.0, channel.to.1, delivery));
        }
        if let Some(reverse) = channel.reverse {
            dropped.extend(self.break_channel(reverse));
        }
        dropped
    }

    fn advance(&mut self, now: i64) -> (Vec<(MachineId, Delivery)>, Vec<Delivery>) {
        self.now = now;
        let (mut arrived, mut dropped) = (Vec::new(), Vec::new());
        while self.lost.front().is_some_and(|(until, _)| *until <= now) {
            dropped.extend(self.lost.pop_front().map(|(_, delivery)| delivery));
        }
        let mut ready: Vec<(i64, u64, MachineId, Delivery)> = Vec::new();
        let mut broken = BTreeSet::new();
        let (machines, cuts) = (&self.machines, &self.cuts);
        for (id, channel) in &mut self.channels {
            let ((from, _), (to, boot)) = (channel.from, channel.to);
            let end = &machines[to];
            if !end.up || end.boot != boot {
                broken.insert(*id);
                continue;
            }
            if channel.queue.front().is_none_or(|(arrival, _)| *arrival > now) {
                continue;
            }
            if cuts.contains_key(&(from, to)) {
                let since = *channel.blocked_since.get_or_insert(now);
                if now - since > CUT_TIMEOUT_US {
                    broken.insert(*id);
                }
                continue;
            }
            if end.paused {
                continue;
            }
            channel.blocked_since = None;
            while let Some((arrival, delivery)) = channel.queue.pop_front_if(|(arrival, _)| *arrival <= now) {
                ready.push((arrival, id.0, to, delivery));
            }
        }
        for id in broken {
            dropped.extend(self.break_channel(id));
        }
        let mut later = Vec::new();
        while let Some(entry) = self.unordered.first_entry().filter(|entry| entry.key().0 <= now) {
            let ((arrival, number), (to, boot, delivery)) = entry.remove_entry();
            let end = &self.machines[to];
            match (end.up && end.boot == boot, end.paused) {
                (false, _) => dropped.push(delivery),
                (true, true) => later.push(((now + 10_000, number), (to, boot, delivery))),
                (true, false) => ready.push((arrival, number, to, delivery)),
            }
        }
        self.unordered.extend(later);
        ready.sort_by_key(|(arrival, channel, _, _)| (*arrival, *channel));
        arrived.extend(ready.into_iter().map(|(_, _, to, delivery)| (to, delivery)));
        (arrived, dropped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_message_arrives_after_later_ones_and_without_response() {
        let coverage = Coverage::default();
        let net = Net::new(1, 2, coverage.clone());
        (0..2).for_each(|machine| _ = net.start(machine, None));
        let arrived: Arc<Mutex<Vec<&str>>> = Arc::default();
        let message = |text: &'static str| -> Delivery {
            let arrived = Arc::clone(&arrived);
            Box::new(move || arrived.lock().unwrap().push(text))
        };
        net.set_profile(NetworkProfile { loss_ppm: 1_000_000, ..NetworkProfile::HEALTHY });
        while coverage.times(Fault::CallArrivedLate) == 0 {
            net.send(0, 1, message("original"), || Some(message("late copy")));
        }
        net.set_profile(NetworkProfile::HEALTHY);
        net.send(0, 1, message("next"), || None);
        for now in (0..MAX_LATE_ARRIVAL_US + 100_000).step_by(8_000) {
            net.advance(now).into_iter().for_each(|(_, delivery)| delivery());
        }
        assert_eq!(*arrived.lock().unwrap(), ["next", "late copy"]);
    }
}
