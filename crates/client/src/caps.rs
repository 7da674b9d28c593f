//! All size limits and timeouts of the client, with compile-time assertions of the relations between them.
//!
//! Limits that the cluster imposes (key size, cost, limits per check, commands per frame) are in
//! [`quorate_core::caps`]. The client enforces them before sending.

use std::ops::Range;
use std::time::Duration;

pub(crate) use quorate_core::caps::{
    COMMANDS_PER_FRAME, KEY_BYTES, LIMITS_PER_CHECK, NODES as BOOTSTRAP_NODES, POLICY_NAME_BYTES, SESSION_SPAN,
};

/// Maximum frames in flight per shard and lane. Commands that arrive meanwhile go into the next frame. More frames cost
/// more messages; fewer leave the leader idle for a round trip.
pub(crate) const FRAMES_IN_FLIGHT: usize = 3;
/// Maximum commands queued per shard. Further commands are rejected as overloaded.
pub(crate) const QUEUED_COMMANDS: usize = 16 * COMMANDS_PER_FRAME;
/// Maximum bytes of keys queued per shard. Further commands are rejected as overloaded.
pub(crate) const QUEUED_BYTES: usize = 8 << 20;
/// Maximum bytes of keys in one frame, which keeps a message well below gRPC's usual 4 MiB limit.
pub(crate) const FRAME_BYTES: usize = 1 << 20;
/// Maximum commands and bytes of keys that a new frame preallocates. Up to this, it is sized after the previous frame.
pub(crate) const FRAME_PREALLOCATION: (usize, usize) = (256, 8 << 10);
/// Capacity of the channel that feeds frames to one node's stream.
pub(crate) const STREAM_FRAMES: usize = 64;
/// A framed connection accepts no more frames while this many bytes are waiting to be written.
pub(crate) const STREAM_BYTES: usize = 16 << 20;
/// Capacity of the engine's event channel. Dialing tasks wait while it is full.
pub(crate) const EVENTS: usize = 1024;
/// Maximum responses from one node that the engine handles before it sends the next frames.
pub(crate) const RESPONSES_PER_PASS: usize = 256;
/// Maximum checks in one `check_many`.
pub(crate) const CHECKS_PER_BATCH: usize = QUEUED_COMMANDS;
/// Maximum bytes of the host in a node's address.
pub(crate) const HOST_BYTES: usize = 253;
/// Maximum characters of a malformed address that an error message quotes.
pub(crate) const ADDRESS_QUOTED_CHARS: usize = 64;
/// Maximum endpoints that a client can be configured with.
pub(crate) const ENDPOINTS: usize = 64;
/// Maximum shards in a topology.
pub(crate) const SHARDS: usize = 4096;
/// Maximum nodes in a topology.
pub(crate) const NODES: usize = 1024;
/// Maximum unknown policy names that are remembered, so that a misspelled name pays [`UNKNOWN_POLICY_TIMEOUT`] only
/// once.
pub(crate) const UNKNOWN_POLICY_NAMES: usize = 256;

/// Slots in the denial cache. A check's hash selects the slot, and a new denial evicts the previous one.
pub(crate) const DENIAL_CACHE_SLOTS: usize = 8 * 1024;
/// Maximum total bytes of keys in a cached denial. Checks with longer keys always go to the cluster.
pub(crate) const DENIAL_CACHE_KEY_BYTES: usize = 512;
/// Maximum concurrent background refunds and settlements. Further charges stay as they are.
pub(crate) const BACKGROUND_REFUNDS: usize = 8 * 1024;
/// Additional space for canceled settlements and refunds, and for dropped reservations.
pub(crate) const BACKGROUND_CORRECTIONS: usize = 32 * 1024;
/// Number of its latest handles whose keys a client remembers. It keeps at most twice as many.
pub(crate) const KNOWN_HANDLES: usize = 4 * 1024;
/// Maximum total bytes of the keys that are remembered for one handle.
pub(crate) const KNOWN_HANDLE_KEY_BYTES: usize = 2 * 1024;

