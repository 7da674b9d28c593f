//! The CLI's size limits. The cluster's limits are in [`quorate_core::caps`].

/// Maximum size of a policy file. Even a verbose file with the largest possible policy set is far smaller.
pub(crate) const POLICY_FILE_BYTES: u64 = 16 << 20;
/// Maximum number of policies or warnings listed in one message. The rest are only counted.
pub(crate) const LISTED_ITEMS: usize = 10;
/// Maximum number of other nodes added as endpoints while a node is drained or removed.
pub(crate) const EXTRA_ENDPOINTS: usize = 16;
/// Maximum number of keys tried to find one on every shard: about 30 per shard at the maximum shard count.
pub(crate) const PROBE_KEYS: u32 = 1 << 17;
/// Maximum size of a file of assignments or lots: about five million rows.
pub(crate) const IMPORT_BYTES: u64 = 256 << 20;
/// Maximum number of errors, or of warnings, that are listed for a file of assignments.
pub(crate) const IMPORT_MESSAGES: usize = 50;
/// Size of the read buffer of each sorted run while the runs are merged.
pub(crate) const MERGE_BUFFER_BYTES: usize = 64 << 10;
/// Maximum number of bytes that a spool keeps in memory before it writes them to its temporary file.
pub(crate) const SPOOL_BYTES: usize = 4 << 20;
/// Maximum size of the rows that `credits reconcile` sorts in memory at once.
pub(crate) const LEDGER_RUN_BYTES: usize = 7 << 20;
/// Maximum number of distinct times of export in one reconciliation: over twenty years of hourly ones.
pub(crate) const LEDGER_TIMES: usize = 200_000;
/// Number of rows from which a listing's table is printed, and another started.
pub(crate) const TABLE_ROWS: usize = 10_000;
/// Maximum size of the changes that `credits recover` holds in memory: over a million.
pub(crate) const RECOVERY_BYTES: u64 = 1 << 30;
/// Maximum number of batches of credits that a command has in flight.
pub(crate) const CREDIT_BATCHES: usize = 4;
/// Maximum number of unreadable lines, and of failed changes, that `credits recover` lists as text. The rest are only counted.
pub(crate) const RECOVERY_LISTED_PROBLEMS: usize = 1_000;
/// Maximum size of the file of contexts: room for about 3,000.
pub(crate) const CONTEXTS_FILE_BYTES: u64 = 1 << 20;
/// Maximum length of a context's name.
pub(crate) const CONTEXT_NAME_BYTES: usize = 128;
/// Maximum number of endpoints that a client accepts.
pub(crate) const ENDPOINTS: usize = 64;
/// Maximum number of polls that `top` remembers for each policy, which is the width of its widest sparkline.
pub(crate) const TOP_HISTORY_POINTS: usize = 120;
/// Maximum number of key presses that wait for `top` to draw a frame.
pub(crate) const TOP_QUEUED_EVENTS: usize = 64;

/// How much of a backup's control state is searched for the cluster version, which is stored at its start.
pub(crate) const CONTROL_HEAD_BYTES: u64 = 64 << 10;
/// Longest pause before `snapshot save --every` retries a failed backup.
pub(crate) const BACKUP_RETRY: std::time::Duration = std::time::Duration::from_secs(60);
