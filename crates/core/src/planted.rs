//! Faults that are planted on purpose, to see that the simulator finds them. Built only with the feature `planted`, and at
//! work only on a thread that asked for one. Where a fault would be made, `planted!` says whether it is.

use std::cell::Cell;

thread_local! {
    static PLANTED: Cell<Option<Planted>> = const { Cell::new(None) };
}

macro_rules! faults {
    ($($(#[$doc:meta])* $fault:ident,)*) => {
        /// A fault.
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
            /// All of them.
            pub const ALL: &'static [Planted] = &[$(Planted::$fault),*];
        }
    };
}

faults! {
    /// A replica adds what its own clock says to a batch's stamp.
    ApplyReadsClock,
    /// An append is acknowledged before it is on disk.
    AnswerBeforeSync,
    /// A vote is given before it is on disk; it gets there with the next entries.
    VoteNotSynced,
    /// A snapshot leaves out a key.
    SnapshotDropsKey,
    /// A frame that was decided is decided again when it is sent again.
    RetryChargesAgain,
    /// A node that restarts goes on leading the terms that it led.
    LeaderRestored,
    /// A leader stamps by its own wall clock instead of the majority's.
    OwnClock,
    /// The client says that nothing was charged where it cannot know.
    ErrorHidesCharge,
    /// A policy set that Raft refused within a term is not proposed again.
    PoliciesGivenUp,
    /// A node that starts trusts its own wall clock where clocks disagree.
    FreshClockTrusted,
    /// A leader that was ever heard goes on as if it were the only one.
    LeaseNeverEnds,
    /// A node that starts grants votes at once.
    VotesAtOnce,
    /// A frame that was sent before, and may have been executed, is denied without the log.
    DeniesWhatMayHaveRun,
    /// The client keeps what a denied check of several shards was charged on some of them.
    DenialKeepsCharge,
    /// The client answers from a remembered denial whose wait is over.
    DenialOutlived,
    /// A denial's wait is told a microsecond too short.
    WaitTooShort,
    /// A decision names the policy set before the one that made it.
    OldVersionTold,
    /// What a snapshot covers stays in the log.
    LogKept,
    /// A log that rotted is cut where it did, as if the rest had never been acknowledged.
    RotCutOff,
    /// A new node gets the number of the newest one, if that has gone.
    NumberGivenAgain,
    /// A shard counts as moved as soon as its leader was asked to move it.
    MovedTooSoon,
    /// Commands are given that one node knows, and not all.
    RaisedTooSoon,
    /// A settlement that is sent again says that nothing was used.
    RetrySettlesNothing,
    /// No snapshot is taken of a log, however long it gets.
    NeverCompacted,
    /// A client goes on refusing by itself what is in a hurry, though the shard that it had given up answers again.
    GateStaysShut,
    /// A leader that begins among clocks that disagree does not heed when its shard last decided.
    LastStampForgotten,
    /// A leader goes by the clock as it was when it took office, whatever is heard since.
    ClockNotCorrected,
    /// A backup begins with the policies, and shards that are saved later may have newer ones.
    PoliciesSavedFirst,
    /// A token bucket keeps the moment at which it will be full, whatever its policy's new capacity is. Breaks "Never over".
    BucketKeepsMoment,
    /// What a frame that is sent again was answered bears the receipt of the retry, under which nothing was charged. Breaks "Never twice".
    RetryNewReceipt,
    /// Where some clocks are silent, the median of those that are heard is taken for that of all. Breaks "Time only moves forward".
    SilentClocksPassedOver,
    /// A backup takes each shard's newest snapshot, however old that is. Breaks "Never forgotten".
    BackupOfOldState,
    /// No node ever counts as up for long enough to be handed a leadership. Breaks "It comes back".
    NeverSettled,
    /// Once somebody does not wait for his part of a frame any more, all that is left of it costs 1. Breaks "Never over".
    CostsLeftOut,
    /// The client goes on denying by itself what its own refund has made room for. Breaks "True waits".
    OwnRefundMissed,
    /// Of the waits of several shards that deny one check, the first is told, and not the longest. Breaks "True waits".
    FirstWaitTold,
    /// A check of several shards that one of them denied is granted where another was decided without the cluster.
    DenialOverruled,
    /// What a client grants on its share is not charged to it.
    ShareNotCharged,
    /// A refund or a settlement that changed nothing is told as one that changed a limit.
    RefundOvertold,
    /// A new key is let into a full table.
    TableOverfilled,
    /// A full table throws out keys of policies that would refuse new ones.
    AnyKeyEvicted,
    /// A table counts as full when it is half full.
    FullTooSoon,
    /// A frame is let into a full queue.
    QueueOverfilled,
    /// A fixed window takes a charge of an earlier window back from the current one. Breaks "Never over".
    RefundCrossesWindow,
    /// A sliding counter counts as new when its window ends, though its count has yet to fade. Breaks "Never over".
    CounterSweptEarly,
    /// A token bucket's refund gives back what time has given back already. Breaks "Never over".
    RefundIgnoresRefill,
    /// A leaky bucket takes a place back though others stand behind it. Breaks "Never over".
    AnyPlaceTakenBack,
    /// A sliding log tells the wait for one unit, whatever the check costs. Breaks "True waits".
    LogWaitsForOne,
    /// A token bucket's wait is told as if it filled beyond what reservations leave of it. Breaks "True waits".
    WaitPassesOverHolds,
    /// The sweep forgets a reset while a charge from before it can still be refunded. Breaks "Never over".
    ResetSweptEarly,
    /// A charge from before its policy's algorithm, window or rate changed can still be refunded. Breaks "Never over".
    OldPaceRefunded,
    /// A limit in shadow mode is charged though another limit denies the check. Breaks "All or nothing".
    ShadowChargedAlone,
    /// A session forgets the lowest unanswered frame as well when a later one comes. Breaks "Never twice".
    AwaitedFrameForgotten,
    /// A policy whose algorithm and numbers stay is left out of an amendment, whatever its new mode is. Breaks "One policy at a time".
    AmendmentMissesMode,
    /// The new keys of one check are all given the same last room in the table. Breaks "Bounded".
    LastRoomGivenTwice,
    /// A snapshot leaves out the resets that its shard remembers. Breaks "It comes back".
    SnapshotOmitsResets,
    /// A check is denied without the log while a refund, a settlement or a reset is on its way through it. Breaks "Never forgotten".
    DeniesPastRefund,
    /// A leader that offers its leadership to another goes on denying as if it were the only one. Breaks "Never forgotten".
    LeaseOutlivesOffer,
    /// The log goes on in a new segment whose name is not on disk yet. Breaks "Never forgotten".
    SegmentNameNotSynced,
    /// Where the log is synced at intervals, so are the entries of the control group. Breaks "Never forgotten".
    ControlSyncedLate,
    /// A snapshot that came from another node counts before its content is on disk. Breaks "Never forgotten".
    FetchedSnapshotNotSynced,
    /// A log may end before the place up to which it is noted as synced. Breaks "Corruption is found, never served".
    SyncedNoteIgnored,
    /// Where the clocks that are heard disagree, the time that they had agreed on is not kept. Breaks "Time only moves forward".
    AgreedTimeDropped,
    /// A control state that is read back takes its newest node's number for the last one given. Breaks "Nodes come and go unnoticed".
    LastNumberNotLoaded,
    /// A move goes on waiting for a dead node that was removed meanwhile. Breaks "It comes back".
    MoveNeverOverruled,
    /// The client takes a frame whose fate its leader does not know for one that was not executed. Breaks "Never twice".
    UnknownTakenForRefused,
    /// The error of a check of several shards speaks for one of them, whatever stays charged on the others. Breaks "Never twice".
    SplitErrorHidesPart,
    /// A leaky bucket is charged after another shard has denied the check. Breaks "All or nothing".
    PlaceTakenThoughDenied,
    /// A remembered denial tells its whole wait, and not what is left of it. Breaks "True waits".
    RememberedWaitStands,
    /// A client's share of a token bucket is refilled at the rate of the whole. Breaks "Never over".
    ShareRefillsInFull,
    /// Without the cluster, a check goes by what its last limit wants, and not the strictest. Breaks "Never over".
    LastWishCounts,
    /// A token bucket's reservation that expires unsettled counts as not used. Breaks "Never over".
    ExpiredHoldForgiven,
    /// A sliding counter whose window is changed keeps its current count, and not what still fades. Breaks "Never over".
    NewWindowDropsFading,
    /// Entries that are taken back go from memory, and the log on disk does not say so. Breaks "It comes back".
    TruncationNotWritten,
    /// A shard that is brought up by another's snapshot writes the voters that it knew before into its own. Breaks "It comes back".
    InstallKeepsOldVoters,
    /// A denial without the log goes by the time of the last entry, and not by the clock. Breaks "True waits".
    DeniesAtLastStamp,
    /// A node that no other could call for a while stands for no election when they can again. Breaks "It comes back".
    ElectionsStayOff,
    /// A policy whose numbers are changed gets a new id, so that its keys start afresh. Breaks "Never over".
    ChangedPolicyRenumbered,
    /// A node that starts among clocks that disagree adds its monotonic clock to the last stamp. Breaks "Time only moves forward".
    StampTakenForOffset,
    /// A remembered denial answers checks of the same keys, whatever they cost. Breaks "True waits".
    RememberedForAnyCost,
    /// The client takes a denial that is in no log, though it has sent the check again since. Breaks "Never twice".
    OvertakenDenialTaken,
    /// A client forgets what it granted on its share when the policies or the number of clients change. Breaks "Never over".
    ShareBegunAnew,
}

impl Planted {
    /// The one of that name.
    pub fn named(name: &str) -> Option<Planted> {
        Planted::ALL.iter().copied().find(|fault| format!("{fault:?}") == name)
    }
}

/// From now on that one is at work on this thread, or none.
pub fn plant(planted: Option<Planted>) {
    PLANTED.set(planted);
}

/// Whether that one is at work on this thread.
pub fn is(planted: Planted) -> bool {
    PLANTED.get() == Some(planted)
}
