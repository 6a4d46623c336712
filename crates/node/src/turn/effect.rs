//! What a node requests in a turn, as values. The server or the simulation does it, and reports the
//! results as events.

use super::lock_check::LockCheck;
pub(crate) use super::waiter::Waiter;
use crate::config::IndexTuning;
use bytes::Bytes;
use flotilla_protocol::call::{CallJob, Question};
use flotilla_protocol::message::PeerMessage;
use flotilla_protocol::recipient::Recipient;
use flotilla_protocol::request::{LinkSecurity, Reply};
use flotilla_protocol::transaction::ShardRead;
use flotilla_search::{Changes, Work, Write};
use flotilla_state_machine::{
    GroupApply, PageJob, PageRead, RecoveryJob, ReplicaState, ScanJob, ShardView, ViewRead,
};
use flotilla_storage::log::LogBatch;
use flotilla_storage::store::layout::RowPrefix;
use flotilla_types::{
    DatabaseSet, GroupId, IdSet, Instant, Key, LogIndex, NodeId, ReplicaKey, ShardId, Slots, Space,
    Timestamp,
};
use std::ops::Range;
use std::sync::Arc;

/// The effects of one turn. Each list is in order. The lists do not wait for each other: the node
/// itself holds back what must wait for a sync.
#[derive(Debug, Default)]
pub struct Effects {
    pub replies: Vec<(ReplyId, Reply)>,
    pub messages: Vec<(NodeId, PeerMessage)>,
    pub log: Option<LogJob>,
    /// Work for the apply thread, in order.
    pub store: Vec<StoreJob>,
    /// Reads of single keys. They can run now, in any order, on any thread.
    pub reads: Vec<ReadJob>,
    /// For [`crate::run_range`]. They can run now, in any order, on any thread except the loop's.
    pub scans: Vec<RangeJob>,
    /// For the executor.
    pub calls: Vec<CallJob>,
    /// Shards led here that may have garbage markers which the executor has not seen.
    pub garbage: Vec<ShardId>,
    /// Hashes with expired fields, for the executor. It may drop them, because they come again.
    pub due_hashes: Vec<Key>,
    pub questions: Vec<QuestionJob>,
    /// The nodes to connect to, when they change.
    pub peers: Option<PeerList>,
    /// Lines for the log of the process.
    pub notices: Vec<Notice>,
    /// The process must end, for this reason.
    pub fatal: Option<String>,
}

/// A question for this node. The result is [`crate::Event::Answered`].
#[derive(Debug)]
pub struct QuestionJob {
    pub from: NodeId,
    pub number: u64,
    pub question: Question,
}

/// A read of many rows in views of the store.
#[derive(Debug)]
pub enum RangeJob {
    Scan(ScanJob),
    Page(ReplyTo, Box<PageRead>),
    View(ViewRead),
    Search(Box<SearchJob>),
    Index(Box<IndexJob>),
}

/// One step of a search.
#[derive(Debug)]
pub struct SearchJob {
    pub to: ReplyTo,
    /// Nobody waits for it after this time.
    pub expires: Instant,
    pub client: Option<Recipient>,
    /// Databases take turns on the threads.
    pub database: Space,
    pub view: ShardView,
    /// An encoded [`flotilla_search::Task`].
    pub task: Bytes,
    pub changes: Changes,
    pub tuning: IndexTuning,
}

/// Finds the next changes of a shard's index rows.
#[derive(Debug)]
pub struct IndexJob {
    pub to: ReplyTo,
    pub view: ShardView,
    pub work: IndexWork,
    pub tuning: IndexTuning,
}

/// What the indexer may do in a shard.
#[derive(Clone, Copy, Debug, Default)]
pub struct IndexWork {
    pub usual: Work,
    /// The others have too many bytes for further rows.
    pub within_quota: DatabaseSet,
}

impl IndexWork {
    pub fn in_database(self, database: Space) -> Work {
        if self.within_quota.contains(database) { self.usual } else { Work::OnlyRemovals }
    }
}

impl SearchJob {
    pub(crate) fn new(
        waiter: &Waiter,
        database: Space,
        view: &ShardView,
        task: &Bytes,
        changes: Changes,
        tuning: IndexTuning,
    ) -> Box<SearchJob> {
        let Waiter { to, expires, .. } = *waiter;
        let (client, view, task) = (waiter.recipient.clone(), view.clone(), task.clone());
        Box::new(SearchJob { to, expires, client, database, view, task, changes, tuning })
    }

