//! A machine: its disks, its clocks and its process. The process has an event loop, a log thread
//! and an apply thread with a queue each, as in `runtime`.

use crate::calls::Services;
use crate::clients::history::Moment;
use crate::machine::clock::Clock;
use crate::machine::log_threads::LogThreads;
use crate::machine::sickness::Sickness;
use bytes::Bytes;
use flotilla_control::ControlState;
use flotilla_node::boot::Boot;
use flotilla_node::store_worker::Checkpoint;
use flotilla_node::turn::effect::LogJob;
use flotilla_node::{Event, Node, StoreEvent, StoreJob, StoreWorker};
use flotilla_protocol::request::JoinRequest;
use flotilla_storage::disk::SimulatedDisk;
use flotilla_storage::log::RaftLog;
use flotilla_storage::store::{RecentStore, SimulatedStore};
use flotilla_types::{IdSet, NodeId};
use std::collections::VecDeque;

pub struct Host {
    /// The name of its node.
    pub name: String,
    pub zone: String,
    /// The disk of its Raft log.
    pub disk: SimulatedDisk,
    /// Its state store. Only the engine survives the process.
    pub store: RecentStore<SimulatedStore>,
    pub clock: Clock,
    pub process: Option<Process>,
    /// Increases when a process starts or ends. Events for earlier incarnations are ignored.
    pub incarnation: u64,
    pub paused_until: Moment,
    /// Until this time, the log thread is slower by this factor.
    pub slow_disk: (Moment, u64),
    /// Until this time, the apply thread is slower by this factor.
    pub slow_store: (Moment, u64),
    /// Scans, searches and jobs of the indexer that begin before this time take so much longer.
    pub slow_scans: (Moment, std::time::Duration),
    pub sickness: Sickness,
    /// Whether it has started before.
    pub exists: bool,
    /// Its data directory was lost, so it joins with `--replace`.
    pub replaces: bool,
    /// Time of the last request to remove its node.
    pub removal_requested: Option<Moment>,
    /// With a planted bug: the node id of the lost data directory, which the new one gets too.
    pub kept_id: Option<NodeId>,
    /// The log file in which a bit was flipped since the last start.
    pub flipped_file: Option<String>,
    /// Rows of its store in which a bit was flipped. They are restored when the faults end.
    pub flipped_rows: Vec<FlippedRow>,
    pub past: Past,
}

/// What checkers must know of the earlier processes of a machine.
#[derive(Default)]
pub struct Past {
    /// When the last process ended.
    pub(crate) control: Option<ControlState>,
    /// The latest wall time of any write, and the same without those of the present process.
    pub(crate) write_time_max: u64,
    pub(crate) earlier_write_time_max: u64,
    /// The present process has written at an earlier time, and so with lower tickets.
    pub(crate) has_gone_back: bool,
}

/// A stored row in which a bit was flipped.
#[derive(Clone, Debug)]
pub struct FlippedRow {
    pub key: Bytes,
    /// The original value.
    pub good: Bytes,
    /// The damaged value.
    pub bad: Bytes,
}

pub enum Process {
    /// It sends its join request to members until one accepts it.
    Joining {
        boot: Box<Boot>,
        request: Box<JoinRequest>,
        log: Box<RaftLog<SimulatedDisk>>,
    },
    Running(Box<Running>),
}

/// A running node.
pub struct Running {
    pub node: Node,
    pub id: NodeId,
    pub(crate) services: Option<Services>,
    pub inbox: Vec<Event>,
    pub turn_scheduled: bool,
    /// Time of the next timer event; 0 if none is scheduled.
    pub timer_scheduled: Moment,
    pub log: RaftLog<SimulatedDisk>,
    pub log_queue: VecDeque<LogJob>,
    pub log_threads: LogThreads,
    pub worker: StoreWorker<RecentStore<SimulatedStore>>,
    pub store_queue: VecDeque<StoreJob>,
    /// The job of the apply thread.
    pub store_busy: Option<StoreJob>,
    /// The checkpoint in progress.
    pub checkpoint: Option<Checkpoint<RecentStore<SimulatedStore>>>,
    /// Nodes that it connects to, with the number of their machine.
    pub peers: Vec<(NodeId, usize)>,
    /// Removed nodes that it knows.
    pub removed: IdSet<NodeId>,
    /// The statistics after the last turn.
    pub elections_won: u64,
    pub scrubs_whole: u64,
    pub writes_without_effect: u64,
}

impl Host {
    pub fn running(&mut self) -> Option<&mut Running> {
        match &mut self.process {
            Some(Process::Running(running)) => Some(running),
            _ => None,
        }
    }

    /// Call this before its process ends.
    pub(crate) fn note_end(&mut self) {
        if let Some(Process::Running(running)) = &self.process {
            self.past.control = Some(running.node.control().clone());
        }
        self.past.earlier_write_time_max = self.past.write_time_max;
        self.past.has_gone_back = false;
    }

    /// The id of the running node.
    pub fn node_id(&self) -> Option<NodeId> {
        match &self.process {
            Some(Process::Running(running)) => Some(running.id),
            _ => None,
        }
    }
}

impl Running {
    /// Runs the job of the apply thread and returns the results.
    pub fn finish_store_job(&mut self, effort_bytes_max: u64) -> Vec<StoreEvent> {
        let Some(job) = self.store_busy.take() else { return Vec::new() };
        let event = self.worker.run_some(job, effort_bytes_max, &mut self.store_queue);
        event.into_iter().chain(self.worker.take_damage()).collect()
    }
}
