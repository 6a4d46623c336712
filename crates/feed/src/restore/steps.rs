//! Sends the blocks of a restore to the shards. On long links, several blocks share a step, and
//! the next step leaves before the last one is confirmed. A shard ignores a step that is early.

use super::{Restore, StepRequest, TIMEOUT, WAS_CHANGED};
use crate::FeedError;
use flotilla_gateway::{PendingResult, requests};
use flotilla_protocol::restore::{RestoreState, RestoreStep};
use flotilla_protocol::step_size::StepSize;
use flotilla_protocol::watch::KeyChange;
use flotilla_types::{IdMap, ShardId};

#[derive(Default)]
pub(super) struct Steps {
    unsent: IdMap<ShardId, Part>,
    /// The next step leaves when this is used up.
    room_bytes: usize,
    size: StepSize,
    /// The last step.
    sent: Vec<SentPart>,
}

/// The changes of a shard after the state `expected`.
struct Part {
    shard: ShardId,
    expected: RestoreState,
    /// By the number of their block.
    changes: Vec<(u64, Vec<KeyChange>)>,
}

type SentPart = (Part, PendingResult<Option<RestoreState>>);

impl Part {
    fn request(&self) -> StepRequest {
        let (block, _) = *self.changes.last().expect("a part has a block");
        let changes = self.changes.iter().flat_map(|(_, changes)| changes.clone()).collect();
        requests::restore(self.shard, RestoreStep::Load { expected: self.expected, block, changes })
    }

    /// Drops the blocks that the shard has. Returns whether it has advanced.
    fn advance(&mut self, state: Option<RestoreState>) -> bool {
        let Some(state) = state.filter(|state| state.block > self.expected.block) else {
            return false;
        };
        self.expected.block = state.block;
        self.changes.retain(|(number, _)| *number > state.block);
        true
    }
}

impl Restore {
    pub(super) fn add_parts(&mut self, number: u64, parts: IdMap<ShardId, Vec<KeyChange>>) {
        for (shard, changes) in parts {
            let expected = self.expected(shard);
            let blocks = self.blocks.entry(shard).or_default();
            if blocks.loaded < number {
                let sizes = changes
                    .iter()
                    .map(|one| size_of_val(one) + one.key.as_bytes().len() + one.value.len());
                self.steps.room_bytes = self.steps.room_bytes.saturating_sub(sizes.sum());
                let empty = Part { shard, expected, changes: Vec::new() };
                self.steps.unsent.entry(shard).or_insert(empty).changes.push((number, changes));
            }
            blocks.last = number;
        }
    }

    pub(super) async fn send_if_full(&mut self) -> Result<(), FeedError> {
        match self.steps.room_bytes {
            0 if self.node.copy_bytes() == 0 => self.flush().await,
            0 => self.send_step().await,
            _ => Ok(()),
        }
    }

    /// Returns when the shards have all blocks so far.
    pub(super) async fn flush(&mut self) -> Result<(), FeedError> {
        self.send_step().await?;
        let last = std::mem::take(&mut self.steps.sent);
        self.confirm(last).await
    }

    /// Returns when the previous step is confirmed.
    async fn send_step(&mut self) -> Result<(), FeedError> {
        let previous = std::mem::take(&mut self.steps.sent);
        for (_, part) in std::mem::take(&mut self.steps.unsent) {
            let reply = part.request().send(&*self.node, TIMEOUT);
            self.steps.sent.push((part, reply));
        }
        self.confirm(previous).await?;
        let max = self.node.copy_bytes() as usize;
        self.steps.room_bytes = self.steps.size.begin(max / 16, max, self.node.now());
        Ok(())
    }

    /// Another attempt may divide the blocks differently, and load some of them first.
    async fn confirm(&self, step: Vec<SentPart>) -> Result<(), FeedError> {
        for (mut part, reply) in step {
            part.advance(self.own(reply.await.ok().flatten()));
            while !part.changes.is_empty() {
                let state = self.send([part.request()]).await?.remove(0);
                if !part.advance(self.own(state)) {
                    return Err(FeedError::Invalid(WAS_CHANGED.to_owned()));
                }
            }
        }
        Ok(())
    }
}
