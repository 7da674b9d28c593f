//! *Bounded*: a log does not grow for ever. What a snapshot covers is taken away once two more have followed it; one is not always
//! enough, as a leader that is about to send something of it leaves it there, and has forgotten it when another leads. And another
//! snapshot follows before there is much more in the log than there would be in it.
//!
//! Nor does a shard hold more than it may, however many keys are asked about; and where there is room, nobody is refused for want of it, and
//! no key is thrown out. What waits for a shard is bounded as well: a batch is all that waited at one moment, so none is longer
//! than the queue.

use std::collections::BTreeMap;

use quorate_client::ErrorKind;
use quorate_core::{Algorithm, Batch, Command, Limit, Shard, ShardId};
use quorate_proto::v1::ReplicaStatus;

use super::whole::Whole;
use super::{Found, Logs};
use crate::history::{Op, Outcome};

/// How often a replica is looked at before what should be gone has to be: some ten seconds.
const LOOKS: u64 = 200;
/// What follows sooner is no other snapshot: the node may not have looked at the log in between.
const APART: u64 = 60;

/// What was seen of one replica's log since its node was started.
#[derive(Debug, Default)]
pub struct Shortened {
    looks: u64,
    /// How far each snapshot goes, and when it was first seen.
    snapshots: Vec<(u64, u64)>,
    /// That it does not get shorter is said once.
    told: bool,
}

impl Shortened {
    /// Its newest snapshot goes up to there, and so much of its log is gone.
    pub fn look(&mut self, snapshot: u64, purged: u64) -> Found {
        self.looks += 1;
        let (newest, since) = self.snapshots.last().copied().unwrap_or_default();
        if newest < snapshot && (since == 0 || since + APART < self.looks) {
            self.snapshots.push((snapshot, self.looks));
        }
        let followed = self.snapshots.windows(3).filter(|three| three[2].1 + LOOKS < self.looks);
        match followed.map(|three| three[0].0).next_back() {
            Some(index) if purged < index && !std::mem::replace(&mut self.told, true) => Err(format!(
                "it holds what follows {purged}, and a snapshot has long gone up to {index}, and two further"
            )),
            _ => Ok(()),
        }
    }
}

/// Bytes that a log may have beside its state's: here a snapshot is taken after some 100 KiB.
const ROOM: u64 = 192 << 10;
/// What an entry counts besides its own bytes, as memory holds where it stands: so small ones are bounded as well.
const ENTRY: u64 = 1 << 10;
/// The most that a key takes of a snapshot, and a session.
const KEY: u64 = 64;
const SESSION: u64 = 1 << 10;
/// More entries than a replica that keeps up has yet to apply.
const UNDER_WAY: u64 = 32;

/// What was seen of one replica's log growing since its node was started.
#[derive(Debug, Default)]
pub struct Grown {
    /// How far the newest snapshot goes, and the least that the log was since it was taken.
    since: Option<(u64, u64)>,
    /// For how many looks it has had too many.
    long: u64,
}

impl Grown {
    /// The replica says that of itself, and its log has so many entries. No disk is full or slow for as long as a snapshot is waited for here.
    pub fn look(&mut self, replica: &ReplicaStatus, entries: u64) -> Found {
        let (snapshot, size) = (replica.snapshot_index, replica.log_bytes + ENTRY * entries);
        let least = self.since.filter(|(before, _)| *before == snapshot).map_or(size, |(_, least)| least.min(size));
        self.since = Some((snapshot, least));
        let is_long = size - least > ROOM + KEY * replica.keys + SESSION * replica.sessions;
        // No snapshot can cover what is not known to be committed: its time runs from when that is.
        if is_long && replica.last_index > replica.applied_index + UNDER_WAY {
            return Ok(());
        }
        self.long = if is_long { self.long + 1 } else { 0 };
        if self.long != LOOKS {
            return Ok(());
        }
        Err(format!(
            "it has grown by {} bytes, each entry counted as {ENTRY} more, since the snapshot up to {snapshot}, and no other is taken of {} keys",
            size - least,
            replica.keys
        ))
    }
}

