//! The names that the constants had in release 0.1.0.

#[doc(hidden)]
#[deprecated(note = "renamed to `ADMIN_MESSAGE_BYTES`")]
pub use super::admin::ADMIN_MESSAGE_BYTES as ADMIN_MESSAGE;
#[doc(hidden)]
#[deprecated(note = "renamed to `ADMIN_RETRY_DELAY`")]
pub use super::admin::ADMIN_RETRY_DELAY as ADMIN_RETRY;
#[doc(hidden)]
#[deprecated(note = "renamed to `ADMIN_TIMEOUT`")]
pub use super::admin::ADMIN_TIMEOUT as ADMIN_PATIENCE;
#[doc(hidden)]
#[deprecated(note = "renamed to `BACKUP_BUFFERED_CHUNKS`")]
pub use super::admin::BACKUP_BUFFERED_CHUNKS as SAVE_PIECES;
#[doc(hidden)]
#[deprecated(note = "renamed to `BACKUP_CHUNK_BYTES`")]
pub use super::admin::BACKUP_CHUNK_BYTES as SAVE_PIECE;
#[doc(hidden)]
#[deprecated(note = "renamed to `BACKUP_QUORUM_TIMEOUT`")]
pub use super::admin::BACKUP_QUORUM_TIMEOUT as SAVE_UNHEARD;
#[doc(hidden)]
#[deprecated(note = "renamed to `BACKUP_REPLICA_TIMEOUT`")]
pub use super::admin::BACKUP_REPLICA_TIMEOUT as SAVE_ASKED;
#[doc(hidden)]
#[deprecated(note = "renamed to `BACKUP_RETRY_DELAY`")]
pub use super::admin::BACKUP_RETRY_DELAY as SAVE_RETRY;
#[doc(hidden)]
#[deprecated(note = "renamed to `BACKUP_SLOTS`")]
pub use super::admin::BACKUP_SLOTS as SAVES;
#[doc(hidden)]
#[deprecated(note = "renamed to `BACKUP_SNAPSHOT_TIMEOUT`")]
pub use super::admin::BACKUP_SNAPSHOT_TIMEOUT as SAVE_PATIENCE;
#[doc(hidden)]
#[deprecated(note = "renamed to `FORWARD_TIMEOUT`")]
pub use super::admin::FORWARD_TIMEOUT as FORWARD_PATIENCE;
#[doc(hidden)]
#[deprecated(note = "renamed to `MAX_REPORTED_PROBLEMS`")]
pub use super::admin::MAX_REPORTED_PROBLEMS as PROBLEMS_TOLD;
#[doc(hidden)]
#[deprecated(note = "renamed to `STATUS_TIMEOUT`")]
pub use super::admin::STATUS_TIMEOUT as STATUS_PATIENCE;
#[doc(hidden)]
#[deprecated(note = "renamed to `BOOTSTRAP_TIMEOUT`")]
pub use super::bootstrap::BOOTSTRAP_TIMEOUT as FOUND_PATIENCE;
#[doc(hidden)]
#[deprecated(note = "renamed to `DEFAULT_REPLICAS`")]
pub use super::bootstrap::DEFAULT_REPLICAS as REPLICAS;
#[doc(hidden)]
#[deprecated(note = "renamed to `JOIN_RETRY_DELAY`")]
pub use super::bootstrap::JOIN_RETRY_DELAY as JOIN_RETRY;
#[doc(hidden)]
#[deprecated(note = "renamed to `JOIN_TIMEOUT`")]
pub use super::bootstrap::JOIN_TIMEOUT as JOIN_PATIENCE;
#[doc(hidden)]
#[deprecated(note = "renamed to `MEMBER_FILE_BYTES`")]
pub use super::bootstrap::MEMBER_FILE_BYTES as MEMBER_BYTES;
#[doc(hidden)]
#[deprecated(note = "renamed to `MISDIRECTED_CALL_TTL`")]
pub use super::bootstrap::MISDIRECTED_CALL_TTL as MISSED;
#[doc(hidden)]
#[deprecated(note = "renamed to `CLOCK_INITIAL_POLL_INTERVAL`")]
pub use super::clock::CLOCK_INITIAL_POLL_INTERVAL as CLOCK_FIRST_PERIOD;
#[doc(hidden)]
#[deprecated(note = "renamed to `CLOCK_MAX_ROUND_TRIP`")]
pub use super::clock::CLOCK_MAX_ROUND_TRIP as CLOCK_ROUND_TRIP;
#[doc(hidden)]
#[deprecated(note = "renamed to `CLOCK_MAX_UNCERTAINTY`")]
pub use super::clock::CLOCK_MAX_UNCERTAINTY as CLOCK_DOUBT;
#[doc(hidden)]
#[deprecated(note = "renamed to `CLOCK_POLL_INTERVAL`")]
pub use super::clock::CLOCK_POLL_INTERVAL as CLOCK_PERIOD;
#[doc(hidden)]
#[deprecated(note = "renamed to `CLOCK_SAMPLE_TTL`")]
pub use super::clock::CLOCK_SAMPLE_TTL as CLOCK_SAMPLE_LIFE;
#[doc(hidden)]
#[deprecated(note = "renamed to `CLOCK_SKEW_THRESHOLD`")]
pub use super::clock::CLOCK_SKEW_THRESHOLD as CLOCK_OFF;
#[doc(hidden)]
#[deprecated(note = "renamed to `ISOLATION_TIMEOUT`")]
pub use super::clock::ISOLATION_TIMEOUT as CUT_OFF;
#[doc(hidden)]
#[deprecated(note = "renamed to `TIME_AHEAD_THRESHOLD`")]
pub use super::clock::TIME_AHEAD_THRESHOLD as TIME_AHEAD;
#[doc(hidden)]
#[deprecated(note = "renamed to `CONTROL_CACHE_BYTES`")]
pub use super::control::CONTROL_CACHE_BYTES as CONTROL_CACHE;
#[doc(hidden)]
#[deprecated(note = "renamed to `CONTROL_LOCK_TIMEOUT`")]
pub use super::control::CONTROL_LOCK_TIMEOUT as CONTROL_LOCK;
#[doc(hidden)]
#[deprecated(note = "renamed to `CONTROL_MIN_FREE_BYTES`")]
pub use super::control::CONTROL_MIN_FREE_BYTES as CONTROL_ROOM;
#[doc(hidden)]
#[deprecated(note = "renamed to `CONTROL_PART_BYTES`")]
pub use super::control::CONTROL_PART_BYTES as CONTROL_PART;
#[doc(hidden)]
#[deprecated(note = "renamed to `BACKGROUND_NICE`")]
pub use super::disk::BACKGROUND_NICE as LEISURE_NICE;
#[doc(hidden)]
#[deprecated(note = "renamed to `BACKGROUND_WRITE_MAX_PAUSE`")]
pub use super::disk::BACKGROUND_WRITE_MAX_PAUSE as DISK_PAUSE;
#[doc(hidden)]
#[deprecated(note = "renamed to `DISK_CHECK_INTERVAL`")]
pub use super::disk::DISK_CHECK_INTERVAL as ROOM_PERIOD;
#[doc(hidden)]
#[deprecated(note = "renamed to `DISK_RESERVE_BYTES`")]
pub use super::disk::DISK_RESERVE_BYTES as DISK_ROOM;
#[doc(hidden)]
#[deprecated(note = "renamed to `DISK_SYNC_CHUNK_BYTES`")]
pub use super::disk::DISK_SYNC_CHUNK_BYTES as DISK_PIECE;
#[doc(hidden)]
#[deprecated(note = "renamed to `SLOW_SYNC_THRESHOLD`")]
pub use super::disk::SLOW_SYNC_THRESHOLD as SYNC_SLOW;
#[doc(hidden)]
#[deprecated(note = "renamed to `SLOW_SYNC_WINDOW_CHECKS`")]
pub use super::disk::SLOW_SYNC_WINDOW_CHECKS as SYNC_LOOKS;
#[doc(hidden)]
#[deprecated(note = "renamed to `LOG_ENTRY_OVERHEAD_BYTES`")]
pub use super::log::LOG_ENTRY_OVERHEAD_BYTES as LOG_ENTRY;
#[doc(hidden)]
#[deprecated(note = "renamed to `LOG_IDLE_DELAY`")]
pub use super::log::LOG_IDLE_DELAY as LOG_IDLE;
#[doc(hidden)]
#[deprecated(note = "renamed to `LOG_MARK_INTERVAL`")]
pub use super::log::LOG_MARK_INTERVAL as LOG_NOTE;
#[doc(hidden)]
#[deprecated(note = "renamed to `MEMORY_BYTES_PER_KEY`")]
pub use super::memory::MEMORY_BYTES_PER_KEY as KEY_MEMORY;
#[doc(hidden)]
#[deprecated(note = "renamed to `MEMORY_BYTES_PER_SESSION`")]
pub use super::memory::MEMORY_BYTES_PER_SESSION as SESSION_MEMORY;
#[doc(hidden)]
#[deprecated(note = "renamed to `SESSION_MIN_BYTES`")]
pub use super::memory::SESSION_MIN_BYTES as SESSION_BYTES_LEAST;
#[doc(hidden)]
#[deprecated(note = "renamed to `CAUGHT_UP_LAG_ENTRIES`")]
pub use super::placement::CAUGHT_UP_LAG_ENTRIES as BEHIND;
#[doc(hidden)]
#[deprecated(note = "renamed to `CLIENT_RECONNECT_GRACE`")]
pub use super::placement::CLIENT_RECONNECT_GRACE as CLIENTS_BACK;
#[doc(hidden)]
#[deprecated(note = "renamed to `CONCURRENT_MOVES`")]
pub use super::placement::CONCURRENT_MOVES as MOVES;
#[doc(hidden)]
#[deprecated(note = "renamed to `DUPLICATE_CHECK_INTERVAL`")]
pub use super::placement::DUPLICATE_CHECK_INTERVAL as ALONE_PERIOD;
#[doc(hidden)]
#[deprecated(note = "renamed to `LEADER_MIN_UPTIME`")]
pub use super::placement::LEADER_MIN_UPTIME as SETTLED;
#[doc(hidden)]
#[deprecated(note = "renamed to `MEMBERSHIP_CHANGE_TIMEOUT`")]
pub use super::placement::MEMBERSHIP_CHANGE_TIMEOUT as GO_OVER;
#[doc(hidden)]
#[deprecated(note = "renamed to `PEER_SILENCE_TIMEOUT`")]
pub use super::placement::PEER_SILENCE_TIMEOUT as UNHEARD;
#[doc(hidden)]
#[deprecated(note = "renamed to `REBALANCE_ACTIVE_INTERVAL`")]
pub use super::placement::REBALANCE_ACTIVE_INTERVAL as PLACE_AGAIN;
#[doc(hidden)]
#[deprecated(note = "renamed to `REBALANCE_INTERVAL`")]
pub use super::placement::REBALANCE_INTERVAL as PLACE_PERIOD;
#[doc(hidden)]
#[deprecated(note = "renamed to `REMOVAL_GRACE`")]
pub use super::placement::REMOVAL_GRACE as FAREWELL;
#[doc(hidden)]
#[deprecated(note = "renamed to `APPLY_YIELD_ENTRIES`")]
pub use super::raft::APPLY_YIELD_ENTRIES as APPLY_RUN;
#[doc(hidden)]
#[deprecated(note = "renamed to `GROUP_INIT_TIMEOUT`")]
pub use super::raft::GROUP_INIT_TIMEOUT as BIRTH;
#[doc(hidden)]
#[deprecated(note = "renamed to `LEADER_TRANSFER_TIMEOUT`")]
pub use super::raft::LEADER_TRANSFER_TIMEOUT as HAND_OVER;
#[doc(hidden)]
#[deprecated(note = "renamed to `PURGE_BATCH_ENTRIES`")]
pub use super::raft::PURGE_BATCH_ENTRIES as PURGE_BATCH;
#[doc(hidden)]
#[deprecated(note = "renamed to `SHUTDOWN_TIMEOUT`")]
pub use super::raft::SHUTDOWN_TIMEOUT as STOP;
#[doc(hidden)]
#[deprecated(note = "renamed to `SNAPSHOT_CHECK_INTERVAL`")]
pub use super::raft::SNAPSHOT_CHECK_INTERVAL as SNAPSHOT_PERIOD;
#[doc(hidden)]
#[deprecated(note = "renamed to `SNAPSHOT_FETCH_RETRY_DELAY`")]
pub use super::raft::SNAPSHOT_FETCH_RETRY_DELAY as MEND_RETRY;
#[doc(hidden)]
#[deprecated(note = "renamed to `SNAPSHOT_FETCH_TIMEOUT`")]
pub use super::raft::SNAPSHOT_FETCH_TIMEOUT as MEND;
#[doc(hidden)]
#[deprecated(note = "renamed to `TIMER_ALIGNMENT_THRESHOLD`")]
pub use super::raft::TIMER_ALIGNMENT_THRESHOLD as OFF_BEAT;
#[doc(hidden)]
#[deprecated(note = "renamed to `TIMER_TICK_PER_HEARTBEAT`")]
pub use super::raft::TIMER_TICK_PER_HEARTBEAT as BEAT_OF_HEARTBEAT;
#[doc(hidden)]
#[deprecated(note = "renamed to `TRANSFER_ATTEMPT_TIMEOUT`")]
pub use super::raft::TRANSFER_ATTEMPT_TIMEOUT as OFFER;
#[doc(hidden)]
#[deprecated(note = "renamed to `TRANSFER_RECHECK_DELAY`")]
pub use super::raft::TRANSFER_RECHECK_DELAY as LAST_LOOK;
#[doc(hidden)]
#[deprecated(note = "renamed to `ADMISSION_MIN_COMMANDS`")]
pub use super::sequencer::ADMISSION_MIN_COMMANDS as ROOM_LEAST;
#[doc(hidden)]
#[deprecated(note = "renamed to `ADMISSION_MIN_TIMEOUT`")]
pub use super::sequencer::ADMISSION_MIN_TIMEOUT as ROOM_PATIENCE;
#[doc(hidden)]
#[deprecated(note = "renamed to `ADMISSION_OVERLOAD_WINDOW`")]
pub use super::sequencer::ADMISSION_OVERLOAD_WINDOW as ROOM_LATE;
#[doc(hidden)]
#[deprecated(note = "renamed to `ADMISSION_RESET_DELAY`")]
pub use super::sequencer::ADMISSION_RESET_DELAY as ROOM_MEMORY;
#[doc(hidden)]
#[deprecated(note = "renamed to `ADMISSION_TARGET_RATIO`")]
pub use super::sequencer::ADMISSION_TARGET_RATIO as ROOM_TARGET;
#[doc(hidden)]
#[deprecated(note = "renamed to `OVERDUE_CHECK_INTERVAL`")]
pub use super::sequencer::OVERDUE_CHECK_INTERVAL as OVERDUE_PERIOD;
#[doc(hidden)]
#[deprecated(note = "renamed to `QUEUE_SHARE_FACTOR`")]
pub use super::sequencer::QUEUE_SHARE_FACTOR as QUEUE_SHARE;
#[doc(hidden)]
#[deprecated(note = "renamed to `TICK_MAX_INTERVAL`")]
pub use super::sequencer::TICK_MAX_INTERVAL as TICK_LONGEST;
#[doc(hidden)]
#[deprecated(note = "renamed to `TICK_MIN_INTERVAL`")]
pub use super::sequencer::TICK_MIN_INTERVAL as TICK_PERIOD;
#[doc(hidden)]
#[deprecated(note = "renamed to `ACCEPT_RETRY_DELAY`")]
pub use super::server::ACCEPT_RETRY_DELAY as ACCEPT_PAUSE;
#[doc(hidden)]
#[deprecated(note = "renamed to `ANSWER_BYTES`")]
pub use super::server::ANSWER_BYTES as ANSWER;
#[doc(hidden)]
#[deprecated(note = "renamed to `CALL_BUDGET_BYTES`")]
pub use super::server::CALL_BUDGET_BYTES as UNDER_WAY;
#[doc(hidden)]
#[deprecated(note = "renamed to `CALL_BUDGET_BYTES_PER_CONNECTION`")]
pub use super::server::CALL_BUDGET_BYTES_PER_CONNECTION as CONNECTION_UNDER_WAY;
#[doc(hidden)]
#[deprecated(note = "renamed to `CALL_BYTES`")]
pub use super::server::CALL_BYTES as CALL;
#[doc(hidden)]
#[deprecated(note = "renamed to `CONNECTION_LIMIT_LOG_INTERVAL`")]
pub use super::server::CONNECTION_LIMIT_LOG_INTERVAL as NO_PLACE_TOLD;
#[doc(hidden)]
#[deprecated(note = "renamed to `CONNECTION_WINDOW_BYTES`")]
pub use super::server::CONNECTION_WINDOW_BYTES as CONNECTION_WINDOW;
#[doc(hidden)]
#[deprecated(note = "renamed to `HEADER_BYTES`")]
pub use super::server::HEADER_BYTES as HEADERS;
#[doc(hidden)]
#[deprecated(note = "renamed to `MAX_MESSAGE_BYTES`")]
pub use super::server::MAX_MESSAGE_BYTES as MESSAGE;
#[doc(hidden)]
#[deprecated(note = "renamed to `PEER_CALL_BYTES`")]
pub use super::server::PEER_CALL_BYTES as PEER_CALL;
#[doc(hidden)]
#[deprecated(note = "renamed to `PREFACE_TIMEOUT`")]
pub use super::server::PREFACE_TIMEOUT as PREFACE_PATIENCE;
#[doc(hidden)]
#[deprecated(note = "renamed to `RESERVED_CONNECTION_TIMEOUT`")]
pub use super::server::RESERVED_CONNECTION_TIMEOUT as KEPT_PATIENCE;
#[doc(hidden)]
#[deprecated(note = "renamed to `RESERVED_CONNECTIONS`")]
pub use super::server::RESERVED_CONNECTIONS as PLACES_KEPT;
#[doc(hidden)]
#[deprecated(note = "renamed to `RESERVED_FILES`")]
pub use super::server::RESERVED_FILES as FILES_KEPT;
#[doc(hidden)]
#[deprecated(note = "renamed to `RESERVED_REJECTION_GRACE`")]
pub use super::server::RESERVED_REJECTION_GRACE as KEPT_REFUSED;
#[doc(hidden)]
#[deprecated(note = "renamed to `SCRAPE_CACHE_TTL`")]
pub use super::server::SCRAPE_CACHE_TTL as SCRAPE_PERIOD;
#[doc(hidden)]
#[deprecated(note = "renamed to `SCRAPE_CONNECTIONS`")]
pub use super::server::SCRAPE_CONNECTIONS as SCRAPERS;
#[doc(hidden)]
#[deprecated(note = "renamed to `SCRAPE_TIMEOUT`")]
pub use super::server::SCRAPE_TIMEOUT as SCRAPE_PATIENCE;
#[doc(hidden)]
#[deprecated(note = "renamed to `STREAM_WINDOW_BYTES`")]
pub use super::server::STREAM_WINDOW_BYTES as STREAM_WINDOW;
#[doc(hidden)]
#[deprecated(note = "renamed to `CLIENT_COUNT_INTERVAL`")]
pub use super::services::CLIENT_COUNT_INTERVAL as COUNT_CLIENTS;
#[doc(hidden)]
#[deprecated(note = "renamed to `CLIENT_COUNT_MAX_LAG`")]
pub use super::services::CLIENT_COUNT_MAX_LAG as CLIENT_COUNTED;
#[doc(hidden)]
#[deprecated(note = "renamed to `CLIENT_COUNT_PROPAGATION_DELAY`")]
pub use super::services::CLIENT_COUNT_PROPAGATION_DELAY as CLIENTS_TOLD;
#[doc(hidden)]
#[deprecated(note = "renamed to `CLIENT_MESSAGE_BYTES`")]
pub use super::services::CLIENT_MESSAGE_BYTES as CLIENT_MESSAGE;
#[doc(hidden)]
#[deprecated(note = "renamed to `FRAME_TIMEOUT`")]
pub use super::services::FRAME_TIMEOUT as FRAME_PATIENCE;
#[doc(hidden)]
#[deprecated(note = "renamed to `REPORT_LOG_INTERVAL`")]
pub use super::services::REPORT_LOG_INTERVAL as REPORT_LOG;
#[doc(hidden)]
#[deprecated(note = "renamed to `REPORT_NOTE_BYTES`")]
pub use super::services::REPORT_NOTE_BYTES as REPORT_NOTE;
#[doc(hidden)]
#[deprecated(note = "renamed to `TOPOLOGY_DEBOUNCE`")]
pub use super::services::TOPOLOGY_DEBOUNCE as TOPOLOGY_PAUSE;
#[doc(hidden)]
#[deprecated(note = "renamed to `UNARY_TIMEOUT`")]
pub use super::services::UNARY_TIMEOUT as UNARY_PATIENCE;
#[doc(hidden)]
#[deprecated(note = "renamed to `APPEND_TIMEOUT`")]
pub use super::transport::APPEND_TIMEOUT as APPEND_PATIENCE;
#[doc(hidden)]
#[deprecated(note = "renamed to `COMMIT_UPDATE_ENTRIES`")]
pub use super::transport::COMMIT_UPDATE_ENTRIES as COMMIT_TOLD;
#[doc(hidden)]
#[deprecated(note = "renamed to `LINK_PING_INTERVAL`")]
pub use super::transport::LINK_PING_INTERVAL as LINK_PING;
#[doc(hidden)]
#[deprecated(note = "renamed to `LINK_PING_TIMEOUT`")]
pub use super::transport::LINK_PING_TIMEOUT as LINK_PATIENCE;
#[doc(hidden)]
#[deprecated(note = "renamed to `LINK_QUEUE_CALLS`")]
pub use super::transport::LINK_QUEUE_CALLS as LINK_QUEUE;
#[doc(hidden)]
#[deprecated(note = "renamed to `PEER_CONNECT_TIMEOUT`")]
pub use super::transport::PEER_CONNECT_TIMEOUT as CONNECT;
#[doc(hidden)]
#[deprecated(note = "renamed to `PEER_MESSAGE_BYTES`")]
pub use super::transport::PEER_MESSAGE_BYTES as PEER_MESSAGE;
#[doc(hidden)]
#[deprecated(note = "renamed to `RECONNECT_MAX_BACKOFF`")]
pub use super::transport::RECONNECT_MAX_BACKOFF as RECONNECT_MAX;
#[doc(hidden)]
#[deprecated(note = "renamed to `RECONNECT_MIN_BACKOFF`")]
pub use super::transport::RECONNECT_MIN_BACKOFF as RECONNECT_MIN;
#[doc(hidden)]
#[deprecated(note = "renamed to `SMALL_APPEND_BYTES`")]
pub use super::transport::SMALL_APPEND_BYTES as LINK_SMALL;
#[doc(hidden)]
#[deprecated(note = "renamed to `SNAPSHOT_BLOCK_TIMEOUT`")]
pub use super::transport::SNAPSHOT_BLOCK_TIMEOUT as SNAPSHOT_SILENCE;
#[doc(hidden)]
#[deprecated(note = "renamed to `SNAPSHOT_TRANSFER_TIMEOUT`")]
pub use super::transport::SNAPSHOT_TRANSFER_TIMEOUT as SNAPSHOT_TRANSFER;
#[doc(hidden)]
#[deprecated(note = "renamed to `REPLICA_COUNTS_TEXT`")]
pub use quorate_core::caps::REPLICA_COUNTS_TEXT as REPLICA_COUNTS_TOLD;
