//! What can happen to a node, as values.

pub use crate::turn::effect::ReplyId;
use crate::turn::effect::ReplyTo;
use bytes::Bytes;
use flotilla_protocol::copies::OldRows;
use flotilla_protocol::message::PeerMessage;
use flotilla_protocol::probes::MachineSample;
use flotilla_protocol::recipient::Recipient;
use flotilla_protocol::request::{Failure, Reply, Request};
use flotilla_protocol::terms::PackedTerms;
use flotilla_state_machine::{ExpiredKeys, GroupApplied, SharedView, SnapshotRead, ViewRead};
use flotilla_storage::log::LogEnd;
use flotilla_storage::store::layout::RowPrefix;
use flotilla_storage::store::{CheckpointAdvice, CopySpace, MergePayments};
use flotilla_types::{
    Entry, GroupId, IdMap, Instant, Key, LogIndex, NodeId, ReplicaId, ReplicaKey, Timestamp,
};

/// The time of an event, by the node's two clocks.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The monotonic clock, for deadlines and ticks.
    pub instant: Instant,
    /// The wall clock. Only the replicated clocks of the shards use it.
    pub wall: Timestamp,
}

#[derive(Debug)]
pub enum Event {
    /// A client's request.
    Request {
        reply_id: ReplyId,
        request: Request,
        terms: PackedTerms,
        expires: Instant,
        recipient: Option<Recipient>,
    },
    /// The recipient of some requests has closed its connection after a wait.
    ClientGaveUp,
    /// The executor has received one of `KeyLoad::PER_SAMPLE` commands, with this first key.
    CommandSampled(Key),
    /// Messages of another node, in order. Without any: a large one is arriving.
    Messages { from: NodeId, messages: Vec<PeerMessage> },
    /// A connection to another node is established.
    LinkUp { peer: NodeId },
    /// A connection broke. The last messages may have arrived. No more messages come from it.
    LinkDown {
        peer: NodeId,
        /// The other process has ended: its address refuses connections.
        refused: bool,
    },
    /// Another node reports a new address.
    PeerAt {
        peer: NodeId,
        /// HOST:PORT.
        address: String,
    },
    /// The links have refused a second process with this node id.
    Duplicate { peer: NodeId },
    /// A node of another cluster, or with another key, has answered at this member's address.
    Stranger { peer: NodeId },
    /// A seed's control state, which names this member. It came over HTTP, so it proves no link.
    SeedState { member: NodeId, state: Bytes },
    /// Another node reports that this one was removed from the cluster.
    Removed { by: NodeId },
    /// This log job and all earlier ones are on disk.
    LogSynced {
        /// The number of the [`crate::turn::effect::LogJob`].
        job: u64,
        /// Up to where the files are synced.
        end: LogEnd,
    },
    /// An append was dropped, because the connection was full or broken.
    AppendUnsent { group: GroupId, to: ReplicaId },
    /// A request or a chunk has failed on its link. The link answers for the peer, which is not
    /// heard by that.
    Unsent { to: NodeId, answer: Box<PeerMessage> },
    /// The disk is full. The log thread repeats the job until there is space, then reports
    /// [`Event::LogSynced`].
    LogDiskFull,
    /// Space on the disk has become low, or is sufficient again.
    DiskRoom { is_low: bool },
    /// The part of the disk's reserve that removals of items may use is spent, or is free again.
    DiskReserve { is_spent: bool },
    /// The time of a sync has begun to limit writes more than the CPU does, or no longer does.
    DiskPace { is_limit: bool },
    /// The probes of the machine, once per second. An unfinished one counts with its age.
    Probed(MachineSample),
    /// The result of a [`crate::turn::effect::LogRead`].
    LogRead { replica: ReplicaKey, entries: Result<Vec<Entry>, String> },
    /// The result of a [`crate::turn::effect::StoreJob`].
    Store(StoreEvent),
    /// The result of a [`flotilla_state_machine::ScanJob`].
    Scanned { part: u64, scanned: flotilla_state_machine::Scanned },
    /// The result of a [`flotilla_protocol::call::CallJob`].
    CallEnded { id: u64, reply: Result<Bytes, Failure> },
    /// The result of a [`crate::QuestionJob`].
    Answered { to: NodeId, number: u64, body: Bytes },
    /// The time of [`crate::Node::next_timer`] has come.
    Timer,
    /// The process will end: hand over all leaderships, and refuse requests.
    ShutDown,
}

