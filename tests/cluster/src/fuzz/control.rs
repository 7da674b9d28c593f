//! Fuzzes the control group's state machine. The state must round-trip after every command, and a rejected command must
//! not change it.
//!
//! The first chunk of the input is a state snapshot; the other chunks are log entries.

use prost::Message as _;
use quorate_core::{
    AlgorithmDef, HashRange, Micros, NodeId, PolicyDef, PolicyId, PolicyVersion, Portion, Ring, Shard, ShardId, Stamp,
    TableSecret,
};
use quorate_node::internals::control::{
    COMMANDS_VERSION, ControlAnswer, ControlCommand, ControlState, Genesis, NodeInfo, PutPolicies, ShardInfo,
};
use quorate_proto::v1;
use quorate_proto::v1::control_command::Command;

use super::{Target, chunks, joined};

pub(super) const TARGET: Target = Target { name: "control", run, seeds, load: None };

fn run(bytes: &[u8]) {
    let mut chunks = chunks(bytes);
    let Some(mut state) = chunks.next().and_then(|state| ControlState::decode(state, COMMANDS_VERSION).ok()) else {
        return;
    };
    assert_round_trip(&state);
    for command in chunks {
        let Ok(command) = ControlCommand::decode(command, COMMANDS_VERSION) else { continue };
        assert_eq!(ControlCommand::decode(&command.encode(), COMMANDS_VERSION).as_ref(), Ok(&command));
        let before = state.clone();
        let answer = state.apply(command);
        if matches!(answer, ControlAnswer::Refused(_)) {
            assert_eq!(state, before, "a rejected command must not change the state");
        }
        assert_round_trip(&state);
    }
}

fn assert_round_trip(state: &ControlState) {
    let written = state.encode();
    let again = ControlState::decode(&written, COMMANDS_VERSION);
    assert_eq!(again.as_ref(), Ok(state));
    assert_eq!(again.map(|again| again.encode()), Ok(written), "equal states have equal snapshots");
}

fn genesis() -> Genesis {
    let node = |id| NodeInfo::new(NodeId(id), format!("node-{id}:7600"), format!("z{id}"));
    let shard = |&(arc, id): &(HashRange, ShardId)| ShardInfo::new(id, arc, (1..=3).map(NodeId).collect());
    Genesis {
        // The seeds pin the bytes of release 0.1.0.
        version: 2,
        cluster_id: [5; 16],
        name: "quorate".into(),
        nodes: (1..=3).map(node).collect(),
        shards: Ring::even(2).arcs().iter().map(shard).collect(),
        ring_secret: [77; 16],
        table_secret: [88; 16],
        replicas: 3,
    }
}

/// Returns the command for `wire`. Some commands have no public constructor.
fn decoded(wire: Command) -> ControlCommand {
    let bytes = v1::ControlCommand { command: Some(wire), ..Default::default() }.encode_to_vec();
    ControlCommand::decode(&bytes, COMMANDS_VERSION).expect("the command is valid")
}

fn put_policies_of(shard: &Shard) -> ControlCommand {
    let unnumbered: Vec<_> = shard.policy_defs().iter().map(|policy| policy.clone().with_id(PolicyId(0))).collect();
    ControlCommand::PutPolicies(PutPolicies::new(&unnumbered))
}

fn version_5() -> Vec<ControlCommand> {
    let info = v1::TokenInfo { name: "nightly".into(), role: v1::TokenRole::Backup.into(), ..Default::default() };
    let token = v1::StoredToken { info: Some(info), hash: vec![7_u8; 32].into() };
    let entry = v1::AuditEntry { action: "policy.apply".into(), token_id: 1, ..Default::default() };
    vec![
        ControlCommand::RaiseVersion(5),
        decoded(Command::CreateToken(v1::CreateToken { token: Some(token), rotate: false })),
        ControlCommand::Audited { command: Box::new(put_policies_of(&quorate_law::billing_log().1)), entry },
        ControlCommand::SplitShard { shard: ShardId(1), child: ShardId(3) },
        ControlCommand::ShardSplit(ShardId(3)),
        ControlCommand::AddNode { address: "node-4:7600".into(), zone: "z4".into() },
        ControlCommand::NodeArrived(NodeId(4)),
        decoded(Command::NodeLost(1)),
        decoded(Command::NodeReturned(1)),
        decoded(Command::NodeLost(2)),
    ]
}

