//! The simulated network, which delays, drops and duplicates messages and breaks connections.
//!
//! A message is a closure that runs on the destination machine. A *channel* is one direction of a connection, and
//! delivers in order until it breaks. Messages queued on a broken channel are dropped, as they are when the receiver
//! dies, or they arrive late, because an operating system keeps sending buffered data whatever happens to the process.
//! All random choices come from one generator, in call order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_node::disk::MemoryDisk;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::fired::{Fault, Fired};

/// The index of a machine.
pub type Machine = usize;

/// A message: a closure that runs on the destination machine when it arrives.
pub type Deed = Box<dyn FnOnce() + Send>;

/// The time after which both sides close a connection that is blocked by a cut, in microseconds.
const GIVE_UP: i64 = 2_000_000;
/// The maximum extra delay of a message that still arrives after its connection broke, in microseconds.
const STRAGGLES: i64 = 3_000_000;
/// The time for which a lost message is kept, in microseconds. Dropping it at once would close its response channel,
/// but the sender must detect the loss only by a timeout.
const LIMBO: i64 = 20_000_000;

/// The latency and fault rates of the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Weather {
    /// The minimum latency, in microseconds.
    pub least: i64,
    /// The maximum latency without an extra delay, in microseconds.
    pub most: i64,
    /// The number of messages per million that are lost.
    pub loss: u32,
    /// The number of messages per million that are duplicated.
    pub twice: u32,
    /// The number of messages per million that get an extra delay.
    pub delays: u32,
    /// The maximum extra delay, in microseconds.
    pub late: i64,
}

impl Weather {
    /// A network with no loss, duplication or extra delay.
    pub const FAIR: Weather = Weather { least: 100, most: 12_000, loss: 0, twice: 0, delays: 0, late: 0 };
}

/// The ID of one direction of a connection. IDs start at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LaneId(u64);

/// A handle to the simulated network. Clones share the same network.
#[derive(Clone)]
pub struct Net(Arc<Mutex<State>>);

struct State {
    now: i64,
    random: SmallRng,
    weather: Weather,
    machines: Vec<End>,
    lanes: BTreeMap<LaneId, Lane>,
    /// The current node-to-node channel for each `(from, to)` pair.
    peers: BTreeMap<(Machine, Machine), LaneId>,
    next: u64,
    cuts: BTreeMap<(Machine, Machine), u32>,
    /// Deliveries outside any channel's order (duplicates, late messages and break callbacks), by arrival time.
    stray: BTreeMap<(i64, u64), (Machine, u64, Deed)>,
    /// Lost messages, each with the time at which it is dropped.
    limbo: VecDeque<(i64, Deed)>,
    fired: Fired,
}

#[derive(Default)]
struct End {
    boot: u64,
    up: bool,
    asleep: bool,
    firewalled: bool,
    disk: Option<MemoryDisk>,
}

struct Lane {
    from: (Machine, u64),
    to: (Machine, u64),
    queue: VecDeque<(i64, Deed)>,
    last: i64,
    stuck: Option<i64>,
    /// Whether the channel carries responses to a client.
    answers: bool,
    /// The opposite direction of the connection, which breaks together with this one.
    twin: Option<LaneId>,
    /// The callback that runs on the receiving machine when the channel breaks.
    broken: Option<Deed>,
}

