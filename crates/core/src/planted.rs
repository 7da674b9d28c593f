//! Deliberate bugs that verify that the simulator can find them.
//!
//! This module is built only with the `planted` feature, and a fault is active only on a thread that enabled it. Each
//! fault site tests for its fault with the `planted!` macro. A quoted name in a description is the guarantee in
//! `docs/guarantees.md` that the fault violates.

use std::cell::Cell;

thread_local! {
    static PLANTED: Cell<Option<Planted>> = const { Cell::new(None) };
}

macro_rules! faults {
    ($($(#[$doc:meta])* $fault:ident,)*) => {
        /// A deliberate bug that a test can enable.
        ///
        /// ```
        /// use quorate_core::planted::{Planted, is, plant};
        /// plant(Some(Planted::VoteNotSynced));
        /// assert!(is(Planted::VoteNotSynced) && !is(Planted::AnswerBeforeSync));
        /// plant(None);
        /// ```
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Planted {
            $($(#[$doc])* $fault,)*
        }

        impl Planted {
            /// Every planted fault.
            pub const ALL: &'static [Planted] = &[$(Planted::$fault),*];
        }
    };
}

faults! {
    /// A replica adds its local clock reading to a batch's stamp when it applies the batch.
    ApplyReadsClock,
    /// A log append is acknowledged before it is fsynced.
    AnswerBeforeSync,
    /// A vote is granted before it is fsynced; it reaches the disk only with the next entries.
    VoteNotSynced,
    /// A snapshot omits one key.
    SnapshotDropsKey,
    /// A retried frame is decided, and charged, again.
    RetryChargesAgain,
    /// A leader stamps batches with its own wall clock instead of the time that a majority agrees on.
    LeaderUsesOwnClock,
    /// The client reports that nothing was charged when the outcome is unknown.
    ErrorHidesCharge,
    /// A policy set that Raft rejected is not proposed again in the same term.
    RejectedPoliciesNotRetried,
    /// A starting node trusts its own wall clock although the cluster's clocks disagree.
    FreshClockTrusted,
    /// A leader lease never expires once the leader has been acknowledged.
    LeaseNeverEnds,
    /// A starting node grants votes immediately, without waiting for an earlier leader lease to expire.
    RestartedNodeVotesEarly,
    /// A retried frame that may already have been executed is denied without going through the log.
    RetryDeniedWithoutLog,
    /// The client does not refund the shards that granted their part of a denied multi-shard check.
    DenialKeepsCharge,
    /// The client answers from a cached denial whose wait has elapsed.
    ExpiredCachedDenialUsed,
    /// A denial reports a `retry_after` that is one microsecond too short.
    WaitTooShort,
    /// A decision reports the policy version before the one that made it.
    StalePolicyVersionReported,
    /// Log entries that a snapshot covers are never purged.
    LogNeverPurged,
    /// A corrupt log is truncated at the corruption, as if the rest had never been acknowledged.
    CorruptLogTruncated,
    /// A new node reuses the ID of the newest node if that node was removed.
    NodeIdReused,
    /// A shard move counts as complete as soon as the shard's leader is asked to perform it.
    MoveCompletedEarly,
    /// New command kinds are enabled when one node supports them instead of all nodes.
    VersionRaisedEarly,
    /// A retried settlement reports an actual cost of zero.
    RetrySettlesNothing,
    /// No snapshot is ever taken, however long the log grows.
    NeverCompacted,
    /// The client's circuit breaker stays open after the shard responds again, so calls with short deadlines keep
    /// failing locally.
    BreakerStaysOpen,
    /// A new leader ignores its shard's last stamp while the cluster's clocks disagree.
    LastStampForgotten,
    /// A leader keeps the clock offset from its election and ignores later corrections.
    ClockNotCorrected,
    /// A backup saves the policies first, so shards saved later may have newer policies.
    PoliciesSavedFirst,
    /// A token bucket keeps its time of being full across a policy change, ignoring the new capacity. Breaks "Never
    /// over".
    BucketIgnoresNewCapacity,
    /// A retried frame's answers carry the retry's receipt, under which nothing was charged. Breaks "Never twice".
    RetryNewReceipt,
    /// If some nodes report no clock reading, the median of the others is used as the median of all. Breaks "Time only
    /// moves forward".
    MedianIgnoresMissingClocks,
    /// A backup uses each shard's latest existing snapshot, however stale it is. Breaks "Never forgotten".
    BackupOfOldState,
    /// No node ever counts as up for long enough to receive a leadership transfer. Breaks "It comes back".
    NodeNeverStable,
    /// After one caller abandons its part of a frame, the frame's remaining checks are sent with cost 1. Breaks "Never
    /// over".
    CostsOmittedAfterCancel,
    /// The client keeps a cached denial after its own refund has freed the allowance. Breaks "True waits".
    OwnRefundMissed,
    /// If several shards deny a check, the first shard's wait is reported instead of the longest. Breaks "True waits".
    FirstShardWaitReported,
    /// A multi-shard check that one shard denied is granted if another part was decided by the fallback.
    FallbackOverridesDenial,
    /// Grants from the client's local fallback share are not charged to that share.
    ShareNotCharged,
    /// A refund or settlement that changed nothing is reported as having changed a limit.
    EmptyRefundReportsChange,
    /// A new key is inserted into a full table.
    TableOverfilled,
    /// A full table evicts keys of policies with `on_full = "refuse"`.
    AnyKeyEvicted,
    /// A table counts as full at half its capacity.
    FullTooSoon,
    /// A frame is admitted to a full queue.
    QueueOverfilled,
    /// A fixed window refunds a charge from an earlier window to the current window. Breaks "Never over".
    RefundCrossesWindow,
    /// A sliding counter counts as fully recovered when its window ends, before its count has decayed. Breaks "Never
    /// over".
    CounterSweptEarly,
    /// A token bucket refunds units that it has already refilled. Breaks "Never over".
    RefundIgnoresRefill,
    /// A leaky bucket refunds a charge that is not the last in its queue. Breaks "Never over".
    LeakyRefundOutOfOrder,
    /// A sliding log reports the wait for one unit, regardless of the check's cost. Breaks "True waits".
    LogWaitsForOne,
    /// A token bucket computes its wait as if reservations did not cap its refill. Breaks "True waits".
    WaitIgnoresHolds,
    /// The sweep drops a reset record while a charge from before the reset could still be refunded. Breaks "Never
    /// over".
    ResetSweptEarly,
    /// A charge remains refundable after its policy's algorithm, window or rate changed. Breaks "Never over".
    RefundSurvivesRateChange,
    /// A shadow-mode limit is charged although another limit denies the check. Breaks "All or nothing".
    ShadowChargedAlone,
    /// A session also discards the answers of its lowest unanswered frame when a later frame arrives. Breaks "Never
    /// twice".
    AwaitedFrameForgotten,
    /// An amendment omits a policy whose mode changed if its algorithm and parameters did not. Breaks "One policy at a
    /// time".
    AmendmentMissesMode,
    /// All new keys of one check are counted against the same last free slot of the table. Breaks "Bounded".
    LastSlotCountedTwice,
    /// A snapshot omits the shard's reset records. Breaks "It comes back".
    SnapshotOmitsResets,
    /// A check is denied without the log while a refund, settlement or reset is in flight. Breaks "Never forgotten".
    DeniesPastRefund,
    /// A leader keeps denying checks under its leader lease after starting a leadership transfer. Breaks "Never
    /// forgotten".
    LeaseOutlivesTransfer,
    /// The log appends to a new segment before the segment's directory entry is fsynced. Breaks "Never forgotten".
    SegmentNameNotSynced,
    /// With interval fsync, the control group's entries are also fsynced only at intervals. Breaks "Never forgotten".
    ControlSyncedLate,
    /// A snapshot fetched from another node is used before its contents are fsynced. Breaks "Never forgotten".
    FetchedSnapshotNotSynced,
    /// A log that ends before its recorded synced position is accepted. Breaks "Corruption is found, never served".
    SyncedMarkIgnored,
    /// If the reported clocks disagree, the previously agreed time is discarded. Breaks "Time only moves forward".
    AgreedTimeDropped,
    /// A reloaded control state takes its highest member's ID as the last ID assigned. Breaks "Nodes come and go
    /// unnoticed".
    LastNodeIdNotLoaded,
    /// A shard move keeps waiting for a dead node that has since been removed. Breaks "It comes back".
    MoveWaitsForRemovedNode,
    /// The client treats a frame whose outcome is unknown to the leader as not executed. Breaks "Never twice".
    UnknownOutcomeAssumedRefused,
    /// The error of a multi-shard check describes one shard and hides charges left on the others. Breaks "Never twice".
    MultiShardErrorHidesCharge,
    /// A leaky bucket is charged after another shard has denied the check. Breaks "All or nothing".
    LeakyChargedAfterDenial,
    /// A cached denial reports its original wait instead of the remaining wait. Breaks "True waits".
    CachedDenialKeepsWait,
    /// A client's local share of a token bucket refills at the rate of the whole bucket. Breaks "Never over".
    ShareRefillsInFull,
    /// With the cluster unavailable, a check follows its last limit's `on_unavailable` instead of the strictest. Breaks
    /// "Never over".
    FallbackUsesLastLimit,
    /// A token bucket reservation that expires unsettled counts as unused. Breaks "Never over".
    ExpiredHoldRefunded,
    /// A sliding counter whose window length changes keeps its current count but drops the previous window's. Breaks
    /// "Never over".
    NewWindowDropsPrevious,
    /// A log truncation is applied in memory but not recorded on disk. Breaks "It comes back".
    TruncationNotWritten,
    /// After a snapshot install, a replica writes its previous voter set into its own snapshots. Breaks "It comes
    /// back".
    InstallKeepsOldVoters,
    /// An unlogged denial is evaluated at the last entry's stamp instead of the current time. Breaks "True waits".
    DeniesAtLastStamp,
    /// A node that was unreachable for a while does not re-enable elections when it is reachable again. Breaks "It
    /// comes back".
    ElectionsStayOff,
    /// A policy whose parameters change gets a new ID, so its keys lose their usage. Breaks "Never over".
    ChangedPolicyRenumbered,
    /// A node that starts while clocks disagree adds its monotonic clock to the last stamp. Breaks "Time only moves
    /// forward".
    StampUsedAsOffset,
    /// A cached denial answers checks of the same keys regardless of their cost. Breaks "True waits".
    CachedDenialIgnoresCost,
    /// The client accepts an unlogged denial although it has since retried the check. Breaks "Never twice".
    StaleDenialAccepted,
    /// A client forgets the usage of its local share when the policies or the number of clients change. Breaks "Never
    /// over".
    LocalShareReset,
    /// A leader upgrades its shard to the newest version that its node supports, whatever the cluster version is.
    ShardUpgradedEarly,
    /// A leader closes an escrow that it finds open without charging the forfeit. Breaks "Never over".
    NoForfeit,
    /// A forfeit charges only the keys that have state. Breaks "Never over".
    ForfeitSkipsNewKeys,
    /// An early grant that never reached the log can be refunded. Breaks "Never over".
    RefundsLostGrant,
    /// A check is granted early although an uncommitted command gives allowance back to its key. Breaks "Never over".
    EarlyGrantPastRefund,
    /// A key's uncommitted early grants can add up to more than its escrow. Breaks "Never over".
    EscrowExceeded,
    /// A check is granted early with a stamp beyond the committed horizon. Breaks "Never over".
    EarlyGrantBeyondHorizon,
    /// A check is granted early after the leader has proposed to close the escrow. Breaks "Never forgotten".
    EarlyGrantAfterClose,
    /// The client keeps spending a lease after its end. Breaks "Never over".
    LeaseSpentAfterEnd,
    /// An override stays in force after its end. Breaks "Never over".
    OverrideOutlivesEnd,
    /// A charge remains refundable after an override changed its key's window or rate. Breaks "Never over".
    OverrideKeepsRefunds,
    /// A denial that would start a block is answered without the log, so no block starts.
    BlockNotLogged,
    /// Releasing a permit that no longer counts releases another one. Breaks "Never over".
    ReleaseIgnoresIdentity,
    /// A check is granted early although an uncommitted override or adjustment changes its key. Breaks "Never over".
    EarlyGrantPastOverride,
    /// A snapshot omits the blocks of its keys. Breaks "It comes back".
    SnapshotOmitsBlocks,
    /// A negative adjustment of a sliding counter takes its full amount from both windows. Breaks "Never over".
    GiveBackCountedTwice,
    /// A denial of a key that is already blocked starts its block again. Breaks "True waits".
    DenialExtendsBlock,
    /// Renewing an expired permit that has not been dropped yet makes it count again. Breaks "Never over".
    RenewRevivesPermit,
    /// A repeat of an idempotency key or of a handle is executed again. Breaks "Never twice".
    RepeatExecutedAgain,
    /// A different request with a used idempotency key gets the first request's answer.
    KeyReuseAccepted,
    /// A snapshot omits the idempotency records. Breaks "Never twice".
    SnapshotOmitsRecords,
    /// An empty node agrees to bootstrap a cluster without the answers of the members that it has heard of.
    HeardMembersIgnored,
    /// An empty node forgets the members that it has heard of when it restarts.
    ContactsNotSaved,
    /// A failed attempt of a multi-shard check refunds its parts although the check was committed.
    CommittedRoundRefunded,
    /// A command with an idempotency record whose answer was lost is reported as having charged nothing.
    KeyedTimeoutHidesCharge,
    /// A handle's lifetime counts from each answer instead of the grant, so a repeat gets a later expiry.
    RepeatExtendsHandle,
    /// Each shard decides by itself whether a handle is settled or refunded. Breaks "Never twice".
    HandleVerdictPerShard,
    /// A reservation's handle lasts as long as its last part, so a settlement skips the others. Breaks "Never twice".
    HandleOutlivesPart,
    /// A refund and a settlement of one handle use separate records, so both are applied.
    HandleRefundsAndSettles,
    /// Empty nodes bootstrap a cluster once a majority of their contacts answer, instead of all of them.
    MajorityBootstrapsCluster,
    /// A node that rejoins with an empty data directory gets its old ID back instead of a new one.
    RejoinKeepsId,
    /// A correction's record is named after the cluster's ID, so a restored cluster accepts a spent handle again.
    RestoreForgetsSpentHandles,
    /// A grant reserves no record for its correction, which then fails on a full shard. Breaks "All or nothing".
    CorrectionNeedsMemory,
    /// A forfeit also charges the policies whose escrow was not open.
    ForfeitChargesAllPolicies,
    /// A leader opens a policy's escrow however much its unused keys have forfeited.
    ForfeitsUnbounded,
    /// One policy or principal may fill a whole budget. Breaks "Bounded".
    OwnerTakesAllMemory,
    /// A stored grant is replayed although its permit no longer counts. Breaks "Never over".
    ReplayedPermitNotChecked,
    /// A forfeit takes its percentage of the policy's limit instead of the key's overridden one. Breaks "Never over".
    ForfeitIgnoresOverride,
    /// A forfeit takes nothing under a policy with caller-supplied limits. Breaks "Never over".
    ForfeitSkipsCallerLimits,
    /// A key that leaves its policy's window loses the forfeited fraction. Breaks "Never over".
    ForfeitStaysWithPolicy,
    /// A check is granted early under a policy that the open escrow does not cover. Breaks "Never over".
    EarlyGrantOutsideOpening,
    /// A snapshot omits the policies that the open escrow covers. Breaks "It comes back".
    SnapshotOmitsEscrowPolicies,
    /// A policy's share of keys omits those not yet migrated after a forfeit or policy change. Breaks "Bounded".
    ShareOmitsOldGenerations,
    /// The log bytes of a removed key are freed in the shard's total but still count against its policy's share.
    RemovedLogStaysInShare,
    /// A grant reserves its follow-up record whenever anything is free, whatever its principal holds. Breaks "Bounded".
    FollowUpIgnoresShare,
    /// The parent of a split goes on deciding checks of the keys that it has given away. Breaks "Never over".
    ParentDecidesMovedKey,
    /// The child of a split starts at time 0 instead of its parent's time. Breaks "Time goes forward".
    ChildLacksTime,
    /// The child of a split starts without its parent's idempotency records, so a repeat runs in both.
    ChildLacksRecords,
    /// A node starts a child as an empty shard although its replica of the parent has yet to apply the split.
    ChildStartsBeforeSplit,
    /// A restarted node that replays a split discards the child's log and snapshots.
    SplitReplayedOverChild,
    /// A node whose replica of the parent skipped the split by a snapshot never starts the child.
    SkippedSplitLosesChild,
    /// A repeated call is divided among the shards by the current layout instead of that of its first attempt.
    RepeatUsesNewLayout,
    /// A backup saves the shards that its node knew of when it began, and so omits the child of a later split.
    BackupOmitsChild,
    /// The child of a split starts with an empty table, so its keys start fresh. Breaks "Never over".
    ChildLacksKeys,
    /// The child of a split starts at the first shard version instead of its parent's. Breaks "It comes back".
    ChildLacksVersion,
    /// A repeat of a call from before a split gets a receipt that names the child. Breaks "Never twice".
    InheritedRecordNamesChild,
    /// A parent accepts a refund or settlement of a moved key, and changes nothing. Breaks "Never twice".
    ParentAcceptsMovedRefund,
    /// A shard that is loaded from a snapshot accepts the keys that a split has moved. Breaks "Never over".
    RestoredShardOwnsMovedKeys,
    /// A correction of a grant that a split has divided reaches only its first key's shard. Breaks "Never twice".
    RemainderNotForwarded,
    /// A divided correction is forwarded whole, so its first part is applied again. Breaks "Never twice".
    RemainderRepeatsFirstPart,
    /// A reloaded control state lacks its pending split. Breaks "It comes back".
    PendingSplitNotLoaded,
    /// A finished split leaves the parent's whole range in the topology, beside the child's. Breaks "It comes back".
    TopologyKeepsParentRange,
    /// A leader proposes only one split in its term, so a second one stays pending. Breaks "It comes back".
    SecondSplitNotProposed,
    /// A restarted node that replays a split resets the child's vote.
    SplitOverwritesVote,
    /// A parent takes a snapshot after its split before the child has one.
    ParentCompactedEarly,
    /// A split starts while its shard is being moved, and the child is assigned to the nodes of the unfinished move.
    SplitDuringMove,
    /// A parent refuses a retried command of a moved key although it has its answer. Breaks "Never twice".
    MovedKeyHidesStoredAnswer,
    /// A parent keeps waiting for its child's first snapshot, so it never compacts its log. Breaks "Bounded".
    ChildNeverReleased,
    /// The remainder of a divided settlement gets the amounts of its first keys. Breaks "Never twice".
    RemainderTakesFirstAmounts,
    /// A forfeited fraction that follows a key into a longer window still ends with the old window. Breaks "Never
    /// over".
    CarriedForfeitEndsEarly,
    /// The denial of a request ID's retry is not stored, so a delayed first attempt is charged. Breaks "Never twice".
    RetryDenialNotStored,
    /// A rollback that has lowered no total counts as done. Breaks "Totals add up".
    LateRollbackReportedDone,
    /// The next round of a check charges a limit again whose rollback came too late. Breaks "Totals add up".
    RepeatChargesKeptLimit,
    /// A change of the window voids the charges of the total that it moves. Breaks "Totals add up".
    MovedTotalKeepsCharge,
    /// A reset drops the usage record that an open reservation needs. Breaks "Totals add up".
    ResetDropsRecord,
    /// An override with an end and a short window ends the running total. Breaks "Totals add up".
    ShortOverrideEndsTotal,
    /// A snapshot omits the bounds of the records.
    SnapshotOmitsResize,
    /// A leader answers peeks without confirming that it still leads.
    PeekNotConfirmed,
    /// A call stores its request ID on the shard of the ID's hash, where a frame misses it. Breaks "Never twice".
    RequestHomeFromId,
    /// A record that moves to the denials' quota loses its answer, so a repeat is decided anew. Breaks "Never twice".
    ReclassifyDropsAnswer,
    /// An unlogged peek is evaluated at the last applied stamp instead of its own. Breaks "True waits".
    PeekAtAppliedStamp,
    /// An immediate change that changes nothing still removes the key's scheduled change.
    UnchangedPlanDropsSchedule,
    /// A scheduled change reaches the key's states as of the time when it is stored, instead of its own instant.
    ScheduledChangeAppliedLate,
    /// A refund during an override with another window misses the total that is set aside. Breaks "Totals add up".
    RefundMissesAsideTotal,
    /// A closing total knows only its last charge, so a refund of an earlier one does not lower it.
    ClosingTotalForgetsCharges,
    /// A floor's percentage refers to the policy's limit, and not to that of the key's plan or override.
    FloorIgnoresOwnLimit,
    /// A denial that only a floor causes starts a block.
    FloorStartsBlock,
    /// A short block on request replaces a longer one.
    BlockShortened,
    /// A cached denial is served to a check with another floor.
    CachedDenialIgnoresFloor,
    /// A check with a floor whose cost alone is denied too reports the wait for that cost only. Breaks "True waits".
    WaitOmitsFloor,
    /// The client grants a check with a floor from a lease, so the floor is not applied.
    FloorSpendsLease,
    /// The client's refund of a reservation returns the held limits, and leaves the fixed ones charged.
    RefundSkipsFixedPart,
    /// A block on request does nothing under a policy without `block_for`.
    BlockNeedsBlockFor,
    /// A caller's window replaces that of a sliding log that is not empty. Breaks "Never over".
    LaterCallSetsLogWindow,
    /// A node refuses a handle that has expired by its own time, and not by its shard's. Breaks "Totals add up".
    HandleExpiresByNodeTime,
    /// A new leader jumps to a stepped clock with which its shard was catching up. Breaks "Time only moves forward".
    LagNotResumed,
    /// The amount of a limit that the decision leaves out goes to the next limit in the list. Breaks "Totals add up".
    OmittedLimitShiftsAmounts,
    /// A split's child does not inherit the lag, so it can jump to a stepped clock. Breaks "Time only moves forward".
    ChildLacksLag,
    /// A step of the clocks is not logged while an earlier lag remains, so a restarted leader jumps by that step.
    /// Breaks "Time only moves forward".
    SecondStepNotLogged,
    /// No node finds a symptom in itself, so a sick leader keeps its shards.
    /// Breaks "One sick node or one broken link does not stop service".
    UnfitLeaderStays,
    /// A follower does not pass on the frames of a client that cannot reach the leader.
    /// Breaks "One sick node or one broken link does not stop service".
    FrameNotRelayed,
    /// A void of an unknown ID is acknowledged but not stored, so a later add counts.
    EarlyVoidForgotten,
    /// Units that return to an expired or voided lot do not count as lost.
    ReturnToEndedLotVanishes,
    /// The end of a window cancels what its total owes.
    PeriodEndForgivesDebt,
    /// An expired lot pays for use and debts, ahead of the live ones.
    ExpiredLotPays,
    /// After a limit is lowered, the next charge also takes credits for use that the old allowance covered.
    DowngradeBillsPastUse,
    /// A refund is ordered by its own time, not its charge's, so a voided lot's units go to a debt or a live lot.
    RefundEscapesVoid,
    /// Use beyond a reservation raises the total, but takes no credits and leaves no debt.
    OverrunTakesNoCredits,
    /// A repeated add with a later expiry extends its live lot, yet reports no change.
    RepeatedAddExtendsLot,
    /// A rollback keeps what a token bucket has refilled since the charge, as a refund does. Breaks "All or nothing".
    RollbackKeepsRefill,
    /// A rollback overlooks the charges ahead of it in its own log entry, so it returns too much. Breaks "Never over".
    RollbackMissesOwnBatch,
    /// A rollback counts charges with its grant's stamp as later, so it returns too little. Breaks "All or nothing".
    RollbackCountsOwnCharge,
    /// A give-up refunds a grant that another attempt holds. Breaks "Billed equals served".
    GiveUpIgnoresHolders,
    /// A repeat does not move on from a grant that was given up, and is served on it. Breaks "Billed equals served".
    RepeatServedOnRefundedGrant,
    /// A client's unary call ends after a few rounds if no node responds. Breaks "Billed equals served".
    UnaryCallQuitsEarly,
    /// A call with a request ID is still sent after its caller was refused. Breaks "Billed equals served".
    RefusedCallSentLater,
    /// A give-up of an unused ID is not stored, so the call that it overtook is charged. Breaks "Billed equals served".
    EarlyGiveUpForgotten,
    /// An abandoned check on several shards is refunded only on the first. Breaks "Billed equals served".
    GiveUpRefundsFirstPart,
    /// A finished call gives up its first ID instead of the successor that it holds. Breaks "Billed equals served".
    GiveUpNamesFirstId,
    /// A successor's ID depends on the attempt number, so each repeat pays for its own. Breaks "Billed equals served".
    SuccessorPerAttempt,
    /// A stored denial for lack of credits is repeated without a peek. Breaks "Billed equals served".
    TopUpKeepsStoredDenial,
    /// A repeat moves on from a stored denial although its peek is denied. Breaks "Billed equals served".
    DeniedPeekMovesOn,
    /// Middleware does not bind a supplied ID to the request's target. Breaks "Billed equals served".
    OrderIdIgnoresTarget,
    /// Middleware does not bind a supplied ID to the request's body. Breaks "Billed equals served".
    OrderIdIgnoresBody,
    /// A replay that fails is not given up, as if it had no part in the charge. Breaks "Billed equals served".
    FailedReplayKeepsHold,
    /// A body that is pending at first is not refunded if it fails without a chunk. Breaks "Billed equals served".
    PendingBodyDropsBill,
    /// A hang-up after the handler has started counts as status 500, and is refunded. Breaks "Billed equals served".
    HangUpCountsAsFailure,
    /// A frame without an answer is not given up if the unary call after it is refused. Breaks "Billed equals served".
    LostFrameNotGivenUp,
    /// An attempt's number is a hash of its ID, so all attempts count as one holder. Breaks "Billed equals served".
    AttemptsShareNumber,
    /// The test of who is left takes every link for intact. Breaks "No command causes an outage".
    MajorityIgnoresLinks,
    /// The test of who is left counts on sick nodes. Breaks "No command causes an outage".
    MajorityIgnoresSickness,
    /// The test of who is left refuses a step whenever any node is sick. Breaks "No command causes an outage".
    MajorityNeedsAllHealthy,
    /// An answer after its deadline counts as timely. Breaks "Health names the cause".
    LateAnswerNotCounted,
    /// The cause of missed deadlines is sought without the disks. Breaks "Health names the cause".
    CauseIgnoresDisks,
    /// A drain tests only the node's first group, usually the control group. Breaks "No command causes an outage".
    DrainTestsFirstGroup,
    /// The test of who is left counts on neither end of a broken link. Breaks "No command causes an outage".
    MajorityDropsLinkEnds,
    /// A node that reaches no other takes its groups for lost, although a leader calls it. Breaks "No command causes an outage".
    MajorityTrustsBlindNode,
    /// The test of who is left counts on nodes whose disks are nearly full. Breaks "No command causes an outage".
    MajorityIgnoresFullDisks,
    /// A change of voters is judged by the present voters instead of the new ones. Breaks "No command causes an outage".
    MajorityJudgesOldVoters,
    /// A node that refuses its own drain keeps announcing that it stops. Breaks "No command causes an outage".
    RefusedDrainStaysAnnounced,
    /// Timely checks do not end the advice on missed deadlines, which only ages out. Breaks "Health names the cause".
    AdviceOutlastsRecovery,
    /// The round trip to a majority is the shortest one, which is the node's own zero. Breaks "Health names the cause".
    CauseTakesShortestRoundTrip,
    /// A key that loses its plan gets its policy's windows at once.
    LostPlanMovesPeriod,
    /// Any other anchor starts a new period, even an earlier one.
    OldAnchorStartsPeriod,
    /// An assignment that names no anchor removes the key's.
    AssignmentDropsAnchor,
    /// A total names the key's present plan, although that does not cover it.
    TotalFollowsDowngrade,
    /// An override keeps raising a key's limit after the key has left its plan.
    OverrideOutlastsPlan,
    /// A key does not get its count back after an override with a shorter window.
    ShortOverrideForgetsCount,
    /// A forfeit charges a key that recovers more slowly than its policy.
    SlowKeyPaysForfeit,
    /// Such a key gets early grants.
    SlowKeyGrantedEarly,
    /// A block does nothing to an unlimited key.
    UnlimitedKeyEscapesBlock,
    /// A key that has lost its plan does not keep its anchor, so a return that names none gets other windows.
    CancellationForgetsAnchor,
    /// A return to a plan ends the period that has run on since the cancellation, so its allowance is given twice.
    ReturnStartsPeriod,
    /// An override that was suspended, or that names its plan, only lowers even while the key has that plan.
    SuspendedOverrideNeverResumes,
    /// Under another plan, an override's limit, capacity or queue is suspended although it is lower than both plans'.
    PlanChangeSuspendsLowerLimit,
    /// When an override with another window ends, the count that was aside replaces a larger one.
    AsideCountReplacesLarger,
    /// A total names the plan that covers it while it runs, but the key's last plan and its limit once it has ended.
    EndedTotalForgetsCover,
    /// While a key has an override with an end, a reset clears its recorded total without being forced.
    TemporaryOverrideUnguardsReset,
    /// A shard that is loaded from a snapshot lacks the keys whose state needs version 9.
    RestoreSkipsPeriodKeys,
}

impl Planted {
    /// Returns the fault whose variant is called `name`.
    pub fn named(name: &str) -> Option<Planted> {
        Planted::ALL.iter().copied().find(|fault| format!("{fault:?}") == name)
    }
}

/// Enables the given fault on this thread, replacing any other. `None` disables faults.
pub fn plant(planted: Option<Planted>) {
    PLANTED.set(planted);
}

/// Returns whether `planted` is enabled on this thread.
pub fn is(planted: Planted) -> bool {
    PLANTED.get() == Some(planted)
}