/// The result of a [`crate::turn::effect::StoreJob`].
#[derive(Debug)]
pub enum StoreEvent {
    /// Dead generations have more rows.
    SweepUnfinished,
    /// Entries were applied.
    Applied(Vec<GroupApplied>),
    /// These indexes, and all before them, are durable.
    Persisted(IdMap<ReplicaKey, LogIndex>),
    /// The next chunk of an outgoing snapshot.
    SnapshotChunk {
        transfer: u64,
        /// `None`: the replica has no readable state.
        chunk: Option<Box<SnapshotRead>>,
    },
    /// The result of a [`crate::StoreJob::MeasureSpace`].
    SpaceMeasured { replica: ReplicaKey, space: CopySpace, old_rows: Option<OldRows> },
    /// A step of a search has read so many rows.
    SearchRowsRead(u64),
    /// A search has found an invalid row in the index with this number.
    InvalidIndex { replica: ReplicaKey, number: u32 },
    /// The rows of a chunk of an incoming snapshot were written.
    SnapshotRows {
        replica: ReplicaKey,
        generation: u32,
        /// Whether the chunk was complete and followed the last one.
        accepted: bool,
        /// Whether it was refused for lack of space.
        is_disk_full: bool,
    },
    /// The replica has switched to the new generation, durably.
    SnapshotInstalled {
        replica: ReplicaKey,
        generation: u32,
        /// `None`: the snapshot was not complete.
        state: Option<Box<flotilla_state_machine::ReplicaState>>,
    },
    /// The result of a [`crate::StoreJob::Recover`]. After an error, nothing was written.
    Recovered {
        replica: ReplicaKey,
        state: Result<Box<flotilla_state_machine::ReplicaState>, String>,
    },
    /// The result of a [`crate::StoreJob::FindExpired`], or the damage that it found.
    ExpiredFound { replica: ReplicaKey, found: Result<ExpiredKeys, String> },
    /// The result of a [`crate::StoreJob::View`].
    Viewed { part: u64, shards: Vec<(ReplicaKey, RowPrefix)>, view: SharedView },
    /// The result of a [`crate::StoreJob::ViewShard`].
    ShardViewed {
        to: ReplyTo,
        database: flotilla_types::Space,
        view: Box<flotilla_state_machine::ShardView>,
        until: Instant,
    },
    /// The result of a [`crate::StoreJob::ReadPage`] whose rows are not read yet.
    PageViewed { to: ReplyTo, read: Box<flotilla_state_machine::PageRead> },
    /// The next step of a snapshot or a scrub, whose rows are not read yet.
    ViewReady(ViewRead),
    /// The reply to a [`crate::StoreJob::ReadPart`] or a [`crate::StoreJob::ReadPage`].
    PartRead { to: ReplyTo, reply: Reply },
    /// A read, a scan or an outgoing snapshot found damaged rows.
    Damaged { replica: ReplicaKey, detail: String },
    /// The store has begun a checkpoint because its recent rows are full. The checkpoint contains
    /// all earlier results, and [`StoreEvent::Persisted`] follows.
    CheckpointBegun,
    /// The advice of the store has changed.
    Advice(CheckpointAdvice),
    /// Merges have paid for more writes. `None`: writes are free again.
    Merged(Option<MergePayments>),
    /// A table cannot be compacted. Only a restart gets rid of it.
    TableDamaged,
    /// The result of a [`crate::StoreJob::Scrub`].
    Scrubbed {
        replica: ReplicaKey,
        /// The index of the scrub's mark.
        index: LogIndex,
        step: flotilla_state_machine::ScrubStep,
    },
    /// The store is damaged, or an I/O operation failed.
    Failed { detail: String, disk_full: bool },
}