impl Net {
    /// Creates a network of `machines` machines, all of them down.
    pub fn new(seed: u64, machines: usize, fired: Fired) -> Net {
        Net(Arc::new(Mutex::new(State {
            now: 0,
            random: SmallRng::seed_from_u64(seed),
            weather: Weather::FAIR,
            machines: (0..machines).map(|_| End::default()).collect(),
            lanes: BTreeMap::new(),
            peers: BTreeMap::new(),
            next: 1,
            cuts: BTreeMap::new(),
            stray: BTreeMap::new(),
            limbo: VecDeque::new(),
            fired,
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
    pub fn set_weather(&self, weather: Weather) {
        self.lock().weather = weather;
    }

    /// Marks `machine` as up and returns its boot count. Once `disk` has lost power, the machine's messages are
    /// dropped.
    pub fn start(&self, machine: Machine, disk: Option<MemoryDisk>) -> u64 {
        let mut state = self.lock();
        let end = &mut state.machines[machine];
        (end.boot, end.up, end.asleep, end.disk) = (end.boot + 1, true, false, disk);
        end.boot
    }

    /// Marks `machine` as down. Messages that it already sent may still arrive; messages to it are dropped.
    pub fn stop(&self, machine: Machine) {
        let dropped = {
            let mut state = self.lock();
            state.machines[machine].up = false;
            let boot = state.machines[machine].boot;
            let ends: Vec<LaneId> =
                state.lanes.iter().filter(|(_, lane)| lane.to == (machine, boot)).map(|(id, _)| *id).collect();
            ends.into_iter().flat_map(|id| state.break_lane(id)).collect::<Vec<_>>()
        };
        drop(dropped);
    }

    /// Pauses or resumes delivery to `machine`.
    pub fn set_asleep(&self, machine: Machine, asleep: bool) {
        self.lock().machines[machine].asleep = asleep;
    }

    /// Blocks messages from `from` to `to`. Cuts are counted, so each needs its own call to `heal`.
    pub fn cut(&self, from: Machine, to: Machine) {
        *self.lock().cuts.entry((from, to)).or_default() += 1;
    }

    /// Undoes one cut of the link from `from` to `to`.
    pub fn heal(&self, from: Machine, to: Machine) {
        let mut state = self.lock();
        let Some(cuts) = state.cuts.get_mut(&(from, to)) else { return };
        *cuts -= 1;
        if *cuts == 0 {
            state.cuts.remove(&(from, to));
        }
    }

    /// Sets whether other nodes' calls to `machine` are rejected. Responses to its own calls still arrive.
    pub fn set_firewalled(&self, machine: Machine, firewalled: bool) {
        self.lock().machines[machine].firewalled = firewalled;
    }

    /// Returns whether other nodes' calls to `machine` are rejected.
    pub fn is_firewalled(&self, machine: Machine) -> bool {
        self.lock().machines[machine].firewalled
    }

    /// Removes all cuts and firewalls.
    pub fn heal_all(&self) {
        let mut state = self.lock();
        state.cuts.clear();
        state.machines.iter_mut().for_each(|end| end.firewalled = false);
    }

    /// Opens a connection and returns its request and response channels, or `None` if either machine is down.
    pub fn connect(&self, from: Machine, to: Machine) -> Option<(LaneId, LaneId)> {
        let mut state = self.lock();
        if !state.machines[to].up || !state.machines[from].up {
            return None;
        }
        let (there, back) = (state.lane(from, to), state.lane(to, from));
        state.lanes.get_mut(&there)?.twin = Some(back);
        let lane = state.lanes.get_mut(&back)?;
        (lane.twin, lane.answers) = (Some(there), true);
        Some((there, back))
    }

    /// Returns whether the channel has not broken yet. A channel that is blocked by a cut stays open until it times
    /// out.
    pub fn is_open(&self, lane: LaneId) -> bool {
        self.lock().lanes.contains_key(&lane)
    }

    /// Sets the callback that runs on the receiving machine when the channel breaks.
    pub fn on_break(&self, lane: LaneId, deed: Deed) {
        let left = match self.lock().lanes.get_mut(&lane) {
            Some(lane) => lane.broken.replace(deed),
            None => Some(deed),
        };
        drop(left);
    }

    /// Sends a message on a client connection. A loss breaks the connection, because a stream cannot skip a message.
    pub fn stream(&self, lane: LaneId, deed: Deed) {
        let dropped = self.lock().stream(lane, deed);
        drop(dropped);
    }

    /// Closes the connection that `channel` belongs to.
    pub fn hang_up(&self, lane: LaneId) {
        let dropped = self.lock().break_lane(lane);
        drop(dropped);
    }

    /// Sends a message to another node. Returns false if the destination is down, like a refused connection. `copy`
    /// builds the extra delivery for a message that is duplicated or arrives late.
    pub fn send(&self, from: Machine, to: Machine, deed: Deed, copy: impl FnOnce() -> Option<Deed>) -> bool {
        let (sent, dropped) = self.lock().send(from, to, deed, copy);
        drop(dropped);
        sent
    }

    /// Advances the network to `now` and returns the messages that have arrived, in order.
    pub fn pass(&self, now: i64) -> Vec<(Machine, Deed)> {
        let (arrived, dropped) = self.lock().pass(now);
        drop(dropped);
        arrived
    }
}

impl State {
    fn lane(&mut self, from: Machine, to: Machine) -> LaneId {
        let id = LaneId(self.next);
        self.next += 1;
        let ends = ((from, self.machines[from].boot), (to, self.machines[to].boot));
        let lane = Lane {
            from: ends.0,
            to: ends.1,
            queue: VecDeque::new(),
            last: 0,
            stuck: None,
            answers: false,
            twin: None,
            broken: None,
        };
        self.lanes.insert(id, lane);
        id
    }

    fn chance(&mut self, of_a_million: u32) -> bool {
        of_a_million > 0 && self.random.random_range(0..1_000_000) < of_a_million
    }

    /// Draws the arrival time of a message that is sent now.
    fn due(&mut self) -> i64 {
        let Weather { least, most, delays, late, .. } = self.weather;
        let mut due = self.now + self.random.random_range(least..=most);
        if late > 0 && self.chance(delays) {
            self.fired.count(Fault::MessageDelayed);
            due += self.random.random_range(0..=late);
        }
        due
    }

    /// Returns whether the machine is still in the given boot and has power.
    fn can_send(&self, (machine, boot): (Machine, u64)) -> bool {
        let end = &self.machines[machine];
        end.up && end.boot == boot && !end.disk.as_ref().is_some_and(MemoryDisk::is_dead)
    }

    fn put(&mut self, id: LaneId, deed: Deed) {
        let due = self.due();
        if let Some(lane) = self.lanes.get_mut(&id) {
            lane.last = lane.last.max(due);
            let at = lane.last;
            lane.queue.push_back((at, deed));
        }
    }

    #[must_use]
    fn stream(&mut self, id: LaneId, deed: Deed) -> Vec<Deed> {
        let Some(lane) = self.lanes.get(&id) else { return vec![deed] };
        if !self.can_send(lane.from) {
            return vec![deed];
        }
        let breaks = self.chance(self.weather.loss);
        self.put(id, deed);
        if breaks {
            self.fired.count(Fault::StreamBroken);
            return self.break_lane(id);
        }
        Vec::new()
    }

    #[must_use]
    fn send(
        &mut self,
        from: Machine,
        to: Machine,
        deed: Deed,
        copy: impl FnOnce() -> Option<Deed>,
    ) -> (bool, Vec<Deed>) {
        let sender = (from, self.machines[from].boot);
        if !self.can_send(sender) {
            return (true, vec![deed]);
        }
        if !self.machines[to].up {
            return (false, vec![deed]);
        }
        if self.chance(self.weather.loss) {
            if self.random.random()
                && let Some(late) = copy()
            {
                let mut dropped = self.straggle(from, to, late);
                dropped.push(deed);
                return (true, dropped);
            }
            self.fired.count(Fault::MessageLost);
            self.limbo.push_back((self.now + LIMBO, deed));
            return (true, Vec::new());
        }
        if self.chance(self.weather.twice)
            && let Some(copy) = copy()
        {
            self.fired.count(Fault::MessageTwice);
            let late = self.random.random_range(0..200_000);
            let (due, boot) = (self.due() + late, self.machines[to].boot);
            self.next += 1;
            self.stray.insert((due, self.next), (to, boot, copy));
        }
        let current = self.peers.get(&(from, to)).copied();
        let fits = |lane: &Lane| lane.from == sender && lane.to == (to, self.machines[to].boot);
        let id = match current.filter(|id| self.lanes.get(id).is_some_and(fits)) {
            Some(id) => id,
            None => {
                let id = self.lane(from, to);
                self.peers.insert((from, to), id);
                id
            }
        };
        self.put(id, deed);
        (true, Vec::new())
    }

    /// Breaks the channel between two nodes but still delivers `last`, late. Callers that wait on the channel fail at
    /// once, and `last` may arrive after messages that are sent later on a new channel.
    #[must_use]
    fn straggle(&mut self, from: Machine, to: Machine, last: Deed) -> Vec<Deed> {
        self.fired.count(Fault::CallStraggled);
        let due = self.due() + self.random.random_range(0..STRAGGLES);
        self.next += 1;
        self.stray.insert((due, self.next), (to, self.machines[to].boot, last));
        self.peers.remove(&(from, to)).map(|lane| self.break_lane(lane)).unwrap_or_default()
    }

    /// Removes a channel and its opposite direction, and schedules their break callbacks. Returns the undelivered
    /// messages, which the caller must drop after releasing the lock.
    #[must_use]
    fn break_lane(&mut self, id: LaneId) -> Vec<Deed> {
        let mut dropped = Vec::new();
        let Some(lane) = self.lanes.remove(&id) else { return dropped };
        if lane.answers {
            self.fired.add(Fault::AnswerLost, lane.queue.len() as u64);
        }
        let mut due = self.due();
        let mut last = Vec::new();
        let end = &self.machines[lane.to.0];
        let heard = lane.twin.is_some() && !lane.answers && end.up && end.boot == lane.to.1;
        if heard && !lane.queue.is_empty() && self.random.random_range(0..2) == 0 {
            self.fired.count(Fault::FrameStraggled);
            due += self.random.random_range(0..STRAGGLES);
            last.extend(lane.queue.into_iter().map(|(_, deed)| deed));
        } else {
            dropped.extend(lane.queue.into_iter().map(|(_, deed)| deed));
        }
        for deed in last.into_iter().chain(lane.broken) {
            self.next += 1;
            self.stray.insert((due, self.next), (lane.to.0, lane.to.1, deed));
        }
        if let Some(twin) = lane.twin {
            dropped.extend(self.break_lane(twin));
        }
        dropped
    }

    fn pass(&mut self, now: i64) -> (Vec<(Machine, Deed)>, Vec<Deed>) {
        self.now = now;
        let (mut arrived, mut dropped) = (Vec::new(), Vec::new());
        while self.limbo.front().is_some_and(|(until, _)| *until <= now) {
            dropped.extend(self.limbo.pop_front().map(|(_, deed)| deed));
        }
        let mut ready: Vec<(i64, u64, Machine, Deed)> = Vec::new();
        let mut broken = BTreeSet::new();
        let (machines, cuts) = (&self.machines, &self.cuts);
        for (id, lane) in &mut self.lanes {
            let ((from, _), (to, boot)) = (lane.from, lane.to);
            let end = &machines[to];
            if !end.up || end.boot != boot {
                broken.insert(*id);
                continue;
            }
            if lane.queue.front().is_none_or(|(due, _)| *due > now) {
                continue;
            }
            if cuts.contains_key(&(from, to)) {
                let since = *lane.stuck.get_or_insert(now);
                if now - since > GIVE_UP {
                    broken.insert(*id);
                }
                continue;
            }
            if end.asleep {
                continue;
            }
            lane.stuck = None;
            while let Some((due, deed)) = lane.queue.pop_front_if(|(due, _)| *due <= now) {
                ready.push((due, id.0, to, deed));
            }
        }
        for id in broken {
            dropped.extend(self.break_lane(id));
        }
        let mut later = Vec::new();
        while let Some(entry) = self.stray.first_entry().filter(|entry| entry.key().0 <= now) {
            let ((due, number), (to, boot, deed)) = entry.remove_entry();
            let end = &self.machines[to];
            match (end.up && end.boot == boot, end.asleep) {
                (false, _) => dropped.push(deed),
                (true, true) => later.push(((now + 10_000, number), (to, boot, deed))),
                (true, false) => ready.push((due, number, to, deed)),
            }
        }
        self.stray.extend(later);
        ready.sort_by_key(|(due, lane, _, _)| (*due, *lane));
        arrived.extend(ready.into_iter().map(|(_, _, to, deed)| (to, deed)));
        (arrived, dropped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_message_arrives_after_later_ones_and_without_response() {
        let fired = Fired::default();
        let net = Net::new(1, 2, fired.clone());
        (0..2).for_each(|machine| _ = net.start(machine, None));
        let came: Arc<Mutex<Vec<&str>>> = Arc::default();
        let says = |what: &'static str| -> Deed {
            let came = Arc::clone(&came);
            Box::new(move || came.lock().unwrap().push(what))
        };
        net.set_weather(Weather { loss: 1_000_000, ..Weather::FAIR });
        while fired.times(Fault::CallStraggled) == 0 {
            net.send(0, 1, says("original"), || Some(says("late copy")));
        }
        net.set_weather(Weather::FAIR);
        net.send(0, 1, says("next"), || None);
        for now in (0..STRAGGLES + 100_000).step_by(8_000) {
            net.pass(now).into_iter().for_each(|(_, deed)| deed());
        }
        assert_eq!(*came.lock().unwrap(), ["next", "late copy"]);
    }
}
