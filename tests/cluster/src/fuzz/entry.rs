//! Fuzzes shard log entries. Two replicas that apply the same entries must reach the same state, and the answers must
//! be encodable.
//!
//! Each chunk of the input is one entry. One replica produces answers, like a leader. The other does not, and is
//! periodically restored from its own snapshot.

use quorate_core::{
    AlgorithmDef, Applied, Check, CommandList, Cost, HashRange, Index, Limit, Micros, PolicyChange, PolicyDef,
    PolicyDefs, PolicyId, PolicyVersion, Shard, ShardCommand, ShardEntry, ShardId, ShardVersion, Stamp, Term, caps,
};
use quorate_law::log_generator::{escrow_log, fingerprint, install};
use quorate_proto::convert::{pack_answers, unpack_answer};

use super::model::batches;
use super::snapshot::{restored, written};
use super::{Target, chunks, joined};

pub(super) const TARGET: Target = Target { name: "entry", run, seeds, load: None };

const SHARD: ShardId = ShardId(1);

fn run(bytes: &[u8]) {
    let new = || Shard::new(SHARD, HashRange::WHOLE);
    let (mut leader, mut follower) = (new(), new());
    for (index, entry) in (1..).map(Index).zip(chunks(bytes)) {
        let Ok(entry) = ShardEntry::decode(entry) else { continue };
        assert_eq!(ShardEntry::decode(&encoded(&entry)).as_ref(), Ok(&entry));

        let applied = leader.apply_log_entry(Term(1), index, &entry, true);
        assert_eq!(follower.apply_log_entry(Term(1), index, &entry, false).is_ok(), applied.is_ok());
        assert_eq!(leader.digest(), follower.digest(), "after {entry:?}");
        if let Ok(applied) = &applied {
            assert_encodable(entry.steps().iter().map(|step| step.group.commands.len()), applied);
        }
        if index.0.is_multiple_of(4) {
            follower = restored(&written(&follower)).expect("a fresh snapshot loads");
        }
    }
}

fn encoded(entry: &ShardEntry) -> Vec<u8> {
    let mut bytes = Vec::new();
    entry.encode(&mut bytes);
    bytes
}

fn assert_encodable(group_sizes: impl Iterator<Item = usize>, applied: &Applied) {
    for (commands, answers) in group_sizes.zip(&applied.groups) {
        assert_eq!(commands, answers.len(), "every command has an answer");
        // Larger groups cannot occur in a node, which limits the commands per frame before it proposes them.
        if answers.len() <= caps::COMMANDS_PER_FRAME {
            let packed = pack_answers(7, SHARD, answers);
            let outcomes =
                packed.iter().map(|message| unpack_answer(message).expect("a client can decode the answer").len());
            assert_eq!(outcomes.sum::<usize>(), answers.len());
        }
    }
}

/// Returns a log in which an amendment changes one policy and removes another, both with live keys.
fn amended() -> Vec<ShardEntry> {
    let policy = |id, limit| {
        let algorithm = AlgorithmDef::FixedWindow { limit, window: Micros(1_000_000) };
        PolicyDef::new("window", algorithm).with_id(PolicyId(id))
    };
    let check = |id| {
        let policy = PolicyId(id);
        let limit = Limit { policy, key: fingerprint(policy, 1), cost: Cost::ONE };
        ShardCommand::Check(Check { limits: [limit].into_iter().collect(), ..Check::default() })
    };
    let old = PolicyDefs::new(PolicyVersion(1), [policy(1, 5), policy(2, 5), policy(3, 5)]);
    let new = PolicyDefs::new(PolicyVersion(2), [policy(1, 5), policy(3, 1)]);
    let amendment = PolicyChange::new(&old, &new);
    assert!(amendment.is_amendment(), "the amendment is smaller than the full policy set");
    let commands = [install(&old), check(2), check(3), ShardCommand::ChangePolicies(amendment), check(2), check(3)];
    commands.map(|command| ShardEntry::batch(ShardVersion::FIRST, Stamp(1), [CommandList::of([command])])).into()
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let drawn = [("one", 1), ("two", 2), ("three", 3), ("four", 4), ("five", 5)];
    let logs = drawn.into_iter().map(|(name, seed)| (name, batches(seed, 12))).chain([("amended", amended())]);
    let third = ShardVersion::for_cluster(3);
    let in_third = |batch: ShardEntry| {
        ShardEntry::batch(third, batch.steps()[0].stamp, batch.steps().iter().map(|step| step.group.clone()))
    };
    let upgraded = [ShardEntry::Upgrade(third)].into_iter().chain(batches(6, 12).into_iter().map(in_third)).collect();
    logs.chain([("version-3", upgraded), ("escrow", escrow_log(7, 30).0), ("limits", super::limits::log())])
        .chain([
            ("subscriptions", quorate_law::billing_log().0),
            ("credits", quorate_law::credits_log().0),
            ("lots", quorate_law::lots_log().0),
            ("periods", quorate_law::periods_log().0),
        ])
        .chain(super::records::logs().map(|(name, log)| (name, log.entries)))
        .map(|(name, log)| (name, joined(log.iter().map(encoded))))
        .collect()
}
