//! Every maximum of the state machine and of a cluster's shape, with compile-time assertions of how they relate.

use crate::units::{self, Micros};

/// The maximum cost, limit, capacity, queue length, or number of units in a rate: 10^12.
pub const UNITS: u64 = units::MAX_UNITS;
/// The longest block that the role `client` may ask for.
pub const CLIENT_BLOCK: Micros = Micros(3_600 * 1_000_000);
/// The largest unit count for which the algorithms stay exact: 4 × 10^12. It exceeds what a cluster accepts, so that
/// traces from other systems can be replayed.
pub const EXACT_UNITS: u64 = units::MAX_EXACT_UNITS;
/// The shortest window or period: 1 ms.
pub const SPAN_MIN_US: i64 = 1_000;
/// The longest window or period: 366 days.
pub const SPAN_MAX_US: i64 = 366 * 24 * 3600 * 1_000_000;
/// The maximum timestamp, and the longest duration that a policy may produce: 2^62 microseconds.
pub const LONGEST_US: i64 = units::MAX_MICROS;
/// The maximum limit of a sliding log.
pub const SLIDING_LOG_LIMIT: u64 = 100_000;
/// The number of most recent units that a sliding log retains. Older units cannot affect any answer (see
/// `limit/sliding_log.rs`). This also bounds the number of entries, however large the key's debt is.
pub const SLIDING_LOG_KEPT: u64 = 2 * SLIDING_LOG_LIMIT;
/// The maximum length of a key, in bytes.
pub const KEY_BYTES: usize = 1024;
/// The maximum length of a policy name, in bytes.
pub const POLICY_NAME_BYTES: usize = 128;
/// The characters that a policy name may contain besides ASCII letters and digits.
pub const POLICY_NAME_PUNCTUATION: &str = "-_./";
/// The maximum length of a policy description, in bytes.
pub const DESCRIPTION_BYTES: usize = 1024;
/// The maximum length of an override's reason, in bytes.
pub const REASON_BYTES: usize = 256;
/// The maximum length of a time zone's name, in bytes.
pub const TIMEZONE_BYTES: usize = 64;
/// The maximum size of a time zone's encoded rules, in bytes.
pub const ZONE_RULES_BYTES: usize = 4096;
/// The maximum number of overrides per shard, and in one policy file.
pub const OVERRIDES: u64 = 250_000;
/// The maximum number of overrides that one page of a listing examines.
pub const OVERRIDES_PER_PAGE: usize = 4096;
/// The maximum number of plans that name one policy.
pub const PLANS_PER_POLICY: usize = 64;
/// The maximum sum, over all plans, of the policies that each names.
pub const PLAN_LIMITS: usize = 4096;
/// The maximum number of assigned keys with the same `{tag}`. A check of such a key hashes them all.
pub const ASSIGNMENTS_PER_TAG: usize = 1000;
/// The maximum number of keys that one page of a listing of usage or assignments examines.
pub const KEYS_PER_PAGE: usize = 1024;
/// The maximum number of a key's closing windows. With one more, the oldest becomes final.
pub(crate) const CLOSING_WINDOWS: usize = 64;
/// The maximum number of sets of patterns whose removals one key remembers.
pub(crate) const REMOVAL_SCOPES: usize = 8;
/// The time for which a key without a plan remembers the `as_of` of its last change: 7 days.
pub(crate) const REMOVAL_TTL: Micros = Micros(7 * 24 * 3600 * 1_000_000);
/// The time for which a reading of a key's revision is valid: one hour.
pub(crate) const REVISION_TTL: Micros = Micros(3600 * 1_000_000);
/// The number of the latest policy IDs among which an erasure looks for keys of deleted policies.
pub(crate) const ERASED_POLICY_IDS: usize = 4 * POLICIES;
/// The most by which the `as_of` of a change may be ahead of the shard's time: one day.
pub(crate) const AS_OF_LEAD: Micros = Micros(24 * 3600 * 1_000_000);
/// The most by which a new anchor can follow the start of the running count without starting a period: one minute.
pub(crate) const ANCHOR_TOLERANCE: Micros = Micros(60 * 1_000_000);
/// The distance ahead of the shard's time from which a new anchor starts no period: one hour.
pub(crate) const ANCHOR_LEAD: Micros = Micros(3600 * 1_000_000);
/// The number of final windows whose totals a key keeps in a full shard, and under a stored policy without `keep_usage`.
pub const ENDED_WINDOWS: usize = 3;
/// The number of final windows whose totals a key keeps under `keep_usage`.
#[doc(hidden)]
pub const KEPT_WINDOWS: usize = 400;
/// The ended windows that the accounted size of a usage record includes: all final ones, and one that is closing.
#[doc(hidden)]
pub const INCLUDED_WINDOWS: usize = ENDED_WINDOWS + 1;
/// The accounted size of each further window.
#[doc(hidden)]
pub const ENDED_WINDOW_BYTES: u64 = 112;
/// The number of totals from which a page of a listing takes no further key.
pub(crate) const TOTALS_PER_PAGE: usize = 5_000;
/// The number of live lots with units from which a key gets no more.
pub(crate) const LIVE_LOTS: usize = 1_024;
/// The same below shard version 7.
pub(crate) const LIVE_LOTS_AT_VERSION_6: usize = 64;
/// The maximum number of IDs of lots that a key keeps.
pub(crate) const LOT_IDS: usize = 4_096;
/// The maximum length of a lot's ID.
pub const LOT_ID_BYTES: usize = 256;
/// The time for which a key keeps the ID of a lot that is spent or has ended: 40 days.
pub(crate) const LOT_ID_TTL: Micros = Micros(40 * 24 * 3600 * 1_000_000);
/// The time for which a key keeps the total of an ended window: 40 days.
pub const ENDED_WINDOW_TTL: Micros = Micros(40 * 24 * 3600 * 1_000_000);
/// The maximum number of fields parsed in one policy definition. A valid policy has far fewer.
pub const POLICY_FIELDS: usize = 64;
/// The maximum number of errors reported for one file. Further errors are only counted.
pub const REPORTED_ERRORS: usize = 50;
/// The maximum size of TOML in which every syntax error is reported. Each byte can be an error.
pub(crate) const TOML_RECOVERY_BYTES: usize = 64 << 10;
/// The size from which a part of a larger policy file ends at the next table.
pub(crate) const TOML_PART_BYTES: usize = 16 << 10;
/// The maximum length of a list's key and bracket, if each part of the list is to repeat them.
pub(crate) const TOML_OPENING_BYTES: usize = 256;
/// The memory that parsing any TOML may take.
pub(crate) const TOML_MEMORY_BYTES: usize = 72_000_000;
/// The memory that parsing may take for each byte of TOML, if that is more.
pub(crate) const TOML_MEMORY_PER_BYTE: usize = 20;
/// The maximum number of policies in a policy set.
pub const POLICIES: usize = 4096;
/// The maximum number of limits in one check.
pub const LIMITS_PER_CHECK: usize = 16;
/// The maximum number of commands in one frame.
pub const COMMANDS_PER_FRAME: usize = 1024;
/// The maximum number of commands in one batch, which combines several frames.
pub const COMMANDS_PER_BATCH: usize = 16 * COMMANDS_PER_FRAME;
/// The maximum number of commands that the batch decoder accepts. It exceeds [`COMMANDS_PER_BATCH`] because logs
/// written by older builds can have the leader's own commands on top of a full batch.
pub const COMMANDS_PER_DECODED_BATCH: usize = COMMANDS_PER_BATCH + COMMANDS_PER_FRAME;
/// The maximum size of an encoded batch, in bytes.
pub const BATCH_BYTES: usize = 8 << 20;
/// The maximum time to live of a reservation: one hour.
pub const RESERVATION: Micros = Micros(3600 * 1_000_000);
/// The maximum number of open reservations on one key.
pub const HOLDS_PER_KEY: usize = 1024;
/// The time after a charge from which its rollback is an ordinary refund.
pub(crate) const ROLLBACK_WINDOW: Micros = Micros(1_000_000);
/// The maximum number of recent charges that a leader remembers. The rollback of an older one is an ordinary refund.
pub(crate) const RECENT_CHARGES: usize = 1 << 16;
/// The maximum number of recent and upcoming expiries of token buckets that a replica remembers for rollbacks.
pub(crate) const BUCKET_EXPIRIES: usize = 1 << 15;
/// How far past a shard's committed time its leader may stamp an early grant: 500 ms.
pub const ESCROW_HORIZON: Micros = Micros(500_000);
/// The maximum number of time spans per shard that record which early grants a forfeit replaced.
pub const LOST_SPANS: usize = 256;
/// The size of a session's window: how many sequence numbers it may use, starting at its lowest unanswered frame.
pub const SESSION_SPAN: u64 = 1024;
/// The default maximum number of sessions per shard.
pub const SESSIONS: u64 = 10_000;
/// The default memory budget per shard for the answers that sessions store, in bytes.
pub const SESSION_BYTES: u64 = 256 << 20;
/// A session expires after sending no frame for this long, in logical time: one hour.
pub const SESSION_IDLE: Micros = Micros(3600 * 1_000_000);
/// The time that a shard keeps the answer to a caller's idempotency key, in logical time: 10 minutes.
pub const IDEMPOTENCY_TTL: Micros = Micros(600 * 1_000_000);
/// The times for which a caller may have the answer to a request ID kept: 10 seconds to 24 hours.
pub const REQUEST_TTL: std::ops::RangeInclusive<Micros> = Micros(10 * 1_000_000)..=Micros(24 * 3600 * 1_000_000);
/// The maximum number of attempts that hold the grant of one request ID. One more pins the charge.
pub(crate) const HOLDERS: usize = 16;
/// The maximum number of given-up attempts that one request ID remembers. The oldest is dropped first.
pub(crate) const GIVEN_UP_ATTEMPTS: usize = 64;
/// The maximum length of the name under which a principal's idempotency records are counted, in bytes.
pub const PRINCIPAL_BYTES: usize = 256;
/// The default maximum number of keys per shard.
pub const KEYS: u64 = 20_000_000;
/// The default memory budget per shard for sliding logs, reservations, permits, overrides, blocks, assignments and
/// recorded usage, in bytes.
pub const LOG_BYTES: u64 = 256 << 20;
/// The size to which each of a shard's budgets of bytes can grow, from shard version 6 on. [`KEYS`] take about as much.
pub(crate) const BUDGET_BYTES: u64 = 1536 << 20;

