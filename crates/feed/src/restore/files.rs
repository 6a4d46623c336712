//! Loads an archive file by file. The shards store how far it has come, so the sender needs no
//! state and never reads earlier files again.
//!
//! The number that a shard stores has the ordinal of a file, some bits of its checksum, and the
//! index of a block in it. Two empty blocks surround each file:
//! - The first goes to the first shard before any other shard changes. A promotion opens that shard
//!   first. So if a standby and a promotion race, exactly one of them proceeds.
//! - The last goes to all shards. So a shard that has lost a file refuses the next one.

use super::{Restore, WAS_CHANGED};
use crate::FeedError;
use crate::block::{Block, End, Sequel};
use flotilla_gateway::Gateway;
use flotilla_protocol::restore::RestoreState;
use flotilla_types::Timestamp;
use std::rc::Rc;

const INDEX_BITS: u32 = 12;
const CHECKSUM_BITS: u32 = 19;
const ORDINAL_SHIFT: u32 = CHECKSUM_BITS + INDEX_BITS;
const LAST_INDEX: u64 = (1 << INDEX_BITS) - 1;
const ORDINAL_END: u64 = u64::MAX >> ORDINAL_SHIFT;

/// How far the last restore of an archive has come. Files are given by their ordinals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    pub restore: u64,
    /// Distinguishes restores with the same number.
    pub began: Timestamp,
    /// All shards have the files up to this one.
    pub loaded: u64,
    /// No shard has a part of a later file.
    pub touched: u64,
    /// The low bits of that file's checksum.
    pub checksum: u64,
    pub phase: Phase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Loading,
    /// Some shards are open, so the restore can only end at the loaded file.
    Opening,
    Done,
}

/// The place of a file in a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileStep {
    pub restore: u64,
    /// The ordinal of the previous file. With 0, the restore may begin.
    pub after: u64,
    pub file: u64,
    /// Only its low bits count.
    pub checksum: u64,
    /// Whether the shards open after this file.
    pub is_last: bool,
}

/// Loads one file. It is safe to repeat, also concurrently.
pub struct FileLoad {
    restore: Restore,
    step: FileStep,
    blocks_total: u64,
    blocks: u64,
    point: Option<End>,
}

fn short_checksum(checksum: u64) -> u64 {
    checksum % (1 << CHECKSUM_BITS)
}

/// The last file that a shard with this number has completely.
fn last_complete(number: u64) -> u64 {
    let file = number >> ORDINAL_SHIFT;
    if number & LAST_INDEX == LAST_INDEX { file } else { file.saturating_sub(1) }
}

impl FileStep {
    fn number(self, index: u64) -> u64 {
        self.file << ORDINAL_SHIFT | short_checksum(self.checksum) << INDEX_BITS | index
    }
}

fn invalid(detail: &str) -> FeedError {
    FeedError::Invalid(detail.to_owned())
}

impl Phase {
    pub const ALL: [Phase; 3] = [Phase::Loading, Phase::Opening, Phase::Done];

    pub fn as_str(self) -> &'static str {
        match self {
            Phase::Loading => "loading",
            Phase::Opening => "opening",
            Phase::Done => "done",
        }
    }
}

impl Progress {
    pub(crate) fn has_checksum(self, checksum: u64) -> bool {
        short_checksum(self.checksum) == short_checksum(checksum)
    }