    pub fn is_awaited(&self, now: Instant) -> bool {
        now < self.expires && !self.client.as_ref().is_some_and(|client| client.has_left(now))
    }

    /// Its memory while it waits for a thread.
    pub fn bytes(&self) -> usize {
        let bytes_of = |write: &Write| {
            let value_bytes = write.value.as_ref().map_or(0, |(_, value)| value.len());
            size_of::<Write>() + write.key.as_bytes().len() + value_bytes
        };
        self.task.len() + self.changes.writes.iter().map(bytes_of).sum::<usize>()
    }
}

/// The nodes to connect to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerList {
    /// The other members.
    pub linked: Vec<(NodeId, PeerAddress)>,
    /// Nodes that were removed. If one of them connects, it is notified.
    pub removed: IdSet<NodeId>,
    /// Of the cluster. It decides whether nodes of the previous release get a link.
    pub format_level: u32,
}

/// Where a node listens for others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAddress {
    /// HOST:PORT.
    pub address: String,
    pub security: LinkSecurity,
}

/// One batch for the log thread. The result is [`crate::turn::event::Event::LogSynced`].
#[derive(Debug)]
pub struct LogJob {
    /// Rises by one with each job.
    pub number: u64,
    pub batch: LogBatch,
    /// Whether the batch must be synced.
    pub must_sync: bool,
    pub reads: Vec<LogRead>,
}

/// Entries that a follower needs. The log thread locates them, and another thread reads them. The
/// result is [`crate::Event::LogRead`].
#[derive(Clone, Debug)]
pub struct LogRead {
    pub replica: ReplicaKey,
    pub range: Range<LogIndex>,
}

/// One job for the apply thread.
#[derive(Debug)]
pub enum StoreJob {
    /// Apply entries, of several groups at once.
    Apply(Vec<GroupApply>),
    /// Sync everything that was applied, and return the indexes.
    Persist,
    /// Create the state of a new replica.
    Create { replica: ReplicaKey, state: Box<ReplicaState> },
    /// Make a group's last replica its only voter, in one durable write.
    Recover(Box<RecoveryJob>),
    /// Delete a replica and its rows.
    Destroy { replica: ReplicaKey },
    /// Read the next chunk of an outgoing snapshot.
    ReadSnapshot {
        /// The sender's number for the transfer.
        transfer: u64,
        replica: ReplicaKey,
        /// Open the view first.
        first: bool,
        bytes_max: usize,
    },
    /// Close the view of a transfer that has ended.
    CloseSnapshot {
        /// The sender's number for the transfer.
        transfer: u64,
    },
    /// Measure the space for a snapshot to `replica`, and the rows that it would supersede.
    MeasureSpace { replica: ReplicaKey, old: Option<ReplicaKey> },
    /// Give the reserve of the disk to the next snapshot.
    ReleaseReserve,
    /// Write rows of an incoming snapshot into a generation that no read uses. `first` deletes the
    /// rows of an earlier attempt.
    InstallRows { replica: ReplicaKey, generation: u32, first: bool, chunk: Bytes },
    /// Switch to the complete generation, durably.
    FinishInstall {
        replica: ReplicaKey,
        generation: u32,
        /// The state of the snapshot.
        state: Box<ReplicaState>,
    },
    /// Drop an incomplete generation.
    AbortInstall { replica: ReplicaKey, generation: u32 },
    /// Delete some rows of dropped generations.
    Sweep,
    /// Hash the next rows of a scrub.
    Scrub {
        replica: ReplicaKey,
        /// The index of the scrub's mark.
        index: LogIndex,
        bytes_max: u64,
    },
    /// Close the view of a scrub.
    CloseScrub { replica: ReplicaKey },
    /// Find keys whose deadline has passed by this clock or by the shard's own.
    FindExpired { replica: ReplicaKey, clock: Timestamp, is_read_only: bool },
    /// Take a view for some shards of a scan, before later entries lock their keys.
    View { part: u64, shards: Vec<(ReplicaKey, RowPrefix)>, skips_damage: bool },
    /// Take a view for the indexer, or for a search, whose leader keeps it until this time at most.
    ViewShard { to: ReplyTo, replica: ReplicaKey, database: Space, slots: Slots, until: Instant },
    /// Read several keys, before later entries lock them.
    ReadPart { to: ReplyTo, replica: ReplicaKey, read: Arc<ShardRead>, now: Timestamp },
    /// Begin to read a page of a watch or a migration.
    ReadPage { to: ReplyTo, replica: ReplicaKey, job: Box<PageJob> },
}

