//! Reads evicted entries from the log, for followers that catch up (decision 88).

use crate::shards::budget::purge;
use crate::shards::replica::table::Replicas;
use crate::shards::replication::log_queue::LogQueue;
use crate::turn::effect::{LogRead, Notice};
use crate::turn::{Context, Turn};
use flotilla_types::{Entry, GroupId, IdMap, LogIndex, ReplicaKey};
use std::collections::VecDeque;

/// A read fails if the log has just moved its entries. After this many, they count as damaged.
const FAILURES_MAX: u32 = 3;

/// Each group has at most one read in progress, and groups take turns.
#[derive(Debug, Default)]
pub(crate) struct LogReads {
    waiting: VecDeque<(GroupId, LogIndex)>,
    running: IdMap<GroupId, Running>,
    failures: IdMap<ReplicaKey, u32>,
}

#[derive(Debug)]
struct Running {
    first: LogIndex,
    bytes: usize,
}

impl LogReads {
    pub(crate) fn want(&mut self, group: GroupId, first: LogIndex) {
        let is_running = self.running.get(&group).is_some_and(|read| read.first == first);
        if !is_running && !self.waiting.contains(&(group, first)) {
            self.waiting.push_back((group, first));
        }
    }

    /// Begins the reads that fit into the share of the links.
    pub(crate) fn begin(&mut self, replicas: &Replicas, log: &mut LogQueue, cx: &Context) {
        self.waiting.retain(|&(group, first)| {
            let bytes: usize = self.running.values().map(|read| read.bytes).sum();
            if self.running.contains_key(&group) || bytes > cx.config.memory.link_bytes / 4 {
                return true;
            }
            if let Some(replica) = replicas.get(&group)
                && let Some(range) = replica.group.range_to_read(first)
            {
                let bytes =
                    replica.group.bytes_between(LogIndex(first.0 - 1), LogIndex(range.end.0 - 1));
                self.running.insert(group, Running { first, bytes });
                log.read(LogRead { replica: replica.key(), range });
            }
            false
        });
    }

    pub(crate) fn handle_read(
        &mut self,
        key: ReplicaKey,
        entries: Result<Vec<Entry>, String>,
        replicas: &mut Replicas,
        log: &mut LogQueue,
        turn: &mut Turn,
    ) {
        let read = self.running.remove(&key.group).expect("each read ends once");
        let failures = self.failures.remove(&key).unwrap_or(0) + 1;
        let Some(replica) = replicas.find_mut(key) else { return };
        match entries {
            Ok(entries) => {
                turn.stats.log_read_bytes += read.bytes as u64;
                replica.group.send_evicted(entries);
            }
            // The follower's next answer asks for them again.
            Err(_) if failures < FAILURES_MAX => {
                self.failures.insert(key, failures);
            }
            Err(error) => {
                let line = format!("cannot read the log, so a follower gets a snapshot: {error}");
                turn.notify(Notice::error(line).of_replica(key));
                purge::purge(replica, replica.group.last_evicted(), log);
            }
        }
        replicas.mark_dirty(key.group);
    }
}