    /// `None` if the cluster was never restored.
    ///
    /// # Errors
    /// If a shard does not answer.
    pub async fn read(node: Rc<dyn Gateway>) -> Result<Option<Progress>, FeedError> {
        let mut restore = Restore::new(node, 0);
        let states = restore.states().await?;
        let restores = states.iter().filter_map(|state| state.restore);
        let Some(last) = restores.max_by_key(|state| (state.is_closed(), state.began)) else {
            return Ok(None);
        };
        restore.start = last;
        let own = states.iter().map(|state| restore.own(state.restore));
        let numbers = own.clone().map(|state| state.map_or(0, |state| state.block));
        let lowest = numbers.clone().min().unwrap_or(0);
        let highest = numbers.max().unwrap_or(0);
        let phase = if !last.is_closed() {
            Phase::Done
        } else if own.flatten().all(RestoreState::is_closed) {
            Phase::Loading
        } else {
            Phase::Opening
        };
        Ok(Some(Progress {
            restore: last.backup,
            began: last.began,
            loaded: last_complete(lowest),
            touched: highest >> ORDINAL_SHIFT,
            checksum: short_checksum(highest >> INDEX_BITS),
            phase,
        }))
    }
}

impl FileLoad {
    pub(crate) const BLOCKS_MAX: u64 = LAST_INDEX - 1;

    /// # Errors
    /// If the shards do not have the previous file, or do not answer.
    pub async fn begin(
        node: Rc<dyn Gateway>,
        step: FileStep,
        blocks_total: u64,
    ) -> Result<FileLoad, FeedError> {
        let is_in_order = (step.after.max(1)..ORDINAL_END).contains(&step.file);
        if !is_in_order || !(1..=FileLoad::BLOCKS_MAX).contains(&blocks_total) {
            return Err(invalid("the ordinal of a file or its number of blocks is out of range"));
        }
        let mut restore = if step.after == 0 {
            Restore::begin(node, step.restore).await?
        } else {
            Restore::resume(node, step.restore).await?
        };
        let is_opening = restore.blocks.values().any(|shard| shard.loaded == u64::MAX);
        let needed = if is_opening { step.file } else { step.after };
        for shard in restore.blocks.values_mut() {
            let has_other_version = shard.loaded >> ORDINAL_SHIFT == step.file
                && shard.loaded & !LAST_INDEX != step.number(0);
            if last_complete(shard.loaded) < needed || has_other_version {
                return Err(invalid(WAS_CHANGED));
            }
            shard.last = shard.loaded;
        }
        let first = restore.shards().take(1).map(|shard| (shard, Vec::new())).collect();
        restore.load_parts(step.number(0), first).await?;
        Ok(FileLoad { restore, step, blocks_total, blocks: 0, point: None })
    }

    /// Call this for each block, in order.
    ///
    /// # Errors
    /// If a shard does not take it. Then the file must begin again.
    pub async fn load(&mut self, block: Block) -> Result<(), FeedError> {
        if self.blocks == self.blocks_total {
            return Err(invalid("the file has more blocks than announced"));
        }
        self.blocks += 1;
        self.point = match &block.sequel {
            Sequel::Point { end, .. } => Some(end.clone()),
            Sequel::More { .. } | Sequel::End(_) => None,
        };
        let number = self.step.number(self.blocks);
        self.restore.load(Block { number, ..block }).await
    }

    /// # Errors
    /// If blocks or keys are missing, or a shard does not answer.
    pub async fn finish(mut self) -> Result<(), FeedError> {
        if self.blocks < self.blocks_total {
            return Err(invalid("the file has fewer blocks than announced"));
        }
        let all = self.restore.shards().map(|shard| (shard, Vec::new())).collect();
        self.restore.load_parts(self.step.number(LAST_INDEX), all).await?;
        if !self.step.is_last {
            return Ok(());
        }
        let end = self.point.ok_or_else(|| invalid("the file does not end at a restore point"))?;
        self.restore.finish(&end).await
    }
}

impl Restore {
    /// Unlike [`Restore::begin`], it never closes a shard.
    async fn resume(node: Rc<dyn Gateway>, backup: u64) -> Result<Restore, FeedError> {
        let mut restore = Restore::new(node, backup);
        let states = restore.states().await?;
        restore.adopt(&states);
        restore.blocks = restore.loaded_blocks(&states).ok_or_else(|| invalid(WAS_CHANGED))?;
        Ok(restore)
    }
}
