//! The properties of every run, one per file. A checker uses only the requests and answers of
//! clients, or the visible state of nodes.

pub mod availability;
pub mod control_copies;
pub mod convergence;
pub mod durability;
pub mod exactly_once;
pub mod expiry;
pub mod honest_outcomes;
pub mod index_rows;
pub mod known_outcomes;
pub mod linearizability;
pub mod memory;
pub mod one_leader;
pub mod replica_agreement;
pub mod serializability;
pub mod time;
pub mod versions;

use crate::calls;
use crate::scenario::Family;
use flotilla_types::PlantedFault;
use std::fmt;

/// A property that a run does not have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub property: &'static str,
    pub detail: String,
}

impl Violation {
    pub fn new(property: &'static str, detail: impl Into<String>) -> Violation {
        Violation { property, detail: detail.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.property, self.detail)
    }
}

/// The family in which a planted bug shows most often, and the property whose checker must find it.
/// Other violations do not count.
pub fn planted(fault: PlantedFault) -> (Family, &'static str) {
    use PlantedFault::*;
    match fault {
        AcknowledgeBeforeSync => (Family::PowerCuts, durability::PROPERTY),
        SyncReportedOutOfOrder => (Family::PowerCuts, "recovery"),
        FailedSyncMissed => (Family::PowerCuts, convergence::PROPERTY),
        NoEffectNotConfirmed | NoEffectIgnoresUnapplied => {
            (Family::Reads, linearizability::PROPERTY)
        }
        ApplyTwiceAfterRestart | TornCheckpoint => (Family::PowerCuts, replica_agreement::PROPERTY),
        PurgeBeforeCheckpoint => (Family::PowerCuts, "recovery"),
        VoteNotPersisted => (Family::Elections, one_leader::PROPERTY),
        LoneVoterSendsBeforeSync => (Family::LoneVoter, replica_agreement::PROPERTY),
        ReadBeforeOwnTermEntry | ReadAnsweredByEarlierRound | ReadFromFormerLeader => {
            (Family::Reads, linearizability::PROPERTY)
        }
        CutBelowSyncMark => (Family::Damage, "recovery"),
        RowLost | RowChanged => (Family::Damage, "scrub"),
        ReseedUnderOldReplicaId => (Family::Wipes, "log"),
        UnsureStartsAsSure | UnsureAsksOneVoter | UnsureVotesByOwnLog => {
            (Family::Unsure, replica_agreement::PROPERTY)
        }
        UnsureKeepsItsTerm => (Family::Unsure, "log"),
        UnsureNeverVotes | TornIsUnsure => (Family::Unsure, crate::families::unsure::SERVICE),
        SnapshotSwitchedBeforeDurable => (Family::Snapshots, "recovery"),
        ForwardedWriteSentAgain => (Family::Forwarding, honest_outcomes::PROPERTY),
        TableNotInSnapshot => (Family::Retries, exactly_once::PROPERTY),
        PutKeepsDeadline => (Family::Retries, expiry::PROPERTY),
        StaleTime => (Family::Partners, time::PROPERTY),
        RefusedDeleteDeletes => (Family::Mixed, durability::PROPERTY),
        RemovedReplicaStays => (Family::Members, convergence::PROPERTY),
        AbortOnSilence
        | LatePrepare
        | DeleteEarly
        | DeleteBeforeAnswer
        | ResendPrepare
        | ReadIgnoresLock
        | ReadPassesDecidedHolder
        | ScanIgnoresLock
        | KeyExpiresWhileLocked
        | RetryIgnoresRecord => (Family::Transactions, serializability::PROPERTY),
        RowsNotInSnapshot => (Family::Transactions, replica_agreement::PROPERTY),
        WaitWithoutCheck | StartNotConfirmed | ListedChangesSkipped | PageBeforeChanges
        | HistoryClaimsMore | IdAheadOfEvents => (Family::Feeds, crate::feeds::WATCH),
        OneReading | PreparedIgnored | ExpiredKeysKept | ChangesAfterPoint | PointBeforeChanges
        | LoadsPastPoint | BlocksNotChecked | WriteDuringRestore | VersionNotRaised => {
            (Family::Feeds, crate::feeds::BACKUP)
        }
        OpenWithoutRelease | OpenWithFewerVoters => (Family::Split, crate::families::splits::SLOTS),
        VersionNotCopied | OldRowsKept | SlotsNotChecked | ReleaseIgnoresLocks
        | WatchSkipsToTarget => (Family::Split, crate::feeds::WATCH),
        ScanShowsForeignRows => (Family::Split, "answers"),
        ResultsNotCopied => (Family::Split, serializability::PROPERTY),
        ControlChangeSkipped => (Family::Members, control_copies::PROPERTY),
        ErrorWithoutChecks | HeadNotRewritten => (Family::Calls, calls::SCRIPTS),
        AbsentKeyNotChecked => (Family::Calls, serializability::PROPERTY),
        PageChecksumIgnored | NoMarkerAfterExpiry | MarkerAfterRename | MarkerByMigration => {
            (Family::Calls, calls::PAGES)
        }
        SweepWithoutCheck => (Family::Calls, crate::feeds::BACKUP),
        WatchWithoutList | KeyNotReadyAfterFailedTry => (Family::Calls, calls::BLOCKING),
        ReadOvertakesWrite | DependentCallsDivided | RefusedBatchAcknowledged => {
            (Family::Calls, calls::PIPELINES)
        }
        PipelineWritesInParallel | PipelineReadsInParallel => (Family::Calls, calls::ORDER),
        WatchedKeysNotSent
        | TransientKeyIgnored
        | ExpiredRowIgnored
        | ForgottenRemovalsIgnored
        | VersionOfRemovalNoted => (Family::Calls, calls::WATCHED_KEYS),
        DisconnectIgnored | AbandonedPopSent => (Family::Calls, calls::DISCONNECTS),
        AbandonedWriteSent | LateWriteAccepted | WorkOutlivesSender | BatchOutlivesClient => {
            (Family::Calls, calls::ONE_WRITER)
        }
        EvictionFromWrongDatabase | EvictionIgnoresVersion => (Family::Evictions, calls::EVICTIONS),
        RewriteNotMarked
        | CleanupNotMarked
        | IndexerHidesForeignKeys
        | StepIgnoresSerial
        | OldEntryKept
        | DeadlineNotIndexed
        | MergeForgetsDeletes
        | MarkedKeysNotHidden
        | ExpiredEntriesNotHidden
        | ForeignSlotsNotHidden => (Family::Searches, index_rows::PROPERTY),
        SearchInOneRound | SearchComparesResults | SearchChecksOnlyNewValues => {
            (Family::Searches, calls::SEARCHES)
        }
        TrackersNotClosed | MultiNotTracked => (Family::Calls, calls::CACHES),
        CancelledTicketAccepted | PreparedTicketIgnored | ResultsForgottenSilently | RunIgnored => {
            (Family::Calls, calls::COUNTERS)
        }
        DoneTooHigh => (Family::Calls, known_outcomes::PROPERTY),
        SessionNotInCheckpoint => (Family::Calls, replica_agreement::PROPERTY),
        MessageBeforeCommit => (Family::Calls, calls::MESSAGES),
        ReservationsOutOfOrder | CommitWaitsWithReservation => (Family::Calls, calls::PROGRESS),
        LateConfirmationIgnored | HeardPeerTrusted | RelayNeedsReplica => {
            (Family::Networks, availability::PROPERTY)
        }
        RemovedKeyAccepted => (Family::Keys, "keys"),
    }
}

