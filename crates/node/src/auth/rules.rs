//! The table of which roles may make each call and each operation on keys.

use quorate_proto::convert::CommandKind;
use quorate_tls::Role::{self, Admin, Backup, Billing, Client, Node, Operator, Viewer};

use self::Subject::{Call, OnKeys};

/// The right to one kind of operation on keys, in a frame or in a plain call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Permission {
    /// Opening or closing a session.
    Session,
    Peek,
    Check,
    Reserve,
    Refund,
    Settle,
    Renew,
    /// An adjustment that adds usage.
    Charge,
    /// An adjustment that removes usage. A client's token can have this permission too.
    GiveBack,
    /// A block of at most an hour.
    Block,
    LongBlock,
    /// Resetting or unblocking a key. A client's token can have this permission too.
    Reset,
    /// Setting or removing an override.
    Override,
    /// Reporting a false positive.
    Report,
}

#[derive(Clone, Copy)]
enum Subject {
    /// A gRPC method, by its path.
    Call(&'static str),
    OnKeys(Permission),
}

// A node has every right, because it can propose any control command anyway.
const ALL: &[Role] = &[Client, Viewer, Operator, Admin, Node];
const ALL_AND_BILLING: &[Role] = &[Client, Billing, Viewer, Operator, Admin, Node];
const CLIENTS: &[Role] = &[Client, Operator, Admin, Node];
const VIEWERS: &[Role] = &[Viewer, Operator, Admin, Node];
const OPERATORS: &[Role] = &[Operator, Admin, Node];
const USAGE_READERS: &[Role] = &[Billing, Viewer, Operator, Admin, Node];
const KEY_MANAGERS: &[Role] = &[Billing, Operator, Admin, Node];
const BACKUP_TAKERS: &[Role] = &[Backup, Admin, Node];
const ADMINS: &[Role] = &[Admin, Node];
const NODES: &[Role] = &[Node];

/// A call that operates on keys must pass twice: as a call, and then for each of its operations. Every role may send a
/// batch, because a client that is refused one stops batching for all its callers.
const RULES: &[(Subject, &[Role])] = &[
    (Call("/quorate.v1.Checks/Frames"), ALL),
    (Call("/quorate.v1.Checks/ReportFalsePositive"), CLIENTS),
    (Call("/quorate.v1.Topology/Watch"), ALL),
    (Call("/quorate.v1.Limits/Authenticate"), ALL_AND_BILLING),
    (Call("/quorate.v1.Limits/Check"), ALL_AND_BILLING),
    (Call("/quorate.v1.Limits/Reserve"), CLIENTS),
    (Call("/quorate.v1.Limits/Refund"), CLIENTS),
    (Call("/quorate.v1.Limits/Settle"), CLIENTS),
    (Call("/quorate.v1.Limits/Adjust"), CLIENTS),
    (Call("/quorate.v1.Limits/Renew"), CLIENTS),
    (Call("/quorate.v1.Limits/Release"), CLIENTS),
    (Call("/quorate.v1.Requests/Check"), ALL_AND_BILLING),
    (Call("/quorate.v1.Requests/Reserve"), CLIENTS),
    (Call("/quorate.v1.Requests/Adjust"), CLIENTS),
    (Call("/quorate.v1.Requests/Block"), CLIENTS),
    (Call("/quorate.v1.Requests/RefundCheck"), CLIENTS),
    (Call("/quorate.v1.Requests/GiveUp"), CLIENTS),
    (Call("/quorate.v1.Requests/RefundHandle"), CLIENTS),
    (Call("/quorate.v1.Requests/SettleHandle"), CLIENTS),
    (Call("/quorate.v1.Requests/RenewHandle"), CLIENTS),
    (Call("/quorate.v1.Requests/ReleaseHandle"), CLIENTS),
    (Call("/quorate.v1.LimitsBatches/Run"), ALL_AND_BILLING),
    (Call("/quorate.v1.Keys/Reset"), CLIENTS),
    (Call("/quorate.v1.Keys/Unblock"), CLIENTS),
    (Call("/quorate.v1.Keys/Erase"), KEY_MANAGERS),
    (Call("/quorate.v1.Keys/OverrideSet"), KEY_MANAGERS),
    (Call("/quorate.v1.Keys/OverrideRemove"), KEY_MANAGERS),
    (Call("/quorate.v1.Keys/OverrideList"), USAGE_READERS),
    (Call("/quorate.v1.Keys/Top"), VIEWERS),
    (Call("/quorate.v1.Keys/Explain"), USAGE_READERS),
    (Call("/quorate.v1.Keys/AdvanceTime"), ADMINS),
    (Call("/quorate.v1.Plans/Assign"), KEY_MANAGERS),
    (Call("/quorate.v1.Plans/Unassign"), KEY_MANAGERS),
    (Call("/quorate.v1.Plans/Change"), KEY_MANAGERS),
    (Call("/quorate.v1.Plans/Revision"), KEY_MANAGERS),
    (Call("/quorate.v1.Plans/Sync"), KEY_MANAGERS),
    (Call("/quorate.v1.Plans/List"), USAGE_READERS),
    (Call("/quorate.v1.Plans/Members"), USAGE_READERS),
    (Call("/quorate.v1.Plans/UsageList"), USAGE_READERS),
    (Call("/quorate.v1.Plans/UsageGet"), USAGE_READERS),
    (Call("/quorate.v1.Plans/CreditsChange"), KEY_MANAGERS),
    (Call("/quorate.v1.Plans/CreditsChangeAll"), KEY_MANAGERS),
    (Call("/quorate.v1.Plans/CreditsRecovery"), KEY_MANAGERS),
    (Call("/quorate.v1.Plans/CreditsGet"), USAGE_READERS),
    (Call("/quorate.v1.Plans/CreditsList"), USAGE_READERS),
    (Call("/quorate.v1.Plans/CreditsExport"), USAGE_READERS),
    (Call("/quorate.v1.Monitoring/Activity"), VIEWERS),
    (Call("/quorate.v1.Monitoring/Diagnostics"), VIEWERS),
    (Call("/quorate.v1.Monitoring/Memory"), VIEWERS),
    (Call("/quorate.v1.Admin/ClusterStatus"), VIEWERS),
    (Call("/quorate.v1.Admin/PolicyList"), VIEWERS),
    (Call("/quorate.v1.Admin/PolicyGet"), VIEWERS),
    (Call("/quorate.v1.Admin/PolicyLog"), VIEWERS),
    (Call("/quorate.v1.Admin/PolicyApply"), OPERATORS),
    (Call("/quorate.v1.Admin/PolicyRemove"), OPERATORS),
    (Call("/quorate.v1.Admin/ClusterInit"), ADMINS),
    (Call("/quorate.v1.Admin/SnapshotSave"), BACKUP_TAKERS),
    (Call("/quorate.v1.Backups/Confirm"), BACKUP_TAKERS),
    (Call("/quorate.v1.Admin/NodeRemove"), ADMINS),
    (Call("/quorate.v1.Admin/NodeDrain"), ADMINS),
    (Call("/quorate.v1.Admin/ShardMove"), ADMINS),
    (Call("/quorate.v1.Admin/LeaderTransfer"), ADMINS),
    (Call("/quorate.v1.PolicyHistory/List"), VIEWERS),
    (Call("/quorate.v1.PolicyHistory/Get"), VIEWERS),
    (Call("/quorate.v1.PolicyHistory/Commit"), OPERATORS),
    (Call("/quorate.v1.Versions/ClusterUpgrade"), ADMINS),
    (Call("/quorate.v1.Shards/Split"), ADMINS),
    (Call("/quorate.v1.Security/TokenCreate"), ADMINS),
    (Call("/quorate.v1.Security/TokenList"), ADMINS),
    (Call("/quorate.v1.Security/TokenRevoke"), ADMINS),
    (Call("/quorate.v1.Security/AuditList"), ADMINS),
    (Call("/quorate.v1.Certificates/Revoke"), ADMINS),
    (Call("/quorate.v1.Certificates/ListRevoked"), ADMINS),
    (Call("/quorate.v1.Peer/Exchange"), NODES),
    (Call("/quorate.v1.Peer/InstallSnapshot"), NODES),
    (Call("/quorate.v1.Peer/FetchSnapshot"), NODES),
    (Call("/quorate.v1.Peer/Identify"), NODES),
    (Call("/quorate.v1.Peer/Assign"), NODES),
    (Call("/quorate.v1.Peer/Join"), NODES),
    (Call("/grpc.health.v1.Health/Check"), ALL_AND_BILLING),
    (Call("/grpc.health.v1.Health/Watch"), ALL_AND_BILLING),
    (Call("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"), ALL_AND_BILLING),
    (Call("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"), ALL_AND_BILLING),
    (OnKeys(Permission::Session), ALL),
    (OnKeys(Permission::Peek), ALL),
    (OnKeys(Permission::Check), CLIENTS),
    (OnKeys(Permission::Reserve), CLIENTS),
    (OnKeys(Permission::Refund), CLIENTS),
    (OnKeys(Permission::Settle), CLIENTS),
    (OnKeys(Permission::Renew), CLIENTS),
    (OnKeys(Permission::Charge), CLIENTS),
    (OnKeys(Permission::Report), CLIENTS),
    (OnKeys(Permission::Block), CLIENTS),
    (OnKeys(Permission::LongBlock), OPERATORS),
    (OnKeys(Permission::GiveBack), OPERATORS),
    (OnKeys(Permission::Reset), OPERATORS),
    (OnKeys(Permission::Override), KEY_MANAGERS),
];

/// Returns the roles that may call the method at `path`.
pub(super) fn roles_for_call(path: &str) -> &'static [Role] {
    let rule = RULES.iter().find(|(subject, _)| matches!(subject, Call(call) if *call == path));
    rule.map_or(&[], |(_, roles)| roles)
}

