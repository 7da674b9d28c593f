//! Tests of the encoding of control commands, and of the versions that they require.

use quorate_core::{AlgorithmDef, Micros, PolicyDef, Portion};

use super::super::state::tests::{genesis, put_of};
use super::super::tokens::tests::token;
use super::*;

fn commands() -> Vec<ControlCommand> {
    let policy = PolicyDef::new("a", AlgorithmDef::FixedWindow { limit: 5, window: Micros(1_000_000) });
    let put = PutPolicies {
        prune: true,
        remove: vec!["b".into()],
        expected_version: Some(PolicyVersion(3)),
        at: Stamp(9),
        ..put_of(&[policy])
    };
    let replicas = vec![NodeId(2), NodeId(4)];
    vec![
        ControlCommand::Genesis(genesis()),
        ControlCommand::PutPolicies(put),
        ControlCommand::AddNode { address: "node-4:7600".into(), zone: "z4".into() },
        ControlCommand::NodeArrived(NodeId(4)),
        ControlCommand::RemoveNode { node: NodeId(1), heir: Some(NodeId(4)), undo: false },
        ControlCommand::ForgetNode(NodeId(1)),
        ControlCommand::PlaceShard(ShardId(2), replicas.clone()),
        ControlCommand::ShardPlaced(ShardId(2), replicas),
        ControlCommand::RaiseVersion(2),
    ]
}

#[test]
fn commands_round_trip() {
    for command in commands() {
        assert_eq!(ControlCommand::decode(&command.encode(), COMMANDS_VERSION), Ok(command));
    }
}

#[test]
fn commands_keep_the_versions_that_release_0_1_0_reads() {
    let needs = |command: &ControlCommand| v1::ControlCommand::decode(&*command.encode()).unwrap().needs;
    assert_eq!(commands()[1..].iter().map(needs).collect::<Vec<_>>(), [1, 2, 2, 2, 2, 2, 2, 2]);
    assert_eq!(needs(&ControlCommand::Genesis(Genesis { version: 2, ..genesis() })), 2);
}

#[test]
fn command_with_options_records_the_version_that_they_need() {
    let mut policy = PolicyDef::new("a", AlgorithmDef::FixedWindow { limit: 5, window: Micros(1_000) });
    policy.lease = Some(Portion::Ppm(50_000));
    let command = ControlCommand::PutPolicies(PutPolicies::new([&policy]));
    assert_eq!(ControlCommand::decode(&command.encode(), 2), Err(ControlDecodeError::Newer { needs: 3, known: 2 }));
    assert_eq!(ControlCommand::decode(&command.encode(), 3), Ok(command));
}

#[test]
fn tokens_and_audit_entries_are_logged_only_from_version_3() {
    let entry = v1::AuditEntry { action: "node.remove".into(), ..Default::default() };
    let audited = Box::new(ControlCommand::RemoveNode { node: NodeId(1), heir: None, undo: false });
    for command in [
        ControlCommand::CreateToken { token: token("a", 1, 0), rotate: true },
        ControlCommand::RevokeTokens(v1::TokenRevokeRequest { name: "a".into(), id: 1 }),
        ControlCommand::AppendAudit(vec![entry.clone()]),
        ControlCommand::Audited { command: audited, entry },
    ] {
        assert!(command.ensure_allowed(2).unwrap_err().to_string().contains("quorate cluster upgrade"));
        assert!(matches!(ControlCommand::decode(&command.encode(), 2), Err(ControlDecodeError::Newer { .. })));
        assert_eq!(ControlCommand::decode(&command.encode(), 3), Ok(command));
    }
}

#[test]
fn revoked_certificates_and_tokens_of_teams_are_logged_only_from_version_4() {
    let mut token = token("a", 1, 0);
    (token.info.role, token.info.policies) = (v1::TokenRole::Operator.into(), vec!["a-*".into()]);
    let revoke = ControlCommand::RevokeCertificate(crate::control::revocations::tests::revoked(1, 20));
    for command in [ControlCommand::CreateToken { token, rotate: false }, revoke] {
        assert!(command.ensure_allowed(3).unwrap_err().to_string().contains("quorate cluster upgrade"));
        assert!(matches!(ControlCommand::decode(&command.encode(), 3), Err(ControlDecodeError::Newer { .. })));
        assert_eq!(ControlCommand::decode(&command.encode(), 4), Ok(command));
    }
}

#[test]
fn newer_commands_are_rejected() {
    let refused = Err(ControlDecodeError::Newer { needs: COMMANDS_VERSION + 1, known: COMMANDS_VERSION });
    let newer = v1::ControlCommand { needs: COMMANDS_VERSION + 1, ..Default::default() }.encode_to_vec();
    assert_eq!(ControlCommand::decode(&newer, COMMANDS_VERSION), refused);
    let raise = Some(Command::RaiseVersion(COMMANDS_VERSION + 1));
    let understated = v1::ControlCommand { needs: 1, command: raise, audit: None };
    let understated = ControlCommand::decode(&understated.encode_to_vec(), COMMANDS_VERSION);
    assert_eq!(understated, refused, "a command that understates its version must be rejected too");
    let unknown = v1::ControlCommand { needs: COMMANDS_VERSION, ..Default::default() }.encode_to_vec();
    assert!(matches!(ControlCommand::decode(&unknown, COMMANDS_VERSION), Err(ControlDecodeError::Malformed(_))));
}

#[test]
fn truncated_commands_do_not_panic() {
    for command in commands() {
        let bytes = command.encode();
        for len in 0..bytes.len() {
            assert_ne!(ControlCommand::decode(&bytes[..len], COMMANDS_VERSION).as_ref(), Ok(&command));
        }
    }
}

#[test]
fn debug_output_omits_secrets() {
    let shown = format!("{:?}", ControlCommand::Genesis(genesis()));
    assert!(!shown.contains("77, 77") && !shown.contains("88, 88"), "{shown}");
}
