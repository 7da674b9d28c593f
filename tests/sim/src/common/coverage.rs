//! Fault coverage: counts how often each fault or rare event occurred. A passing run says nothing about a fault that
//! never occurred.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// A fault or rare event that a full batch of seeds must produce at least once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variant names are self-explanatory")]
pub enum Fault {
    MessageLost,
    MessageDelayed,
    MessageDuplicated,
    StreamBroken,
    CallArrivedLate,
    CutOneWay,
    CutTwoWay,
    LinkFlapped,
    CallsRefused,
    Killed,
    AllKilled,
    PowerLost,
    Paused,
    ClockStepped,
    AllClocksStepped,
    ClockDrifted,
    ClockStopped,
    ClientClosed,
    SlowDisk,
    SnapshotTaken,
    LogPurged,
    SnapshotInstalled,
    LargeSnapshotInstalled,
    ResponseLost,
    CheckRetried,
    CorrectionRetried,
    PolicyChanged,
    PolicyAmended,
    ClientDied,
    CallCanceled,
    DeniedByOtherShard,
    DenialCached,
    DenialUnlogged,
    PeekUnlogged,
    NodeAdded,
    NodeRemoved,
    NodeReplaced,
    DiskLost,
    ClusterFormed,
    NameLate,
    NameStale,
    DiskLostWhileForming,
    NodeRejoined,
    OnlyOneNodeLeft,
    OnlyLaterNodeLeft,
    AllRestarted,
    Upgraded,
    Drained,
    ReplicaMoved,
    LeaderMoved,
    DiskFull,
    SyncFailed,
    ReadFailed,
    FileCorrupted,
    FileStale,
    CorruptionDetected,
    ControlStoreRolledBack,
    BackupTaken,
    FrameArrivedLate,
    FailedOpen,
    LocalShareUsed,
    TableFull,
    KeyEvicted,
    QueueFull,
    TransferUnanswered,
    DurabilityChecked,
    NodeKeptDown,
    NodeRepaired,
    OptionsChanged,
    GrantedEarly,
    EarlyGrantLost,
    EarlyGrantRefunded,
    RefillRolledBack,
    LostGrantRefunded,
    EscrowClosed,
    Forfeited,
    LeaseTaken,
    GrantedFromLease,
    LeasedGrantRefunded,
    LeaseSettled,
    LeaseAbandoned,
    ClientsSuspended,
    OverrideSet,
    OverrideRemoved,
    OverrideEnded,
    KeyAssigned,
    AnchorKept,
    AnchorStartedPeriod,
    PeriodOutlastedPlan,
    OverrideSuspended,
    ResetRefused,
    TotalExported,
    SumExact,
    SumBounded,
    NodeRollbackLate,
    ClientRollbackLate,
    KeptLimitGranted,
    CorrectionLate,
    ClosingTotalCorrected,
    TotalCleared,
    TotalSetAside,
    TotalUnderEarlierPlan,
    ScheduledChangeDue,
    PeriodEndedEarly,
    ChangeArrivedLate,
    LeaseRefused,
    CallersLimitUsed,
    CallersWindowUsed,
    DeniedByFloor,
    FixedPartCharged,
    BlockRequested,
    FractionForfeited,
    Adjusted,
    KeyBlocked,
    PermitRenewed,
    RenewalRefused,
    CalendarWindowEnded,
    KeyRepeated,
    KeyReused,
    RequestRepeated,
    RequestInFrame,
    RequestExpired,
    DenialDecidedAnew,
    LateAttemptDenied,
    RoundAborted,
    HandleRepeated,
    HandleSpent,
    HandleExpired,
    PermitReplayed,
    LapsedPermitDenied,
    EscrowSuspended,
    EvictedKeyCorrected,
    OverrunSkipped,
    FloodRefusedKeys,
    FloodRefusedLogBytes,
    IdempotencyKeysFull,
    HandlesFull,
    DenialsFull,
    BoundsResized,
    Restored,
    ShardSplit,
    MovedKeyRefused,
    CorrectionDivided,
    // These need credits.
    CreditsAdded,
    CreditsAddedAgain,
    CreditsVoided,
    CreditsVoidedBeforeAdd,
    CreditsVoidedInPart,
    CreditsExpired,
    CreditsOwed,
    CreditsSettledAcrossPeriods,
    CreditsSpentAcrossShards,
    CreditsKeptAcrossPlans,
    CreditsSplitOff,
    CreditsOnFullShard,
    CreditsSumExact,
    CreditsKeptAcrossSync,
    CreditsSyncRefused,
    CreditsErased,
    CreditsErasureRefused,
    CreditsErasedIdRepeated,
    CreditsCorrectedAfterErasure,
    CreditsInFinalTotal,
    CreditsInDroppedTotal,
    CreditsCorrectedAfterFinal,
    CreditsOwedByFinalTotal,
    CreditsPaidForFinalTotal,
    // All from here on need the service.
    OrderPlaced,
    OrderServed,
    OrderRepeated,
    OrderOnSeveralShards,
    AttemptCanceled,
    AttemptDenied,
    AttemptUnanswered,
    HandlerRefunded,
    ServedAfterPayment,
    OrderWithChosenId,
    RepeatedInHandler,
    HungUpInHandler,
    FailedByStatus,
    FailedByError,
    FailedByTimeout,
    FailedInFirstChunk,
    FailedReplayNotRefunded,
    RefusedBeforeSent,
    LockedOutByStall,
    ExcusedByOutage,
    ExcusedByRefundById,
    CommandAccepted,
    CommandRefused,
    HarmlessCommandRefused,
}

