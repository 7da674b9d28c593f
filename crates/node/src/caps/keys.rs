//! Limits and intervals of key tracking and of the `Keys` service.

use std::time::Duration;

use quorate_core::Micros;

/// Length of the time slices in which hot keys are counted.
pub(crate) const HOT_KEY_SLICE: Micros = Micros(10_000_000);
/// Slices older than this are merged into slices of [`HOT_KEY_COARSE_SLICE`].
pub(crate) const HOT_KEY_FINE_WINDOW: Micros = Micros(120_000_000);
/// Length of the older time slices.
pub(crate) const HOT_KEY_COARSE_SLICE: Micros = Micros(60_000_000);
/// Default window of a query for hot keys.
pub(crate) const HOT_KEY_DEFAULT_WINDOW: Micros = Micros(60_000_000);
/// Longest window of a query for hot keys. Older counts and key texts are dropped.
pub(crate) const HOT_KEY_MAX_WINDOW: Micros = Micros(3_600_000_000);
/// Maximum number of policies that have sketches of their own in one slice. Further policies share one pair.
pub(crate) const HOT_KEY_POLICIES: usize = 32;
/// Number of keys that one sketch ranks.
pub(crate) const HOT_KEYS_PER_SKETCH: usize = 128;
/// Number of checks per second that one sketch sees before it starts to sample.
pub(crate) const HOT_KEY_UNSAMPLED_CHECKS: u32 = 2_048;
/// A sketch sees at least one in this many checks.
pub(crate) const HOT_KEY_MAX_STRIDE: u32 = 256;
/// Memory budget for the keys of one past slice, in bytes.
pub(crate) const HOT_KEY_SLICE_BYTES: usize = 96 << 10;
/// Maximum size of the keys that one node reports to another, in bytes.
pub(crate) const HOT_KEY_REPORT_BYTES: usize = 256 << 10;
/// Memory budget for the copies of long keys whose frames await their answers, in bytes.
pub(crate) const HOT_KEY_PENDING_BYTES: usize = 16 << 20;
/// Maximum number of changes of plans, overrides or credits in one log entry. Each rewrites all states of its key.
pub(crate) const CHANGES_PER_ENTRY: usize = 100;
/// Default number of keys in a response of `Keys.Top`.
pub(crate) const TOP_DEFAULT_KEYS: u32 = 10;
/// Maximum number of keys in a response of `Keys.Top`.
pub(crate) const TOP_MAX_KEYS: u32 = 100;
/// Number of keys whose latest denials a node remembers. A power of two.
pub(crate) const RECENT_DENIAL_KEYS: usize = 4_096;
/// Number of denials that a node remembers per key.
pub(crate) const RECENT_DENIALS_PER_KEY: usize = 5;
/// Maximum number of denials that a node logs per [`HOT_KEY_SLICE`], each of a different policy, without keys.
pub(crate) const DENIAL_LOG_LINES: usize = 8;
/// Number of runs of denials that a node logs per [`HOT_KEY_SLICE`], apart from the reserved ones.
pub(crate) const DENIAL_LOG_NODE_LINES: usize = 2_000;
/// Maximum number of those lines for one policy.
pub(crate) const DENIAL_LOG_POLICY_LINES: usize = 1_000;
/// Number of lines that each policy gets even if others have used up those of the node.
pub(crate) const DENIAL_LOG_RESERVED_LINES: usize = 10;
/// A key counts as one line for each this many bytes, after escaping.
pub(crate) const DENIAL_LOG_KEY_BYTES: usize = 128;
/// Maximum number of runs that are logged for one key per [`DENIAL_LOG_KEY_INTERVAL`].
pub(crate) const DENIAL_LOG_KEY_LINES: u8 = 5;
/// Interval for which a key's logged runs are counted.
pub(crate) const DENIAL_LOG_KEY_INTERVAL: Micros = Micros(60_000_000);
/// Interval at which a run of denials that goes on is logged again.
pub(crate) const DENIAL_LOG_REPEAT_INTERVAL: Micros = Micros(3_600_000_000);
/// Time after a denial's wait at which its run ends. Another node or a lease may have granted the key meanwhile.
pub(crate) const DENIAL_RUN_GAP: Micros = Micros(60_000_000);
/// Interval between the log lines that count omitted runs.
pub(crate) const DENIAL_LOG_REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of overrides, assignments or keys with usage in one request or page.
pub(crate) const OVERRIDES_PER_CALL: usize = quorate_proto::convert::keys::KEYS_PER_CALL;
/// Maximum number of keys that a leader lists in one step. It decides no checks meanwhile.
pub(crate) const LISTING_STEP_KEYS: usize = 100;
/// Pause between two steps of a listing within a shard, which leaves most of the CPU time to checks.
pub(crate) const LISTING_STEP_DELAY: Duration = Duration::from_millis(1);
/// If a call changes more keys of one policy or plan than this, the audit log gets one entry for all of them.
pub(crate) const OVERRIDES_AUDITED_SINGLY: usize = 100;
/// Timeout of one attempt to reach a shard's leader, if the call can be repeated.
pub(crate) const KEYS_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a node waits for newer policies or a newer cluster version before it rejects a call of `Keys`, and a leader
/// for its majority before it labels a read as stale.
pub(crate) const KEYS_CATCH_UP_TIMEOUT: Duration = Duration::from_millis(300);

const _: () = assert!(OVERRIDES_PER_CALL <= quorate_core::caps::COMMANDS_PER_FRAME);
const _: () = assert!(RECENT_DENIAL_KEYS.is_power_of_two() && TOP_MAX_KEYS as usize <= HOT_KEYS_PER_SKETCH);
const _: () = assert!(HOT_KEY_COARSE_SLICE.0 % HOT_KEY_SLICE.0 == 0);
/// How long health reports a total that was dropped for lack of memory. It outlasts a daily window, so that the advice
/// stays while the memory is short.
pub(crate) const DROPPED_TOTALS_ADVICE_TTL: quorate_core::Micros = quorate_core::Micros(2 * 86_400 * 1_000_000);
/// The number of lots from which an answer about many keys' credits takes no more keys.
pub(crate) const LOTS_PER_ANSWER: usize = 4_096;