impl StoreJob {
    /// Adds entries to an apply job, which has each replica once.
    pub fn add_run(runs: &mut Vec<GroupApply>, run: GroupApply) {
        match runs.iter_mut().find(|earlier| earlier.replica == run.replica) {
            Some(earlier) => earlier.extend(run),
            None => runs.push(run),
        }
    }
}

/// The number of a client's request. The reply has the same one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplyId(pub u64);

/// Where an answer goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReplyTo {
    /// To a client of this node.
    Local(ReplyId),
    /// To a transaction or a migration that this node drives. They send no [`ReadJob`]s.
    Task { task: u64, participant: usize },
    /// To this node's session in a shard, for the attempt with this number.
    Session { group: GroupId, number: u64 },
    /// To the same session, for its step.
    SessionStep(GroupId),
    /// To the node that forwarded the request.
    Peer {
        node: NodeId,
        /// The number of the request on that node.
        id: u64,
    },
}

/// A read of a key that can run at once: all writes that were committed before the request are
/// applied, or the answer has the lag.
#[derive(Clone, Debug)]
pub struct ReadJob {
    pub to: ReplyTo,
    pub replica: ReplicaKey,
    /// Where its current rows are.
    pub row_prefix: RowPrefix,
    pub key: Key,
    /// For a batch of gets. Then `key` is only its first.
    pub batch: Option<BatchRead>,
    /// The shard's clock when the key was not locked. By a later one, it could expire while a
    /// transaction extends its life.
    pub clock: Timestamp,
    /// An upper bound of the age of the data, for a stale read.
    pub lag_ms: Option<u64>,
    /// The deadline of the request.
    pub expires: Instant,
}

#[derive(Clone, Debug)]
pub struct BatchRead {
    pub keys: Arc<[Key]>,
    pub locks: LockCheck,
}

/// A line for the log of the process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    pub level: NoticeLevel,
    pub kind: Option<NoticeKind>,
    pub line: String,
    pub group: Option<GroupId>,
    pub replica: Option<ReplicaKey>,
    /// The name of the other node that it is about.
    pub peer: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NoticeLevel {
    /// Detail for troubleshooting.
    Debug,
    /// A change that can interest an operator.
    Info,
    /// An operator should look at it.
    Warning,
    /// An operator must act.
    Error,
}

/// The notices that code reacts to. Their lines are only for people.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoticeKind {
    /// A replica has committed an entry that differs from its leader's.
    Diverged,
    /// A replica has lost entries that it acknowledged.
    LostEntries,
}

impl Notice {
    fn new(level: NoticeLevel, line: impl Into<String>) -> Notice {
        Notice { level, kind: None, line: line.into(), group: None, replica: None, peer: None }
    }

    pub fn debug(line: impl Into<String>) -> Notice {
        Notice::new(NoticeLevel::Debug, line)
    }

    pub fn info(line: impl Into<String>) -> Notice {
        Notice::new(NoticeLevel::Info, line)
    }

    pub fn warning(line: impl Into<String>) -> Notice {
        Notice::new(NoticeLevel::Warning, line)
    }

    pub fn error(line: impl Into<String>) -> Notice {
        Notice::new(NoticeLevel::Error, line)
    }

    pub fn of_kind(self, kind: NoticeKind) -> Notice {
        Notice { kind: Some(kind), ..self }
    }

    pub fn of_group(self, group: GroupId) -> Notice {
        Notice { group: Some(group), ..self }
    }

    pub fn of_replica(self, replica: ReplicaKey) -> Notice {
        Notice { group: Some(replica.group), replica: Some(replica), ..self }
    }

    pub fn of_peer(self, name: impl Into<String>) -> Notice {
        Notice { peer: Some(name.into()), ..self }
    }
}