impl Fault {
    /// The exceptions that excuse a difference between an order's bill and what was served.
    pub const EXCUSES: [Fault; 2] = [Fault::ExcusedByOutage, Fault::ExcusedByRefundById];

    /// Returns whether only the theme `credits` produces the event.
    pub fn needs_credits(self) -> bool {
        (Fault::CreditsAdded..Fault::OrderPlaced).contains(&self)
    }

    /// Returns whether only the theme `service` produces the event.
    pub fn needs_service(self) -> bool {
        (Fault::OrderPlaced..Fault::CommandAccepted).contains(&self)
    }

    /// Returns whether only the themes `commands` and `pairs` produce the event.
    pub fn needs_commands(self) -> bool {
        self >= Fault::CommandAccepted
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.to_possible_value().map(|value| value.get_name().replace('-', " "));
        f.write_str(&name.unwrap_or_default())
    }
}

/// The number of occurrences of each [`Fault`]. Clones share the same counters.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Coverage(Arc<Mutex<BTreeMap<Fault, u64>>>);

impl Coverage {
    /// Records one occurrence of `fault`.
    pub fn count(&self, fault: Fault) {
        self.add(fault, 1);
    }

    /// Records `times` occurrences of `fault`.
    pub fn add(&self, fault: Fault, times: u64) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner).entry(fault).or_default() += times;
    }

    /// Returns the number of occurrences of `fault`.
    pub fn times(&self, fault: Fault) -> u64 {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(&fault).copied().unwrap_or(0)
    }

    /// Returns the count of every fault, including those that never occurred.
    pub fn all(&self) -> Vec<(Fault, u64)> {
        Fault::value_variants().iter().map(|fault| (*fault, self.times(*fault))).collect()
    }

    /// Adds the counts of `other` to these counters.
    pub fn merge(&self, other: &Coverage) {
        other.all().into_iter().for_each(|(fault, times)| self.add(fault, times));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_are_named_and_counted() {
        assert_eq!(Fault::LargeSnapshotInstalled.to_string(), "large snapshot installed");
        let coverage = Coverage::default();
        coverage.count(Fault::Killed);
        assert_eq!(coverage.all().iter().map(|(_, times)| times).sum::<u64>(), 1);
    }
}
