//! The properties of every run, one per file. A checker uses only the requests and answers of clients, or the visible state of nodes.

pub mod convergence;
pub mod durability;
pub mod exactly_once;
pub mod expiry;
pub mod honest_outcomes;
pub mod linearizability;
pub mod one_leader;
pub mod replica_agreement;
pub mod serializability;
pub mod versions;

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

/// The property whose checker must find a planted bug. Violations of other properties do not count.
pub fn checker_of(fault: PlantedFault) -> &'static str {
    match fault {
        PlantedFault::VoteNotPersisted => one_leader::PROPERTY,
        PlantedFault::LoneVoterSendsBeforeSync | PlantedFault::ApplyTwiceAfterRestart | PlantedFault::TornCheckpoint => {
            replica_agreement::PROPERTY
        }
        PlantedFault::ReadBeforeOwnTermEntry | PlantedFault::ReadAnsweredByEarlierRound | PlantedFault::ReadFromFormerLeader => {
            linearizability::PROPERTY
        }
        PlantedFault::CutBelowSyncMark | PlantedFault::SnapshotSwitchedBeforeDurable | PlantedFault::PurgeBeforeCheckpoint => "recovery",
        PlantedFault::ReseedUnderOldReplicaId => "log",
        PlantedFault::ForwardedWriteSentAgain => honest_outcomes::PROPERTY,
        PlantedFault::TableNotInSnapshot => exactly_once::PROPERTY,
        PlantedFault::AcknowledgeBeforeSync | PlantedFault::RefusedDeleteDeletes => durability::PROPERTY,
        PlantedFault::PutKeepsDeadline => expiry::PROPERTY,
        PlantedFault::RemovedReplicaStays => convergence::PROPERTY,
        PlantedFault::AbortOnSilence
        | PlantedFault::LatePrepare
        | PlantedFault::DeleteEarly
        | PlantedFault::DeleteBeforeAnswer
        | PlantedFault::ResendPrepare
        | PlantedFault::ReadIgnoresLock
        | PlantedFault::ScanIgnoresLock
        | PlantedFault::KeyExpiresWhileLocked
        | PlantedFault::RetryIgnoresRecord => serializability::PROPERTY,
        PlantedFault::WaitWithoutCheck
        | PlantedFault::StartNotConfirmed
        | PlantedFault::ListedChangesSkipped
        | PlantedFault::PageBeforeChanges
        | PlantedFault::HistoryClaimsMore
        | PlantedFault::IdAheadOfEvents => crate::feeds::WATCH,
        PlantedFault::OneReading
        | PlantedFault::PreparedIgnored
        | PlantedFault::ExpiredKeysKept
        | PlantedFault::ChangesAfterPoint
        | PlantedFault::BlocksNotChecked
        | PlantedFault::WriteDuringRestore
        | PlantedFault::VersionNotRaised => crate::feeds::BACKUP,
        PlantedFault::RowsNotInSnapshot => replica_agreement::PROPERTY,
        PlantedFault::UnorderedWaits => crate::tellers::LOCKS,
        PlantedFault::OpenWithoutRelease | PlantedFault::OpenWithFewerVoters => crate::splits::SLOTS,
        PlantedFault::VersionNotCopied
        | PlantedFault::OldRowsKept
        | PlantedFault::SlotsNotChecked
        | PlantedFault::ReleaseIgnoresLocks
        | PlantedFault::WatchSkipsToTarget => crate::feeds::WATCH,
        PlantedFault::ScanShowsForeignRows => "answers",
        PlantedFault::ResultsNotCopied => serializability::PROPERTY,
        PlantedFault::RemovedKeyAccepted => "keys",
        PlantedFault::RowLost | PlantedFault::RowChanged => "scrub",
    }
}

/// Whether the checker of a planted bug found this violation.
pub fn is_found(fault: PlantedFault, violation: Option<&Violation>) -> bool {
    violation.is_some_and(|violation| violation.property == checker_of(fault))
}

/// Operations for tests of the checkers.
#[cfg(test)]
pub(crate) mod sample {
    use crate::history::{Answer, Call, Guard, KeyNumber, Moment, Operation, ValueNumber};

    pub(crate) fn op(call: Call, answer: Answer, from: u64, to: u64) -> Operation {
        Operation { client: 0, key: KeyNumber(0), call, invoked: Moment(from), returned: Some(Moment(to)), answer }
    }

    pub(crate) fn put(value: u64, version: u64, created: bool, from: u64, to: u64) -> Operation {
        op(Call::Put { value: ValueNumber(value), guard: Guard::Always }, Answer::Put { version, created }, from, to)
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