fn version_6() -> Vec<ControlCommand> {
    let entry = v1::AuditEntry { action: "key.reset".into(), key: "acme".into(), ..Default::default() };
    let hash = TableSecret(genesis().table_secret).hash(PolicyId(0), b"acme");
    let erased = v1::ErasedKey { id: 0, hash, at_us: 9, principal: "cert:admin".into(), patterns: vec!["*".into()] };
    vec![
        ControlCommand::RaiseVersion(6),
        put_policies_of(&quorate_law::credits_log().1),
        ControlCommand::AppendAudit(vec![entry]),
        decoded(Command::EraseKey(erased)),
    ]
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let policy =
        |name: &str, limit| PolicyDef::new(name, AlgorithmDef::FixedWindow { limit, window: Micros(1_000_000) });
    let put = |policies: Vec<PolicyDef>, prune: bool, remove: Vec<String>| {
        let expected_version = (!prune).then_some(PolicyVersion(1));
        ControlCommand::PutPolicies(PutPolicies {
            prune,
            remove,
            expected_version,
            at: Stamp(9),
            capabilities: Vec::new(),
            ..PutPolicies::new(&policies)
        })
    };
    let bootstrap = vec![
        ControlCommand::Genesis(genesis()),
        put(vec![policy("a", 5), policy("b", 6)], true, vec![]),
        put(vec![policy("a", 7)], false, vec!["b".into()]),
    ];
    let moves = vec![
        ControlCommand::AddNode { address: "node-4:7600".into(), zone: "z4".into() },
        ControlCommand::NodeArrived(NodeId(4)),
        ControlCommand::RemoveNode { node: NodeId(1), heir: Some(NodeId(4)), undo: false },
        ControlCommand::PlaceShard(ShardId(1), [2, 3, 4].map(NodeId).to_vec()),
        ControlCommand::ShardPlaced(ShardId(1), [2, 3, 4].map(NodeId).to_vec()),
        ControlCommand::PlaceShard(ShardId(2), [4, 3, 2].map(NodeId).to_vec()),
        ControlCommand::ShardPlaced(ShardId(2), [4, 3, 2].map(NodeId).to_vec()),
        ControlCommand::ForgetNode(NodeId(1)),
        ControlCommand::RaiseVersion(2),
    ];
    let history = |state: &ControlState, commands: &[ControlCommand]| {
        joined([state.encode()].into_iter().chain(commands.iter().map(ControlCommand::encode)))
    };
    let mut state = ControlState::default();
    let begins = history(&state, &bootstrap);
    bootstrap.into_iter().for_each(|command| drop(state.apply(command)));
    let mut with_options = policy("c", 500);
    (with_options.escrow, with_options.lease) = (Some(Portion::Ppm(20_000)), Some(Portion::Units(20)));
    let options = [ControlCommand::RaiseVersion(3), ControlCommand::PutPolicies(PutPolicies::new([&with_options]))];
    let unnumbered: Vec<_> =
        super::limits::policies().iter().map(|policy| policy.clone().with_id(PolicyId(0))).collect();
    let limits = PutPolicies::new(&unnumbered);
    let [principal, action, detail] = ["cert:admin", "policy.apply", "why"].map(str::to_owned);
    let entry = v1::AuditEntry { principal, action, detail, ..v1::AuditEntry::default() };
    let limits = [
        ControlCommand::RaiseVersion(3),
        ControlCommand::Audited { command: Box::new(ControlCommand::PutPolicies(limits)), entry: entry.clone() },
        ControlCommand::AppendAudit(vec![entry]),
        ControlCommand::RevokeTokens(v1::TokenRevokeRequest { name: "ci".into(), ..Default::default() }),
    ];
    let later = [("moves", &moves[..]), ("options", &options), ("limits", &limits)];
    let mut seeds = vec![("born", begins)];
    seeds.extend(later.map(|(name, commands)| (name, history(&state, commands))));
    for (name, commands) in [("version-5", version_5()), ("version-6", version_6())] {
        seeds.push((name, history(&state, &commands)));
        commands.into_iter().for_each(|command| drop(state.apply(command)));
    }
    seeds.push(("state-6", history(&state, &[])));
    seeds
}
