//! Decodes the [tapped](crate::environment::tap) messages into the decisions that the checkers of early grants and
//! leases need.

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;

use quorate_core::{
    Answer, CheckKind, Fingerprint, FrameId, Limit, PolicyVersion, Position, Receipt, ShardCommand, ShardId,
};
use quorate_proto::convert::{Outcome, unpack_answer, unpack_commands, unpack_head};

use super::{KeySpace, stand_in};
use crate::environment::tap::Messages;

/// Identifies a command within its shard, however often it is sent: its session, sequence number and place. The first
/// two are 0 outside a session.
pub type CommandId = (u64, u64, u32);

/// Returns the ID of the command at `place` of `frame`.
pub fn command_id(frame: Option<FrameId>, place: u32) -> CommandId {
    frame.map_or((0, 0, place), |frame| (frame.session.0, frame.sequence.0, place))
}

/// A decision that a node sent, with its request.
#[derive(Clone, Debug)]
pub struct Exchange {
    /// The number of the client that asked.
    pub client: u32,
    /// The ID of the command.
    pub id: CommandId,
    /// The simulated time at which the command was first sent.
    pub first_sent_at: i64,
    /// The check or reservation.
    pub command: ShardCommand,
    /// The receipt of the decision.
    pub receipt: Receipt,
    /// The limits that the decision reports as charged.
    pub charged: Vec<Limit>,
    /// The limit that the caller brought for each of those keys that has one.
    pub callers: Vec<(Fingerprint, u64)>,
}

/// The decoded messages of a run.
#[derive(Debug, Default)]
pub struct Traffic {
    /// The decisions that were made before, or without, a log entry. They are in the order in which they were made.
    pub unlogged: BTreeMap<(ShardId, Position), Exchange>,
    /// The granted reservations.
    pub reservations: BTreeMap<(ShardId, Position), Exchange>,
    /// The time at which each reservation's settlement was first sent.
    pub settled_at: HashMap<(ShardId, Position), i64>,
    /// The newest policy version that each client had used, by the client's number and the times of its frames.
    pub versions: BTreeMap<(u32, i64), PolicyVersion>,
}

/// Returns the limit in `callers` that belongs to `key`.
pub fn limit_of(callers: &[(Fingerprint, u64)], key: Fingerprint) -> Option<u64> {
    callers.iter().find(|(of, _)| *of == key).map(|(_, limit)| *limit)
}

fn callers_limits(command: &ShardCommand) -> Vec<(Fingerprint, u64)> {
    let limits = command.check().into_iter().flat_map(|check| &check.limits);
    limits.zip(super::options_of(command)).filter_map(|(limit, options)| Some((limit.key, options.limit?))).collect()
}

/// Decodes `messages`. Fails if one is malformed, or if two unlogged decisions have the same receipt.
pub fn decode(messages: &Messages, key_space: &KeySpace) -> Result<Traffic, String> {
    let mut traffic = Traffic::default();
    let (mut frames, mut first_sent) = (BTreeMap::new(), HashMap::new());
    for sent in &messages.frames {
        let head = unpack_head(&sent.frame).map_err(|error| format!("a client sent a malformed frame: {error}"))?;
        let hash = |id, key: &[u8]| Ok::<_, Infallible>(Fingerprint::new(&key_space.ring, &key_space.table, id, key));
        let commands = unpack_commands(&sent.frame, hash)
            .map_err(|error| format!("a client sent a malformed frame: {error:?}"))?;
        let callers: HashMap<_, _> =
            commands.iter().map(|(place, command)| (*place, callers_limits(command))).collect();
        let commands: Vec<_> = commands.iter().map(|(place, command)| (*place, stand_in(command))).collect();
        for (place, command) in &commands {
            first_sent.entry((head.shard, command_id(head.frame, *place))).or_insert(sent.sent_at);
            if let ShardCommand::Settle { receipt, .. } = command {
                let lineage = key_space.lineages.get(&head.shard);
                let place = lineage.map_or((head.shard, *receipt), |lineage| lineage.place(head.shard, *receipt));
                traffic.settled_at.entry(place).or_insert(sent.sent_at);
            }
        }
        // A frame that names no policy has no version.
        let known = traffic.versions.range((sent.client, 0)..=(sent.client, sent.sent_at)).next_back();
        let newest = known.map_or(head.policy_version, |(_, version)| head.policy_version.max(*version));
        traffic.versions.insert((sent.client, sent.sent_at), newest);
        frames.insert((sent.channel, head.tag), (sent.client, head.frame, commands, callers));
    }
    for (channel, answer) in messages.answers.iter().filter(|(_, answer)| answer.error.is_none()) {
        let outcomes = unpack_answer(answer).map_err(|error| format!("a node sent a malformed answer: {error}"))?;
        for outcome in outcomes {
            let (Outcome::Answer(Answer::Decision(decision)), receipt) = (&outcome.outcome, outcome.receipt) else {
                continue;
            };
            let request = frames.get(&(*channel, answer.tag)).and_then(|(client, frame, commands, _)| {
                Some((*client, *frame, &commands.iter().find(|(place, _)| *place == outcome.place)?.1))
            });
            // An adjustment, and a reset that clears a total, are answered like a check.
            if receipt.is_logged() && matches!(request, Some((.., ShardCommand::Tick | ShardCommand::Reset { .. }))) {
                continue;
            }
            let Some((
                client,
                frame,
                command @ (ShardCommand::Check(check)
                | ShardCommand::GeneralCheck { check, kind: CheckKind::Reserve(_), .. }),
            )) = request
            else {
                return Err(format!("a node sent a decision that answers no check: {outcome:?}"));
            };
            let is_reservation =
                decision.allowed && matches!(command, ShardCommand::GeneralCheck { kind: CheckKind::Reserve(_), .. });
            if receipt.is_logged() && !is_reservation {
                continue;
            }
            // The workload never names a limit twice, so an ordinal is an index.
            let charged = decision.limits.iter().filter(|limit| limit.charged);
            let charged = charged.filter_map(|limit| check.limits.get(usize::from(limit.ordinal)).copied()).collect();
            let (id, place) = (command_id(frame, outcome.place), (receipt.shard, receipt.position()));
            let first_sent_at = first_sent[&(receipt.shard, id)];
            let callers = frames[&(*channel, answer.tag)].3[&outcome.place].clone();
            let exchange = Exchange { client, id, first_sent_at, command: command.clone(), receipt, charged, callers };
            if receipt.is_logged() {
                traffic.reservations.insert(place, exchange);
            } else if let Some(other) = traffic.unlogged.insert(place, exchange) {
                return Err(format!("two unlogged decisions have the receipt {receipt:?}; one is {other:?}"));
            }
        }
    }
    Ok(traffic)
}
