//! Limits the forwarded requests that wait for a proposal, for locks or for a rewrite. The server
//! counts the requests of this node's own clients until they are answered.
//!
//! A request is in memory when it arrives, and most do not wait at all. So the surplus is refused
//! at the end of a turn: in the shards with the longest queues, and large requests first.

use super::Budget;
use crate::peers::MERGE_BACKLOG;
use crate::shards::replica::Replica;
use crate::shards::replica::table::Replicas;
use crate::turn::effect::{ReplyTo, Waiter};
use crate::turn::{Context, Turn};
use flotilla_protocol::request::{FailureReason, Request};
use std::collections::BTreeSet;

/// Memory of a waiting request besides its keys and values.
const REQUEST_OVERHEAD: usize = 256;
/// The queues are counted whenever the share divided by this has arrived.
const COUNTS_PER_SHARE: usize = 8;
const OVERLOADED: &str = "too many requests wait for the shard's leader: try again shortly";

struct Queued {
    to: ReplyTo,
    bytes: usize,
    is_large: bool,
}

impl Queued {
    /// Steps without keys end transactions or migrations, and are never refused.
    fn of(waiter: &Waiter, request: &Request) -> Option<Queued> {
        let ReplyTo::Peer { .. } = waiter.to else { return None };
        request.keys().next()?;
        let bytes = request.bytes() + REQUEST_OVERHEAD;
        Some(Queued { to: waiter.to, bytes, is_large: request.is_large() })
    }
}

fn queued_in(replica: &Replica) -> impl Iterator<Item = Queued> {
    replica.refusable_requests().filter_map(|(waiter, request)| Queued::of(waiter, request))
}

impl Budget {
    pub(crate) fn note_arrived(&mut self, waiter: &Waiter, request: &Request) {
        if let ReplyTo::Peer { .. } = waiter.to {
            self.arrived_bytes += request.bytes() + REQUEST_OVERHEAD;
        }
    }

    /// Call this after the proposals of a turn.
    pub(crate) fn refuse_surplus(
        &mut self,
        replicas: &mut Replicas,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let share = cx.config.memory.waiting_bytes;
        let margin = share / COUNTS_PER_SHARE;
        if self.arrived_bytes < margin {
            return;
        }
        self.arrived_bytes = 0;
        let surplus = choose_surplus(share - margin, replicas);
        if surplus.is_empty() {
            return;
        }
        let has_backlog = cx.peers.has_merge_backlog(cx.me, cx.now.instant);
        let detail = if has_backlog { MERGE_BACKLOG } else { OVERLOADED };
        let mut refuse = |waiter: &Waiter| {
            let is_surplus = surplus.contains(&waiter.to);
            if is_surplus {
                turn.stats.refused += 1;
                turn.refuse(waiter.to, FailureReason::Overloaded, detail);
            }
            is_surplus
        };
        for replica in replicas.values_mut() {
            replica.remove_requests(&mut refuse);
        }
    }
}

pub(crate) fn queued_bytes(replicas: &Replicas) -> usize {
    replicas.values().flat_map(queued_in).map(|queued| queued.bytes).sum()
}

/// The requests that stay exceed `bytes_max` by at most the last of them.
fn choose_surplus(bytes_max: usize, replicas: &Replicas) -> BTreeSet<ReplyTo> {
    let mut by_depth = Vec::new();
    for replica in replicas.values() {
        let mut queue: Vec<Queued> = queued_in(replica).collect();
        queue.sort_by_key(|queued| queued.is_large);
        let mut depth = 0;
        for queued in queue {
            depth += queued.bytes;
            by_depth.push((depth, queued));
        }
    }
    by_depth.sort_by_key(|(depth, _)| *depth);
    let mut kept_bytes = 0;
    let mut surplus = BTreeSet::new();
    for (_, queued) in by_depth {
        if kept_bytes < bytes_max {
            kept_bytes += queued.bytes;
        } else {
            surplus.insert(queued.to);
        }
    }
    surplus
}