/// Slots in the table of the limiters before authentication. The hash of a caller's limits selects one.
#[cfg(feature = "tower")]
pub(crate) const GUARD_SLOTS: usize = 16 * 1024;
/// The most requests of one caller that such a limiter passes before it has charged them.
#[cfg(feature = "tower")]
pub(crate) const GUARD_MARGIN: u32 = 8;
/// The shortest time for which it asks the cluster first, once a caller's limit has run low or could not be checked.
#[cfg(feature = "tower")]
pub(crate) const GUARD_LOW_TIMEOUT: Duration = Duration::from_secs(60);
/// The same once a caller has run up a debt. A window forgets that, and would otherwise give the margin anew each time.
#[cfg(feature = "tower")]
pub(crate) const GUARD_DEBT_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// How long a caller's tickets wait for a further limiter, once that has denied one of its requests.
#[cfg(feature = "tower")]
pub(crate) const GUARD_DENIAL_TIMEOUT: Duration = Duration::from_secs(60);
/// The time that a request beyond the margin waits for its turn, before it tries to reserve its units.
#[cfg(feature = "tower")]
pub(crate) const GUARD_WAIT_TIMEOUT: Duration = Duration::from_millis(50);
/// The same after an attempt that has found only the margin's units.
#[cfg(feature = "tower")]
pub(crate) const GUARD_RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The time after which such a request is refused, unless its queue moves.
#[cfg(feature = "tower")]
pub(crate) const GUARD_STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The lifetime of its reservation, which outlasts an election.
#[cfg(feature = "tower")]
pub(crate) const GUARD_HOLD_TTL: Duration = Duration::from_secs(10);

/// The largest body of a gRPC call that the layer reads to bind a request ID. It is tonic's default limit for a message.
#[cfg(feature = "tonic")]
pub(crate) const GRPC_BODY_BYTES: usize = 4 * 1024 * 1024;

/// Buckets in the table of leases. A key's hash selects the bucket.
pub(crate) const LEASE_BUCKETS: usize = 128;
/// Maximum leases in one bucket. Further hot keys of that bucket get none.
pub(crate) const LEASES_PER_BUCKET: usize = 8;
/// Keys per bucket whose checks are counted to find the hot ones.
pub(crate) const LEASE_CANDIDATES: usize = 8;
/// A key is hot after this many checks within one [`HOT_KEY_INTERVAL`].
pub(crate) const HOT_KEY_CHECKS: u32 = 8;
/// A lease ends after a [`HOT_KEY_INTERVAL`] with fewer checks than this.
pub(crate) const COLD_KEY_CHECKS: u32 = 3;
/// The interval in which a key's checks are counted.
pub(crate) const HOT_KEY_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum checks that a slice must cover, since reserving and settling it takes two commands.
pub(crate) const LEASE_MIN_CHECKS: u64 = 4;
/// A slice is at most this many times the units that were asked for since the previous one.
pub(crate) const LEASE_GROWTH: u64 = 4;
/// A slice is at most the key's remaining units divided by this, which leaves the rest to other clients.
pub(crate) const LEASE_REMAINING_DIVISOR: u64 = 8;
/// Default for the longest time that a slice is spent.
pub(crate) const LEASE_LIFETIME: Duration = Duration::from_secs(1);
/// Upper bound on the configured lifetime of a slice.
pub(crate) const LEASE_LIFETIME_MAX: Duration = Duration::from_secs(60);
/// How much longer than its lifetime a slice is reserved, so that its settlement arrives in time.
pub(crate) const LEASE_SETTLE_TIMEOUT: Duration = Duration::from_secs(1);
/// A slice ends early by its span divided by this, because the client's clock may run slower than the cluster's.
pub(crate) const LEASE_DRIFT_DIVISOR: u32 = 50;
/// A slice also ends early by this much, because the cluster's clock is corrected in steps.
pub(crate) const LEASE_CLOCK_MARGIN: Duration = Duration::from_millis(2);
/// Time until the next request for a slice, after one has failed or the key is too close to its limit.
pub(crate) const LEASE_RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The longest sleep of a lease's task.
pub(crate) const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The longest time that a denial by a policy with leases is cached, because other clients return units all the time.
pub(crate) const LEASED_DENIAL_TTL: Duration = Duration::from_millis(100);