/// Returns whether a principal with policy patterns may call the method at `path`, if its role may.
pub(super) fn allows_patterns(path: &str) -> bool {
    // The metrics are text, from which other teams' policies cannot be removed reliably.
    path != "/quorate.v1.Monitoring/Diagnostics"
}

/// Returns the roles that have `permission`.
pub(super) fn roles_for(permission: Permission) -> &'static [Role] {
    let rule = RULES.iter().find(|(subject, _)| matches!(subject, OnKeys(listed) if *listed == permission));
    rule.map_or(&[], |(_, roles)| roles)
}

/// A set of permissions, for testing each command of a frame without a search of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Permissions(u32);

impl Permissions {
    /// Returns the permissions of `role`.
    pub(super) fn of(role: Role) -> Permissions {
        RULES.iter().fold(Permissions(0), |set, rule| match rule {
            (OnKeys(permission), roles) if roles.contains(&role) => set.with(*permission),
            _ => set,
        })
    }

    pub(super) fn with(self, permission: Permission) -> Permissions {
        Permissions(self.0 | 1 << permission as u32)
    }

    pub(super) fn contains(self, permission: Permission) -> bool {
        self.with(permission) == self
    }
}

impl Permission {
    /// Returns the permission that a frame's command needs, or `None` if the command is of an unknown kind.
    pub(crate) fn of(kind: CommandKind) -> Option<Permission> {
        Some(match kind {
            CommandKind::OpenSession | CommandKind::CloseSession => Permission::Session,
            CommandKind::Peek => Permission::Peek,
            CommandKind::Check => Permission::Check,
            CommandKind::Reserve => Permission::Reserve,
            CommandKind::Refund => Permission::Refund,
            CommandKind::Settle => Permission::Settle,
            CommandKind::Renew => Permission::Renew,
            CommandKind::Charge => Permission::Charge,
            CommandKind::GiveBack => Permission::GiveBack,
            CommandKind::Reset => Permission::Reset,
            CommandKind::Block => Permission::Block,
            CommandKind::LongBlock => Permission::LongBlock,
            _ => return None,
        })
    }

    /// Returns the permitted operation as the subject of a message.
    pub(super) fn subject(self) -> &'static str {
        match self {
            Permission::Session => "a session",
            Permission::Peek => "a peek",
            Permission::Check => "a check",
            Permission::Reserve => "a reservation",
            Permission::Refund => "a refund",
            Permission::Settle => "a settlement",
            Permission::Renew => "renewing a permit",
            Permission::Charge => "an adjustment",
            Permission::GiveBack => "giving units back",
            Permission::Reset => "a reset",
            Permission::Block => "a block",
            Permission::LongBlock => "a block of more than an hour",
            Permission::Override => "an override",
            Permission::Report => "a report",
        }
    }
}