/// Whether the checker of a planted bug found this violation.
pub fn is_found(fault: PlantedFault, violation: Option<&Violation>) -> bool {
    violation.is_some_and(|violation| violation.property == planted(fault).1)
}

/// Operations for tests of the checkers.
#[cfg(test)]
pub(crate) mod sample {
    use crate::clients::history::{Answer, Call, Guard, KeyNumber, Moment, Operation, ValueNumber};

    pub(crate) fn op(call: Call, answer: Answer, from: u64, to: u64) -> Operation {
        Operation {
            client: 0,
            key: KeyNumber(0),
            call,
            invoked: Moment(from),
            returned: Some(Moment(to)),
            answer,
        }
    }

    pub(crate) fn put(value: u64, version: u64, created: bool, from: u64, to: u64) -> Operation {
        op(
            Call::Put { value: ValueNumber(value), guard: Guard::Always },
            Answer::Put { version, created },
            from,
            to,
        )
    }

    pub(crate) fn lost_put(value: u64, from: u64, to: u64) -> Operation {
        op(Call::Put { value: ValueNumber(value), guard: Guard::Always }, Answer::Unknown, from, to)
    }

    pub(crate) fn get(value: u64, version: u64, from: u64, to: u64) -> Operation {
        op(Call::Get, Answer::Value { version, value: ValueNumber(value) }, from, to)
    }

    pub(crate) fn absent(from: u64, to: u64) -> Operation {
        op(Call::Get, Answer::Absent, from, to)
    }

    pub(crate) fn delete(deleted: bool, from: u64, to: u64) -> Operation {
        op(Call::Delete { guard: Guard::Always }, Answer::Deleted { deleted }, from, to)
    }
}