/// Bytes that a check may add to sliding logs when there is hardly any room left for them: far more than it does.
const LAST_LOGGED: u64 = 1 << 10;

/// Whether a shard holds no more than it may.
pub fn holds(shard: &Shard) -> Found {
    let (usage, bounds) = (shard.usage(), shard.bounds());
    let is_within = usage.keys + usage.resets <= bounds.keys
        && usage.log_bytes <= bounds.log_bytes + LAST_LOGGED
        && usage.sessions <= bounds.sessions
        && usage.session_bytes <= bounds.session_bytes;
    if is_within { Ok(()) } else { Err(format!("it holds {usage:?}, and may hold {bounds:?}")) }
}

/// Whether a shard has room for all that an entry may add: then it refuses nobody for want of any, and throws no key out. False rather too
/// often.
pub fn fits(shard: &Shard, batch: &Batch) -> bool {
    let grows_log = |limit: &Limit| {
        let policy = shard.policies().get(limit.policy);
        policy.is_none_or(|policy| matches!(policy.algorithm, Algorithm::SlidingLog { .. }))
    };
    let usage = shard.usage();
    let mut keys = usage.keys + usage.resets;
    for (_, command) in batch.groups.iter().flat_map(|group| &group.commands) {
        match command {
            Command::Check(check) if !check.limits.iter().any(grows_log) => keys += check.limits.len() as u64,
            Command::Tick | Command::Refund { .. } | Command::Reset { .. } => {}
            Command::OpenSession | Command::OpenNextSession | Command::CloseSession(_) => {}
            // It may add to logs, or change what there is room for.
            _ => return false,
        }
    }
    keys <= shard.bounds().keys
}

/// Looks at what all shards held, and at who was told that there is no room.
pub fn check(ops: &[Op], wholes: &BTreeMap<ShardId, Whole>) -> Found {
    wholes.values().try_for_each(|whole| whole.within.clone())?;
    let is_refused = |op: &&Op| matches!(op.outcome, Outcome::Failed { kind: ErrorKind::TableFull, .. });
    match ops.iter().find(is_refused).filter(|_| wholes.values().all(|whole| whole.refused() == 0)) {
        Some(op) => Err(format!("no table was ever full, and {:?} came to {:?}", op.call, op.outcome)),
        None => Ok(()),
    }
}

