//! The capacity and the session frames that uncommitted entries may still use.

use std::collections::{HashMap, VecDeque};

use foldhash::fast::FixedState;

use crate::command::{CheckKind, CommandList, FrameId, Limit, ShardCommand};
use crate::ids::{Sequence, SessionId};
use crate::policy::{AlgorithmDef, Mode, PolicyDef};
use crate::shard::Shard;
use crate::shard::keys::eviction::MAX_LOG_GROWTH_BYTES;
use crate::shard::keys::shares::Budget;
use crate::units::Stamp;
use crate::version::ShardVersion;

/// An upper bound on the bytes that a session accounts for one frame, one command, or one limit of a check. Opening a
/// session takes less than two of these.
const MAX_STORED_BYTES: u64 = 128;

/// Upper bounds on what some commands add to a shard.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Growth {
    pub(super) keys: u64,
    log_bytes: u64,
    sessions: u64,
    session_bytes: u64,
}

impl Growth {
    /// Returns the growth of `group`. Unless `knows_policies` is set, any limit may be a sliding log or start a
    /// block.
    pub(super) fn of(shard: &Shard, group: &CommandList, knows_policies: bool) -> Growth {
        let may_be_log = |limit: &&Limit| {
            let is_log = |at| {
                let PolicyDef { algorithm, block_for, record_usage, .. } = shard.keys.installed.policy(at);
                matches!(
                    algorithm,
                    AlgorithmDef::SlidingLog { .. }
                        | AlgorithmDef::Concurrency { .. }
                        | AlgorithmDef::CalendarWindow { .. }
                ) || block_for.is_some()
                    || *record_usage
            };
            !knows_policies || shard.keys.installed.find(limit.policy).is_some_and(is_log)
        };
        let (mut keys, mut logs, mut sessions) = (0, 0, 0);
        for (_, command) in &group.commands {
            let (more_keys, more_logs) = match command {
                _ if let Some(command) = command.as_check()
                    && command.kind() == CheckKind::Check =>
                {
                    let limits = &command.check().limits;
                    (limits.len(), limits.iter().filter(may_be_log).count())
                }
                ShardCommand::GeneralCheck { check, kind: CheckKind::Reserve(_), options } if options.is_empty() => {
                    (check.limits.len(), check.limits.len())
                }
                ShardCommand::Refund { charges, .. } | ShardCommand::Settle { charges, .. } => {
                    (charges.len(), charges.len())
                }
                // After a forfeit, a reset stores a state beside its record.
                ShardCommand::Reset { .. } => (2, 1),
                _ if command.min_version() == ShardVersion::FIRST => (0, 0),
                // A reset may store a state beside its record, and an override with its text is larger than a charge.
                _ => (2 * command.keys().count(), 2 * command.keys().count()),
            };
            keys += more_keys as u64;
            logs += more_logs as u64;
            sessions += u64::from(matches!(command, ShardCommand::OpenSession | ShardCommand::OpenNextSession));
        }
        let stored = 1 + group.commands.len() as u64 + keys + 2 * sessions;
        Growth { keys, log_bytes: logs * MAX_LOG_GROWTH_BYTES, sessions, session_bytes: stored * MAX_STORED_BYTES }
    }

    fn plus(self, other: Growth) -> Growth {
        Growth {
            keys: self.keys + other.keys,
            log_bytes: self.log_bytes + other.log_bytes,
            sessions: self.sessions + other.sessions,
            session_bytes: self.session_bytes + other.session_bytes,
        }
    }

    /// Returns whether the table certainly takes this growth without refusing or evicting a key of `group`.
    pub(super) fn fits_table(self, shard: &Shard, group: &CommandList) -> bool {
        let fits = |admits: &dyn Fn(Budget, u64) -> bool| {
            admits(Budget::Keys, self.keys) && (self.log_bytes == 0 || admits(Budget::LogBytes, self.log_bytes))
        };
        // Another policy may be evicting, but not the keys of an enforced one that is within its share.
        let is_safe = |limit: &Limit| {
            shard.keys.installed.find(limit.policy).is_some_and(|at| match shard.keys.installed.policy(at).mode {
                Mode::Enforce => fits(&|budget, more| shard.keys.admits(budget, at, more)),
                mode => mode == Mode::Disabled,
            })
        };
        let mut checks = group.commands.iter().filter_map(|(_, command)| Some(command.early_check()?.check()));
        fits(&|budget, more| shard.keys.admits_all(budget, more))
            || (shard.keys.has_shares() && checks.all(|check| check.limits.iter().all(is_safe)))
    }

    /// Returns whether this growth certainly expires no session.
    pub(super) fn fits_sessions(self, shard: &Shard) -> bool {
        shard.sessions.len() + self.sessions <= shard.keys.bounds.sessions
            && shard.sessions.bytes() + self.session_bytes <= shard.keys.bounds.session_bytes
    }
}

/// The uncommitted use of one session.
#[derive(Clone, Copy, Debug)]
struct SessionUse {
    /// Frames up to this one may have been logged, acknowledged or ended by closing the session.
    through: Sequence,
    /// The last entry that uses the session.
    entry: u64,
}

/// The growth and the sessions of the uncommitted entries.
#[derive(Debug, Default)]
pub(super) struct Pending {
    /// The growth of each entry, by ascending sequence number.
    entries: VecDeque<(u64, Growth)>,
    sessions: HashMap<SessionId, SessionUse, FixedState>,
}

impl Pending {
    /// Returns the number of sessions in use.
    pub(super) fn sessions(&self) -> usize {
        self.sessions.len()
    }

    /// Returns `growth` plus that of all uncommitted entries.
    pub(super) fn with(&self, growth: Growth) -> Growth {
        self.entries.iter().fold(growth, |sum, (_, entry)| sum.plus(*entry))
    }

    /// Adds growth to the entry `sequence`.
    pub(super) fn grow(&mut self, sequence: u64, growth: Growth) {
        match self.entries.back_mut() {
            Some((last, sum)) if *last == sequence => *sum = sum.plus(growth),
            _ => self.entries.push_back((sequence, growth)),
        }
    }

    /// Returns whether the group's session, unless it expires first, executes each of its commands.
    pub(super) fn is_fresh(&self, shard: &Shard, group: &CommandList, t: Stamp) -> bool {
        group.frame.is_none_or(|frame| {
            shard.sessions.can_skip_log(frame, t)
                && self.sessions.get(&frame.session).is_none_or(|used| used.through < frame.sequence)
                && group.commands.is_sorted_by(|a, b| a.0 < b.0)
        })
    }

    /// Records the frame of `group`, and the sessions that it closes, as part of the entry `sequence`.
    pub(super) fn use_sessions(&mut self, sequence: u64, group: &CommandList) {
        if let Some(FrameId { session, sequence: frame, lowest_unanswered }) = group.frame {
            self.use_session(sequence, session, frame.max(lowest_unanswered));
        }
        for (_, command) in &group.commands {
            if let ShardCommand::CloseSession(session) = command {
                self.use_session(sequence, *session, Sequence(u64::MAX));
            }
        }
    }

    fn use_session(&mut self, entry: u64, session: SessionId, through: Sequence) {
        let used = self.sessions.entry(session).or_insert(SessionUse { through, entry });
        *used = SessionUse { through: used.through.max(through), entry };
    }

    /// Forgets the entries up to `sequence`.
    pub(super) fn applied(&mut self, sequence: u64) {
        while self.entries.pop_front_if(|(entry, _)| *entry <= sequence).is_some() {}
        self.sessions.retain(|_, used| used.entry > sequence);
    }
}