/// Time after a shard's last overload rejection at which the congestion window becomes unlimited again.
pub(crate) const WINDOW_RESET_TIMEOUT: Duration = Duration::from_secs(1);
/// Default for the longest time that a denial is cached.
pub(crate) const DENIAL_CACHE_TTL: Duration = Duration::from_secs(1);
/// Upper bound on the configured lifetime of a cached denial.
pub(crate) const DENIAL_CACHE_TTL_MAX: Duration = Duration::from_secs(3600);
/// The number of denied keys that a coordinator remembers at least, and of locked-out keys that the local fallback does.
pub(crate) const DENIED_KEYS: usize = 1 << 16;
/// The longest time for which such a key is remembered: that of the longest block.
pub(crate) const DENIED_KEY_TTL_MAX: Duration = Duration::from_secs(366 * 86_400);
/// How long the local fallback denies a key after the cluster has reported a limit of 0 for it.
pub(crate) const LOCAL_ZERO_LIMIT_TTL: Duration = Duration::from_secs(600);
/// A permit is renewed after its `ttl` divided by this, which leaves the rest of the `ttl` for a failover.
pub(crate) const PERMIT_RENEWAL_DIVISOR: u32 = 3;
/// Default deadline of an `acquire`.
pub(crate) const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(10);
/// The wait that stands for all longer ones, whose end an `Instant` might not represent.
pub(crate) const ACQUIRE_TIMEOUT_MAX: Duration = Duration::from_secs(30 * 365 * 24 * 3600);
/// Minimum time that an `acquire` gives the cluster to respond, since its last attempt may start right at its deadline.
pub(crate) const ACQUIRE_RESPONSE_TIMEOUT: Duration = Duration::from_millis(50);
/// Minimum sleep between attempts of an `acquire`: the resolution of tokio's timer.
pub(crate) const ACQUIRE_MIN_BACKOFF: Duration = Duration::from_millis(1);
/// The longest time between two attempts of the first waiter, because a settlement can free units at any moment.
pub(crate) const ACQUIRE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The most waiters that one grant lets make their attempts together.
pub(crate) const WAITERS_PER_GRANT: usize = 256;
/// The interval at which the first waiter of a line must show that it is still polled. If it misses one, the next may pass.
pub(crate) const WAITER_PING_INTERVAL: Duration = Duration::from_millis(100);
/// Deadline of a background refund. Also how long after its own deadline the client waits for the response to a
/// canceled check, to learn what to refund.
pub(crate) const BACKGROUND_REFUND_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a caller that waits for a background release looks for an open circuit breaker.
pub(crate) const RELEASE_OUTAGE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Default deadline of a check that a fallback can decide. A burst on a busy machine must not outlast it, or the fallback would
/// let that burst pass.
pub(crate) const DEFAULT_DEADLINE: Duration = Duration::from_secs(1);
/// A request's first check that takes longer shares its deadline with the second, which gets at least this.
#[cfg(feature = "tower")]
pub(crate) const SHARED_WAIT: Duration = Duration::from_millis(100);
/// Default deadline of a check that fails closed. It outlasts an election, so a longer silence is an outage.
pub(crate) const FAIL_CLOSED_DEADLINE: Duration = Duration::from_secs(3);
/// A shard whose responses keep taking longer than this has an outage too, unless the client's deadline is longer.
pub(crate) const OUTAGE_LATENCY: Duration = Duration::from_secs(1);
/// The part of a deadline that is set aside for waking the caller, capped at an eighth of the deadline. Timers fire up
/// to a millisecond late, and the woken task has to wait for a core.
pub(crate) const WAKEUP_MARGIN: Duration = Duration::from_millis(2);
/// Default deadline of a refund, settlement or reset, unless the client's deadline is longer. No request is blocked on
/// them, and a shard replaces a lost leader within two seconds.
pub(crate) const OPERATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Default check deadline for a client of the fake cluster. It is long so that tests do not depend on the machine's
/// speed.
#[cfg(feature = "testing")]
pub(crate) const TEST_DEADLINE: Duration = Duration::from_secs(1);
/// Upper bound on any configured deadline.
pub(crate) const DEADLINE_MAX: Duration = Duration::from_secs(3600);
/// Default time that `connect` waits for the first topology.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a node that is being dialed counts as unresponsive. Also the minimum timeout of an attempt to open
/// a stream.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum timeout of an attempt to open a stream. Between the two bounds, the client's connect timeout applies. A name
/// lookup that takes longer carries over to the next attempt.
pub(crate) const DIAL_TIMEOUT_MAX: Duration = Duration::from_secs(10);
/// Timeout of a TCP handshake. It allows for one retransmission, which the kernel sends after a second.
pub(crate) const TCP_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a TLS handshake.
pub(crate) const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum length of a token.
pub(crate) const TOKEN_BYTES: usize = 4 << 10;
/// How often a client looks for a new token or new certificates.
pub(crate) const CREDENTIALS_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a stream with the previous credentials is read for its remaining responses.
pub(crate) const ROTATION_DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Added to the backoff before a node that refused this client is dialed again.
pub(crate) const REFUSED_REDIAL_INTERVAL: Duration = Duration::from_millis(250);
/// How long one endpoint is dialed before the next is dialed too, unless the caller's timeout is too close.
pub(crate) const DIAL_STAGGER_DELAY: Duration = Duration::from_millis(100);
/// A topology stream that lasts this long resets the stagger delay, which grows while switching nodes does not help.
pub(crate) const DIAL_STAGGER_RESET_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection waits for a name lookup before it uses the host's previous addresses.
pub(crate) const SLOW_LOOKUP_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum concurrent name lookups in the process. Each blocks a thread.
pub(crate) const LOOKUP_THREADS: usize = 2 * ENDPOINTS;
/// Maximum hosts whose addresses the process remembers.
pub(crate) const LOOKUP_HOSTS: usize = 2 * NODES;
/// How long a shard waits for a pending connection before it tries another replica.
pub(crate) const DIAL_FAILOVER_TIMEOUT: Duration = Duration::from_millis(50);
/// Default lifetime of a reservation.
pub(crate) const RESERVATION_TTL: Duration = Duration::from_secs(60);
/// Timeout of a frame that opens a session, closes one, or probes a shard. The frame is then sent again.
pub(crate) const INTERNAL_FRAME_TIMEOUT: Duration = Duration::from_secs(1);
/// Replaces [`INTERNAL_FRAME_TIMEOUT`] for opening a session after that has expired, because a shard on slow disks
/// takes longer to commit anything.
pub(crate) const SLOW_OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Default deadline of an admin call. It is long because applying policies waits for every shard.
pub(crate) const ADMIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a read-only admin call waits for one node before it also asks another, unless the deadline is too close. It
/// is longer than a partitioned node takes to notice the partition.
pub(crate) const ADMIN_HEDGE_DELAY: Duration = Duration::from_millis(1500);
/// Time for which a read that has a stale answer waits for a current one. It covers another stale node and a silent one.
pub(crate) const ADMIN_STALE_TIMEOUT: Duration = Duration::from_secs(4);
/// Rounds over all endpoints after which a call of `Admin`, or of `Limits` without a client, ends if no node has responded.
pub(crate) const UNANSWERED_ROUNDS: u32 = 3;
/// Time for which the shortest round trip to a shard stands for the later ones.
pub(crate) const ROUND_TRIP_WINDOW: Duration = Duration::from_secs(10);
/// Default deadline of a call of `Limits`. It covers a failover.
pub(crate) const LIMITS_TIMEOUT: Duration = Duration::from_secs(5);
/// Upper bound on the deadline of a call of `Limits`, so that no retry outlives its idempotency key.
pub(crate) const LIMITS_TIMEOUT_MAX: Duration = Duration::from_secs(300);
/// One attempt of a call of `Limits` may take half of the deadline, or this if it is longer.
pub(crate) const LIMITS_ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// The time that a call of `Limits` waits for a connection before it tries the next endpoint. The dial goes on.
pub(crate) const LIMITS_DIAL_TIMEOUT: Duration = Duration::from_millis(500);
/// Time after a failed unary call until its node is dialed again. Until that succeeds, calls try the node last.
pub(crate) const LIMITS_REDIAL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a `Limits` without a client reads the cluster's nodes, while it is in use.
pub(crate) const LIMITS_DISCOVERY_INTERVAL: Duration = Duration::from_secs(30);
/// Default time for which the cluster keeps the answer to a request ID.
pub(crate) const REQUEST_TTL: Duration = Duration::from_secs(600);
/// The time for which the client tries to give up an attempt. A late give-up is safe, and ends a wrong charge.
pub(crate) const GIVE_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of successors after which a request gets its stored denial, even if that has lapsed.
pub(crate) const LAPSED_DENIALS: u32 = 63;
/// Maximum time for which the cluster keeps the answer to a request ID.
pub(crate) const REQUEST_TTL_MAX: Duration = Duration::from_secs(24 * 3600);
/// The maximum size of the calls in one batch of `Limits`. Nodes accept 64 KiB.
pub(crate) const LIMITS_BATCH_BYTES: usize = 60 << 10;
/// The lowest cluster version whose topology the client accepts. The nodes of a lower one would ignore members of its
/// calls, such as the number of an attempt.
pub(crate) const CLUSTER_VERSION_MIN: u32 = 7;
/// Maximum overrides in one admin call. More are split into several calls.
pub(crate) const OVERRIDES_PER_CALL: usize = 1_000;
/// Maximum attempts to sync a subscription whose revision keeps going out of date.
pub(crate) const SYNC_ATTEMPTS: u32 = 20;
/// Minimum wait between those attempts. The upper bound starts at twice this, and doubles with each further attempt.
pub(crate) const SYNC_BACKOFF_MIN: Duration = Duration::from_millis(10);
/// Maximum wait between those attempts.
pub(crate) const SYNC_BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Maximum bytes of an admin message.
pub(crate) const ADMIN_BYTES: usize = 64 << 20;
/// How long `close` waits for background refunds, and then again for frames in flight.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Upper bound on the first backoff. The bound doubles with each further failure.
pub(crate) const BACKOFF_FIRST: Duration = Duration::from_millis(5);
/// Upper bound on any backoff.
pub(crate) const BACKOFF_MAX: Duration = Duration::from_millis(250);
/// A response or a connection that takes this long has stalled.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_millis(300);
/// The client switches to another node for the topology if a call gets no response for a time in this range, or if a
/// response shows that a newer one exists and it does not arrive. A shorter pause causes no election, and a fleet that
/// dialed at once would delay the node that is catching up.
pub(crate) const SWITCH_TIMEOUT: Range<Duration> = Duration::from_millis(550)..Duration::from_millis(750);
/// Added to that time if the client watches another replica of the shard, which will announce a new leader.
pub(crate) const SWITCH_GRACE: Duration = Duration::from_millis(200);
/// The time after which the client connects to the replicas of its shards that it has no stream to.
pub(crate) const STANDBY_DELAY: Range<Duration> = Duration::from_secs(1)..Duration::from_secs(6);
/// The client switches to another node for the policies if a requested policy stays unknown for this long. The timeout
/// doubles, up to 16 times this value, while switching does not help.
pub(crate) const MISSING_POLICY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the known cluster must be silent before the client trusts a single node that reports a cluster restored
/// from its backup.
pub(crate) const CLUSTER_LOST_TIMEOUT: Duration = Duration::from_secs(30);
/// A shard's frames go to another replica if their node has executed none of them for this long.
pub(crate) const NO_PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);
/// That timeout doubles up to this value each time it expires, in case the node is only slow.
pub(crate) const NO_PROGRESS_TIMEOUT_MAX: Duration = Duration::from_secs(8);
/// A stream with an outstanding frame is closed if it receives nothing for this long.
pub(crate) const SILENT_STREAM_TIMEOUT: Duration = Duration::from_millis(1200);
/// The timeout of a silent stream doubles up to this value each time it expires, in case the node is only slow. A
/// prompt response resets it.
pub(crate) const SILENT_STREAM_TIMEOUT_MAX: Duration = Duration::from_secs(6);
/// Time for which frames that go around a silent link keep doing so, in case it flaps. It doubles with each relapse.
pub(crate) const LINK_HOLD_DOWN: Duration = Duration::from_secs(30);
pub(crate) const LINK_HOLD_DOWN_MAX: Duration = Duration::from_secs(300);
/// How long a check with an unknown policy waits for a newer policy set, in case the policy was applied a moment ago.
pub(crate) const UNKNOWN_POLICY_TIMEOUT: Duration = Duration::from_millis(250);
/// Replaces [`UNKNOWN_POLICY_TIMEOUT`] if that wait has already expired once for the same name and policy set. It is
/// just long enough for a newly applied policy to reach the client.
pub(crate) const UNKNOWN_POLICY_REPEAT_TIMEOUT: Duration = Duration::from_millis(20);