/// The maximum number of uncommitted changes of keys and sessions that a leader follows per shard. Beyond it, checks
/// wait for their commit.
pub const LOOKAHEAD_CHANGES: usize = 1 << 16;
/// The memory budget per shard for the leader's copies of sliding logs with uncommitted charges, in bytes.
pub const LOOKAHEAD_LOG_BYTES: usize = 8 << 20;

/// The maximum length of a cluster name, in bytes.
pub const CLUSTER_NAME_BYTES: usize = 64;
/// The maximum number of nodes in a cluster.
pub const NODES: usize = 64;
/// The maximum number of shards that a cluster can be bootstrapped with.
pub const SHARDS: u32 = 1024;
/// The allowed numbers of replicas per shard.
pub const REPLICA_COUNTS: [usize; 3] = [1, 3, 5];
/// [`REPLICA_COUNTS`] and the reason for it, as text for error messages.
pub const REPLICA_COUNTS_TEXT: &str =
    "1, 3 or 5: an even number of replicas tolerates no more failures than the odd number below it";

/// The maximum number of nested messages and repeated strings or blobs in one protobuf message. Each takes up to a few
/// hundred bytes of memory once decoded, however short its encoding is.
pub const MESSAGE_PARTS: usize = 1 << 16;

// Valid messages fit the cap: an operation nests a body, a receipt and its charges; a policy nests an algorithm and a
// rate; a plan's limit nests its numbers, a rate and an anchor.
const _: () = assert!(8 * POLICIES + 4 * PLAN_LIMITS < MESSAGE_PARTS);
const _: () = assert!(COMMANDS_PER_FRAME * (3 + LIMITS_PER_CHECK) <= MESSAGE_PARTS && 3 * POLICIES < MESSAGE_PARTS);
// The bucket arithmetic relies on these bounds to avoid overflow (see `limit/pace.rs`).
const _: () = assert!(EXACT_UNITS < 1 << 42 && SPAN_MAX_US < 1 << 45 && UNITS <= EXACT_UNITS);
const _: () = assert!(COMMANDS_PER_FRAME <= COMMANDS_PER_BATCH && COMMANDS_PER_BATCH <= COMMANDS_PER_DECODED_BATCH);
const _: () = assert!(SPAN_MIN_US > 0 && SPAN_MAX_US < LONGEST_US);
