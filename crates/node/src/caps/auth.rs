//! Limits of tokens, the audit log, the policy history and the kept warnings, and the intervals of authentication.

use std::time::Duration;

use quorate_core::Micros;

use super::control::CONTROL_PART_BYTES;

/// Maximum number of tokens in a cluster.
pub(crate) const TOKENS: usize = 1_000;
/// Maximum length of a token's name.
pub(crate) const TOKEN_NAME_BYTES: usize = 64;
/// Maximum number of policy patterns of one token.
pub(crate) const TOKEN_PATTERNS: usize = 16;
/// Maximum number of revoked certificates in a cluster.
pub(crate) const REVOKED_CERTIFICATES: usize = 4_096;
/// Maximum length of a revoked certificate's name.
pub(crate) const CERTIFICATE_NAME_BYTES: usize = 256;
/// Interval at which an open stream checks that its token is still valid.
pub(crate) const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time that a stream whose token has ended stays open, to answer the frames that it has already accepted.
pub(crate) const TOKEN_END_GRACE: Duration = Duration::from_millis(500);
/// Time that a node waits to catch up with the control group, for a new token or before it lists policies, tokens or
/// the audit log.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a change waits for the control group to confirm that its caller is not revoked. It covers an election.
pub(crate) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stale node withholds the topology from a new client. A client dials another node every 100 ms.
pub(crate) const STALE_TOPOLOGY_DELAY: Duration = Duration::from_millis(250);
/// Interval at which a node checks whether it has caught up.
pub(crate) const CATCH_UP_INTERVAL: Duration = Duration::from_millis(10);
/// Minimum interval between log lines about refused calls.
pub(crate) const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of sources of plaintext or anonymous calls that a node remembers.
pub(crate) const INSECURE_CALLERS: usize = 32;
/// Time before a token's expiry from which there is advice, unless a quarter of its lifetime is shorter.
pub(crate) const TOKEN_EXPIRY_NOTICE: Micros = Micros(30 * 86_400_000_000);
/// Time after its last call for which a token counts as in use, and a caller as being refused.
pub(crate) const RECENT_CALL_WINDOW: Duration = Duration::from_secs(60);
/// Time for which a service must have made forbidden calls before there is advice.
pub(crate) const FORBIDDEN_ADVICE_DELAY: Duration = Duration::from_secs(5);
/// Maximum number of tokens whose names and last calls a node remembers, including revoked ones.
pub(crate) const REMEMBERED_TOKENS: usize = 2 * TOKENS;
/// Maximum number of refused callers that a node remembers.
pub(crate) const REFUSED_CALLERS: usize = 256;
/// Maximum number of principals that a node names in advice of one code.
pub(crate) const ADVISED_PRINCIPALS: usize = 16;

/// Maximum number of warnings that a node keeps for a debug bundle.
pub(crate) const RECENT_WARNINGS: usize = 200;
/// Maximum number of those that come from one statement in the code.
pub(crate) const RECENT_WARNINGS_PER_STATEMENT: usize = 20;
/// Length at which such a warning is cut.
pub(crate) const RECENT_WARNING_CHARS: usize = 1_000;

/// Maximum number of audit entries of each kind: tokens, policies, other changes to the cluster, overrides, resets, and
/// units given back.
pub(crate) const AUDIT_ENTRIES: usize = 1_000;
/// Maximum total size of the audit entries of each kind.
pub(crate) const AUDIT_BYTES: usize = 512 << 10;
/// Maximum length of one field of an audit entry. Longer text is truncated.
pub(crate) const AUDIT_FIELD_BYTES: usize = 1_280;
/// Maximum number of audit entries of each kind that a node queues between two commits. Further ones are only counted.
pub(crate) const AUDIT_QUEUE_ENTRIES: usize = 128;
/// Number of entries with one principal and action that are still queued while others have filled the queue.
pub(crate) const AUDIT_QUEUE_RESERVE_ENTRIES: usize = 16;
/// Maximum number of principals and actions that have their own count while the queue is full.
pub(crate) const AUDIT_QUEUE_COUNTS: usize = 16;
/// Average interval between a node's commits of queued audit entries, while entries keep arriving.
pub(crate) const AUDIT_COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// Number of such commits that a node may make in quick succession.
pub(crate) const AUDIT_COMMIT_BURST: u32 = 20;
/// Time that an admin call waits for its audit entry to commit, if the action itself is outside the control group.
pub(crate) const AUDIT_COMMIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a node retries that entry in the background.
pub(crate) const AUDIT_RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of erasures that the control state remembers, for audit entries that arrive late.
pub(crate) const ERASURES: usize = 1_000;
/// Age at which such a record is dropped.
pub(crate) const ERASURE_TTL: Micros = Micros(40 * 86_400_000_000);
/// Time after an erasure in which new audit entries lose the key too. A call that was in flight writes its entry when it ends.
pub(crate) const ERASURE_GRACE: Micros = Micros(40_000_000);

/// Maximum length of the message of a policy change.
pub(crate) const POLICY_MESSAGE_BYTES: usize = 1_024;
/// Maximum total size of the stored revisions of the policies. The newest one is kept whatever its size.
pub(crate) const POLICY_REVISION_BYTES: usize = 2 << 20;
/// Size of the chunks in which a revision is stored.
pub(crate) const POLICY_REVISION_CHUNK_BYTES: usize = 32 << 10;
/// Maximum total size of the definitions in one listing of the policy history.
pub(crate) const POLICY_EDITS_BYTES: usize = 3 << 20;
/// Maximum number of policy edits in one listing of the policy history.
pub(crate) const POLICY_EDITS: usize = 4_096;

const _: () = assert!(POLICY_REVISION_CHUNK_BYTES <= CONTROL_PART_BYTES && 8 * AUDIT_FIELD_BYTES <= CONTROL_PART_BYTES);
const _: () = assert!(super::admin::ADMIN_TIMEOUT.as_micros() < ERASURE_GRACE.0 as u128);
const _: () = assert!(super::services::FRAME_TIMEOUT.0 < ERASURE_GRACE.0);
const _: () = assert!(AUDIT_FIELD_BYTES >= quorate_core::caps::KEY_BYTES);
const _: () = assert!(2 * TOKEN_CHECK_INTERVAL.as_millis() + TOKEN_END_GRACE.as_millis() < 5_000);