/// Maximum attempts per shard that are tracked after their callers gave up, so that their responses still reach the
/// circuit breaker.
pub(crate) const ABANDONED_ATTEMPTS: usize = 16;
/// Consecutive timed-out checks after which a shard's circuit breaker opens.
pub(crate) const BREAKER_FAILURES: u32 = 5;
/// Minimum time between the first and last of the timeouts that open a breaker, because one brief stall fails many
/// checks at once. The slow-call threshold applies instead if it is longer.
pub(crate) const BREAKER_WINDOW: Duration = Duration::from_millis(100);
/// One timeout opens the breaker of a shard that has left its calls unanswered for this long, which exceeds an election.
pub(crate) const BREAKER_OUTAGE: Duration = Duration::from_millis(1750);
/// A breaker that reopens within this time after closing needs a trial period, not just one response, to close again.
pub(crate) const BREAKER_FLAP_WINDOW: Duration = Duration::from_secs(10);
/// Initial and maximum trial period: how long responses must stay timely before a flapping breaker closes. The period
/// doubles on each reopening.
pub(crate) const BREAKER_TRIAL: Duration = Duration::from_millis(100);
pub(crate) const BREAKER_TRIAL_MAX: Duration = Duration::from_millis(800);
/// Interval between probes during a breaker's trial period.
pub(crate) const BREAKER_PROBE_INTERVAL: Duration = Duration::from_millis(25);
/// Time for which a breaker stays open before it closes to see whether early grants are timely, although probes are late.
pub(crate) const BREAKER_ESCROW_INTERVAL: Duration = Duration::from_secs(3);
/// Time for which it then stays closed, because the leader may first have to open the escrow.
pub(crate) const BREAKER_ESCROW_GRACE: Duration = Duration::from_millis(750);
/// Maximum keys in the local fallback's table, over all policies.
pub(crate) const LOCAL_KEYS: u64 = 100_000;
/// Maximum bytes of sliding logs and reservations in the local fallback's table.
pub(crate) const LOCAL_LOG_BYTES: u64 = 8 << 20;
/// Minimum interval between log messages that many requests can trigger, such as degraded decisions of one policy or
/// errors in a layer.
pub(crate) const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between warnings about the same mistake in a service's set-up.
pub(crate) const SETUP_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout of a false-positive report, and the maximum bytes of its note.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const REPORT_NOTE_BYTES: usize = 1_024;
/// Upper bound on the `retry_after` of a local fallback denial. Outages rarely last longer, and the cluster may then
/// allow the request.
pub(crate) const LOCAL_RETRY_AFTER_MAX: Duration = Duration::from_secs(5);
/// Maximum policies whose `on_unavailable` setting the builder can override.
pub(crate) const FALLBACK_OVERRIDES: usize = quorate_core::caps::POLICIES;
/// Upper bound on the slots of an in-flight limit, and on its waiting callers.
pub(crate) const IN_FLIGHT_MAX: usize = 1 << 20;

