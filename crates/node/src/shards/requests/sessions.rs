//! Makes sure that the shards led here drop the results that no node will ask for.

use crate::shards::replica::Replica;
use crate::shards::replica::table::Replicas;
use crate::turn::effect::{ReplyTo, Waiter};
use crate::turn::{Context, FollowUp, Turn};
use flotilla_protocol::request::Request;
use flotilla_protocol::session::SessionStep;
use flotilla_protocol::transaction::ShardWrite;
use std::sync::Arc;

impl Replica {
    /// A new leader knows the size of its sessions only after its first entry.
    pub(crate) fn may_have_results(&self) -> bool {
        self.applied().session_bytes() > 0 || self.applied().term() != self.group.term()
    }
}

pub(crate) fn sweep_sessions(replicas: &mut Replicas, cx: &Context, turn: &mut Turn) {
    let now = cx.now.instant;
    let interval = cx.config.session_sweep_interval;
    for (group, replica) in replicas.iter_mut() {
        let has_results = replica.applied().session_bytes() > 0;
        let Some(leader) = &mut replica.leader else { continue };
        if !has_results {
            leader.sessions_swept_at = now;
        } else if now >= leader.sessions_swept_at + interval {
            leader.sessions_swept_at = now;
            // No task gets the reply.
            let to = ReplyTo::Task { task: turn.next_number(), participant: 0 };
            let step = Arc::new(ShardWrite::Session(SessionStep::Sweep));
            let request = Request::WriteShard(*group, step);
            let waiter = Waiter::new(to, now + interval);
            turn.follow_ups.push(FollowUp::Send { waiter, request });
        }
    }
}