/// Looks how much had waited for each entry.
pub fn queues(logs: &Logs, most: usize) -> Found {
    for (shard, log) in logs {
        let mut sizes = log.iter().filter_map(|(index, entry)| Some((index, entry.batch.as_ref()?.commands())));
        if let Some((index, waited)) = sizes.find(|(_, waited)| *waited > most) {
            return Err(format!("{waited} commands waited for entry {index} of {shard}, and {most} may"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_core::{
        Bounds, Check, Cost, Fingerprint, Group, Index, Policy, PolicyId, PolicySet, PolicyVersion, Span, Stamp, Term,
    };

    use super::*;

    #[test]
    fn a_log_that_no_snapshot_follows_is_found() {
        let mut log = Grown::default();
        let mut look = |snapshot_index, log_bytes, keys| {
            log.look(&ReplicaStatus { snapshot_index, log_bytes, keys, ..ReplicaStatus::default() }, 0)
        };
        assert_eq!(look(0, 0, 0), Ok(()));
        assert!((0..1_000).all(|_| look(0, 1_000_000, 20_000).is_ok()), "its state is as large");
        assert!((1..LOOKS).all(|_| look(0, 1_000_000, 100).is_ok()));
        assert_eq!(look(7, 1_000_000, 100), Ok(()), "there is another");
        assert!((1..LOOKS).all(|_| look(7, 2_000_000, 100).is_ok()));
        assert!(look(7, 2_000_000, 100).is_err());
        assert_eq!(look(7, 2_000_000, 100), Ok(()), "it is said once");
    }

    #[test]
    fn a_log_of_many_small_entries_is_found_too() {
        let (mut log, replica) = (Grown::default(), ReplicaStatus { log_bytes: 40_000, ..ReplicaStatus::default() });
        assert_eq!(log.look(&replica, 0), Ok(()));
        assert!((1..LOOKS).all(|_| log.look(&replica, 1_000).is_ok()));
        assert!(log.look(&replica, 1_000).is_err());
    }

    #[test]
    fn a_snapshot_is_waited_for_from_when_the_log_is_applied() {
        let mut log = Grown::default();
        let mut look = |last_index, applied_index| {
            log.look(&ReplicaStatus { last_index, applied_index, ..ReplicaStatus::default() }, last_index)
        };
        assert_eq!(look(0, 0), Ok(()));
        assert!((0..2 * LOOKS).all(|_| look(1_000, 0).is_ok()));
        assert!((1..LOOKS).all(|_| look(1_000, 1_000).is_ok()));
        assert!(look(1_000, 1_000).is_err());
    }

    #[test]
    fn what_stays_for_long_is_found() {
        let mut log = Shortened::default();
        let long = |log: &mut Shortened, snapshot| (0..1_000).all(|_| log.look(snapshot, 0).is_ok());
        assert!(long(&mut log, 10) && long(&mut log, 20), "two snapshots need not take anything away");
        assert!((0..=LOOKS).all(|_| log.look(30, 0).is_ok()));
        assert!(log.look(30, 10).is_ok());
        assert!(log.look(30, 9).is_err());
    }

    fn check(policy: u32, table: u64) -> Command {
        let limit = Limit { policy: PolicyId(policy), key: Fingerprint { table, ring: 0 }, cost: Cost::ONE };
        Command::Check(Check { limits: [limit].into_iter().collect(), ..Check::default() })
    }

    /// A shard of two keys, which may then hold so many. Its second policy keeps a log.
    fn filled(keys: u64) -> Shard {
        let mut shard = Shard::new(ShardId(1), quorate_core::Arc::WHOLE);
        let (limit, window) = (5, Span(1_000_000));
        let algorithms = [Algorithm::FixedWindow { limit, window }, Algorithm::SlidingLog { limit, window }];
        let policy = |(id, algorithm)| Policy { id: PolicyId(id), ..Policy::new(format!("p{id}"), algorithm) };
        let policies = (1..).zip(algorithms).map(policy).collect();
        let install = Command::Install(PolicySet { version: PolicyVersion(1), policies });
        let bounds = Command::Bounds(Bounds { keys, ..Bounds::default() });
        for (index, command) in (1..).zip([install, check(1, 1), check(1, 2), bounds]) {
            shard.apply_one(Term(1), Index(index), Stamp(1), &command);
        }
        shard
    }

    #[test]
    fn a_shard_that_holds_too_much_is_found() {
        assert_eq!(holds(&filled(2)), Ok(()));
        assert!(holds(&filled(1)).unwrap_err().contains("keys: 2"));
    }

    #[test]
    fn nobody_may_be_refused_where_all_fits() {
        let fits = |keys, commands: &[Command]| {
            let commands = (0..).zip(commands.iter().cloned()).collect();
            fits(&filled(keys), &Batch { stamp: Stamp(1), groups: vec![Group { frame: None, commands }] })
        };
        assert!(fits(3, &[check(1, 3)]));
        assert!(!fits(2, &[check(1, 3)]) && !fits(3, &[check(1, 3), check(1, 4)]));
        assert!(!fits(3, &[check(2, 3)]), "it may lack room for logs");
        assert!(!fits(3, &[Command::Bounds(Bounds::default()), check(1, 3)]), "there may be less room from then on");
    }
}