/// Maximum bytes of one part of a composite key. A longer part is replaced by its digest.
#[cfg(feature = "tower")]
pub(crate) const KEY_PART_BYTES: usize = 320;
/// Maximum bytes of a key's hash tag, without the braces. A longer tag is replaced by its digest.
#[cfg(feature = "tower")]
pub(crate) const KEY_TAG_BYTES: usize = 256;
/// Maximum trusted networks of one `ClientIp`.
#[cfg(feature = "tower")]
pub(crate) const TRUSTED_NETWORKS: usize = 256;
/// Maximum addresses examined in a forwarding header, from the right.
#[cfg(feature = "tower")]
pub(crate) const FORWARDED_HOPS: usize = 32;
/// Maximum bytes of forwarding headers examined, from the right. The element that crosses this limit is examined in
/// full.
#[cfg(feature = "tower")]
pub(crate) const FORWARDED_BYTES: usize = 64 << 10;
/// Requests with a token after which a layer warns of a limit that has never found its key.
#[cfg(feature = "tower")]
pub(crate) const KEYLESS_TOKEN_REQUESTS: u32 = 10;
/// The same for requests with a cookie, which anonymous visitors have too.
#[cfg(feature = "tower")]
pub(crate) const KEYLESS_COOKIE_REQUESTS: u32 = 1_000;
/// Maximum keys for verifying signed identities.
#[cfg(feature = "tower")]
pub(crate) const SIGNING_KEYS: usize = 16;
/// Maximum bytes of a signing key's ID.
#[cfg(feature = "tower")]
pub(crate) const SIGNING_KEY_ID_BYTES: usize = 32;
/// Minimum bytes of a signing key's secret.
#[cfg(feature = "tower")]
pub(crate) const SIGNING_SECRET_BYTES: usize = 32;
/// Maximum time until a signed identity expires.
#[cfg(feature = "tower")]
pub(crate) const SIGNED_TTL_MAX: Duration = Duration::from_secs(24 * 3600);
/// How far the signer's clock may be ahead of the verifier's.
#[cfg(feature = "tower")]
pub(crate) const SIGNED_CLOCK_SKEW: Duration = Duration::from_secs(60);
/// Maximum bytes of a signed identity's header value.
#[cfg(feature = "tower")]
pub(crate) const SIGNED_BYTES: usize = 2 << 10;
/// The `Retry-After` that a layer sends if the cluster is unavailable.
#[cfg(feature = "tower")]
pub(crate) const UNAVAILABLE_RETRY_AFTER: Duration = Duration::from_secs(1);
#[cfg(feature = "tower")]
const _: () = assert!(3 * KEY_PART_BYTES + 2 <= KEY_BYTES && KEY_TAG_BYTES + 2 <= KEY_PART_BYTES);
#[cfg(feature = "tower")]
const _: () = assert!(2 * KEY_BYTES <= SIGNED_BYTES);
const _: () = assert!(2 * FRAMES_IN_FLIGHT <= STREAM_FRAMES && (FRAMES_IN_FLIGHT as u64) < SESSION_SPAN);
const _: () = assert!(LIMITS_PER_CHECK * KEY_BYTES <= FRAME_BYTES && FRAME_BYTES <= QUEUED_BYTES);
const _: () =
    assert!(DENIAL_CACHE_SLOTS.is_power_of_two() && DENIAL_CACHE_TTL.as_micros() <= DENIAL_CACHE_TTL_MAX.as_micros());
