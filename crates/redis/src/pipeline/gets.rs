//! Answers a pipeline of gets from batches that it shares with other connections.

use super::window::READS_MAX;
use super::{Pipeline, Queued};
use crate::{Session, Transport};
use flotilla_types::{Feature, Key, Operation, ShardId};
use futures_util::future::{Either, select};
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

/// Larger values cost more than their requests.
const VALUE_BYTES_MAX: usize = 4 << 10;
/// After a key that a batch has left out, this many runs try none. The next ones may be cold too.
const UNBATCHED_RUNS: u8 = 4;

impl Queued {
    fn as_get(&self) -> Option<(ShardId, &Key)> {
        let (shard, plan) = self.plan.as_ref()?;
        if let [Operation::Get(key)] = &plan.operations[..] { Some((*shard, key)) } else { None }
    }
}

impl Pipeline<'_> {
    pub(super) fn leading_gets(&self) -> impl Iterator<Item = (ShardId, &Key)> {
        self.commands.iter().map_while(Queued::as_get)
    }

    pub(super) fn can_batch_gets(&self) -> bool {
        self.commands.len() > 1
            && self.window.value_bytes() <= VALUE_BYTES_MAX
            && self.leading_gets().count() >= self.commands.len().min(READS_MAX)
            && self.service.node.allows(Feature::GetBatches)
    }

    /// Answers and removes the commands before the first one that needs its own request.
    pub(super) async fn run_batched_gets(
        &mut self,
        transport: &mut dyn Transport,
        session: &Session<'_>,
    ) {
        // A shared batch cannot end with one client, so a closed connection sends its own gets.
        if self.unbatched_runs > 0 || session.presence.is_closed() {
            self.unbatched_runs = self.unbatched_runs.saturating_sub(1);
            return;
        }
        let service = self.service;
        let value_bytes = self.window.value_bytes();
        let joined = service.join_batches(&Vec::from_iter(self.leading_gets()), value_bytes);
        service.send_batches().await;
        transport.replies().reserve(joined.len() * value_bytes);
        let mut answered = 0;
        for (get, command) in joined.iter().zip(&self.commands) {
            let closed = poll_fn(|cx| {
                if session.presence.check(transport, cx) { Poll::Ready(()) } else { Poll::Pending }
            });
            let Either::Left((result, _)) = select(pin!(get.result()), closed).await else { break };
            let replies = transport.replies();
            let reply = match result {
                Ok(Some(result)) => {
                    let (_, plan) = command.plan.as_ref().expect("a get has a plan");
                    self.result_bytes += result.bytes();
                    service.reply(plan.shape.clone(), &[result])
                }
                Ok(None) => {
                    self.unbatched_runs = UNBATCHED_RUNS;
                    break;
                }
                Err(failure) => service.failure_reply(failure),
            };
            session.append_reply(command.invocation.command, reply, replies);
            answered += 1;
            // A repeated key makes the replies larger than their batches.
            if replies.counted_bytes() > 0 && service.unread().is_crowded() {
                break;
            }
        }
        self.commands.drain(..answered);
    }
}
