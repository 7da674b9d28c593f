//! Which commands of a log are executed, by the rule of sessions alone: the first time that a place of a frame appears, and
//! never again. Dumb on purpose, and with nothing of the implementation.

use std::collections::{BTreeMap, HashMap, HashSet};

use quorate_core::{Amendment, Command, Fingerprint, Index, Policy, PolicyId, PolicySet, Position, ShardId, caps};

use super::{Entry, Logs};

/// A shard's log, read.
#[derive(Default)]
pub struct Replay {
    /// Every command that is executed, with its logical time, in order. In the place of an amendment stands the whole policy set that
    /// it makes, unless it comes to nothing.
    pub executed: BTreeMap<Position, (i64, Command)>,
    /// Amendments that made one.
    pub amended: u64,
    /// Places of frames that appeared again after they had been executed.
    pub retried: u64,
    /// Refunds and settlements among them.
    pub corrected_again: u64,
}

impl Replay {
    /// Whether what stands there was only a look, which charges nothing.
    pub fn is_look(&self, at: Position) -> bool {
        matches!(self.executed.get(&at), Some((_, Command::Check(check))) if check.peek)
    }

    /// How often each charge, by its place and its key, was refunded or settled.
    pub fn corrections(&self) -> HashMap<(Position, PolicyId, Fingerprint), u64> {
        let mut times = HashMap::new();
        for (_, command) in self.executed.values() {
            let (Command::Refund { receipt, charges, .. } | Command::Settle { receipt, charges, .. }) = command else {
                continue;
            };
            for charge in charges {
                *times.entry((*receipt, charge.policy, charge.key)).or_default() += 1;
            }
        }
        times
    }
}

/// What is known of a session.
struct Session {
    lowest: u64,
    used_at: i64,
    seen: HashSet<(u64, u32)>,
}

/// Reads all logs.
pub fn all(logs: &Logs) -> BTreeMap<ShardId, Replay> {
    logs.iter().map(|(shard, log)| (*shard, read(log))).collect()
}

fn read(log: &BTreeMap<u64, Entry>) -> Replay {
    let mut replay = Replay::default();
    let (mut sessions, mut next) = (HashMap::<u64, Session>::new(), 1);
    let (mut now, mut in_force) = (0, PolicySet::default());
    for (index, entry) in log {
        let Some(batch) = &entry.batch else { continue };
        now = now.max(batch.stamp.0);
        sessions.retain(|_, session| session.used_at.saturating_add(caps::SESSION_IDLE.0) > now);
        let mut place = 0;
        for group in &batch.groups {
            let mut refused = false;
            if let Some(frame) = group.frame {
                match sessions.get_mut(&frame.session.0) {
                    None => refused = true,
                    Some(session) => {
                        session.used_at = now;
                        session.lowest = session.lowest.max(frame.lowest_unanswered.0);
                        let sequence = frame.sequence.0;
                        refused = sequence < session.lowest || sequence - session.lowest >= caps::SESSION_SPAN;
                    }
                }
            }
            for (in_frame, command) in &group.commands {
                let position = Position { index: Index(*index), place };
                place += 1;
                if refused {
                    continue;
                }
                if let Some(frame) = group.frame
                    && let Some(session) = sessions.get_mut(&frame.session.0)
                    && !session.seen.insert((frame.sequence.0, *in_frame))
                {
                    replay.retried += 1;
                    let corrects = matches!(command, Command::Refund { .. } | Command::Settle { .. });
                    replay.corrected_again += u64::from(corrects);
                    continue;
                }
                match command {
                    Command::OpenSession => {
                        // Each term has numbers of its own.
                        next = next.max(entry.term.saturating_sub(1) << 32);
                        sessions.insert(next, Session { lowest: 1, used_at: now, seen: HashSet::new() });
                        next += 1;
                    }
                    Command::CloseSession(id) => {
                        sessions.remove(&id.0);
                    }
                    Command::Install(set) if set.version > in_force.version => in_force = set.clone(),
                    Command::Amend(amendment) if amendment.after == in_force.version => {
                        in_force = amended(in_force, amendment);
                        replay.amended += 1;
                        replay.executed.insert(position, (now, Command::Install(in_force.clone())));
                        continue;
                    }
                    _ => {}
                }
                replay.executed.insert(position, (now, command.clone()));
            }
        }
    }
    replay
}

fn amended(set: PolicySet, amendment: &Amendment) -> PolicySet {
    let mut policies: BTreeMap<PolicyId, Policy> = set.policies.into_iter().map(|policy| (policy.id, policy)).collect();
    policies.retain(|id, _| !amendment.gone.contains(id));
    policies.extend(amendment.policies.iter().map(|policy| (policy.id, policy.clone())));
    PolicySet { version: amendment.version, policies: policies.into_values().collect() }
}

#[cfg(test)]
mod tests {
    use quorate_core::{Algorithm, Batch, Group, PolicyVersion, Span, Stamp};

    use super::*;

    #[test]
    fn an_amendment_stands_for_the_whole_set_that_it_makes() {
        let policy = |id, limit| {
            let algorithm = Algorithm::FixedWindow { limit, window: Span(1_000_000) };
            Policy { id: PolicyId(id), ..Policy::new("window", algorithm) }
        };
        let set = |version, policies| PolicySet { version: PolicyVersion(version), policies };
        let old = set(1, vec![policy(1, 5), policy(2, 5), policy(3, 5)]);
        let new = set(2, vec![policy(1, 5), policy(3, 9), policy(4, 5)]);
        let amendment = Amendment {
            after: old.version,
            version: new.version,
            gone: vec![PolicyId(2)],
            policies: vec![policy(3, 9), policy(4, 5)],
        };
        let amend = Command::Amend(amendment);
        // The second time it is made for a set that is in force no more.
        let commands = (0..).zip([Command::Install(old.clone()), amend.clone(), amend.clone()]).collect();
        let batch = Batch { stamp: Stamp(1), groups: vec![Group { frame: None, commands }] };
        let replay = read(&[(1, Entry { term: 1, batch: Some(batch), seen: 0 })].into());
        let executed: Vec<Command> = replay.executed.into_values().map(|(_, command)| command).collect();
        assert_eq!(executed, [Command::Install(old), Command::Install(new), amend]);
        assert_eq!(replay.amended, 1);
    }
}