const _: () = assert!(ACQUIRE_TIMEOUT.as_micros() <= DEADLINE_MAX.as_micros());
// With a short deadline, only a probe waits for long enough.
const _: () = assert!(SWITCH_TIMEOUT.end.as_micros() + SWITCH_GRACE.as_micros() < INTERNAL_FRAME_TIMEOUT.as_micros());
const _: () = assert!(STALL_TIMEOUT.as_micros() < SILENT_STREAM_TIMEOUT.as_micros());
const _: () = assert!(
    BACKOFF_FIRST.as_micros() < DEFAULT_DEADLINE.as_micros() && BACKOFF_FIRST.as_micros() < BACKOFF_MAX.as_micros()
);
const _: () = assert!(
    DEFAULT_DEADLINE.as_micros() < OPERATION_TIMEOUT.as_micros()
        && BACKOFF_MAX.as_micros() < OPERATION_TIMEOUT.as_micros()
);
const _: () = assert!(SILENT_STREAM_TIMEOUT.as_micros() < BREAKER_OUTAGE.as_micros());
const _: () = assert!(BREAKER_PROBE_INTERVAL.as_micros() < BREAKER_TRIAL.as_micros());
const _: () = assert!(IN_FLIGHT_MAX < tokio::sync::Semaphore::MAX_PERMITS && IN_FLIGHT_MAX < u32::MAX as usize);
const _: () = assert!(RESERVATION_TTL.as_micros() <= quorate_core::caps::RESERVATION.0 as u128);
