//! Copies the rows of one collection while it changes (decision 54).
//!
//! It lists the pages and follows their changes, like a backup. Then it reads the head, and follows
//! the changes up to that moment. So the copy has every page of this head, among older and newer
//! versions. The checksums in the tree identify the right ones, and no writer has to pause.

use crate::FeedError;
use crate::block::{BackupFormat, Block, Sequel};
use crate::reader::{Item, Reader};
use flotilla_gateway::requests::Row;
use flotilla_gateway::{Gateway, requests};
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_protocol::watch::{ChangeKind, Filter, KeyChange, ListRequest, Position};
use flotilla_types::{Key, Pages, ShardId, Slots, Space};
use std::rc::Rc;
use std::time::Duration;

/// Even an empty block ends after this time, which shows the client that the node is alive.
const BLOCK_TIME: Duration = Duration::from_secs(1);
/// For a shard without a leader.
const TIMEOUT: Duration = Duration::from_secs(10);
const TOO_FAST: &str =
    "the key's shard changes faster than it is read: raise --watch-history-bytes";
const WAS_REPLACED: &str = "the key was replaced or removed while it was read";

pub struct CollectionCopy {
    key: Key,
    pages: Pages,
    reader: Reader,
    blocks: u64,
    stage: Stage,
}

enum Stage {
    Listing,
    /// The pages of `head` were written at or before `end`.
    Following {
        head: KeyChange,
        end: Position,
    },
    Done,
}

fn filter_of(pages: Pages) -> Filter {
    Filter { prefix: pages.range().start, ..Filter::all(Space::INTERNAL.into()) }
}

impl CollectionCopy {
    /// A block can exceed this by one page.
    pub const BLOCK_BYTES: usize = 512 << 10;

    pub fn new(node: Rc<dyn Gateway>, key: Key, pages: Pages) -> CollectionCopy {
        let page_bytes = 4 * node.page_bytes();
        let reader = Reader::new(node, filter_of(pages), page_bytes);
        CollectionCopy { key, pages, reader, blocks: 0, stage: Stage::Listing }
    }

    pub fn is_done(&self) -> bool {
        matches!(self.stage, Stage::Done)
    }

    /// The last block ends with the head. None has [`Sequel::End`], so a restore cannot mistake
    /// them for a whole backup.
    ///
    /// # Errors
    /// If this copy cannot be completed. A new one may succeed.
    pub async fn next_block(&mut self) -> Result<Block, FeedError> {
        let mut changes = self.read_pages().await?;
        // Before each block, because the client may lack the rights for a renamed collection.
        let current = self.read_head().await?;
        if self.is_stage_complete() {
            if let Stage::Following { head, .. } = &self.stage {
                changes.push(head.clone());
                self.stage = Stage::Done;
            } else {
                self.stage = Stage::Following { head: current, end: self.read_position().await? };
            }
        }
        self.blocks += 1;
        Ok(Block {
            format: BackupFormat::Spaces,
            backup: 0,
            number: self.blocks,
            ranges_total: 1,
            discarded: Vec::new(),
            changes,
            sequel: Sequel::More { id: Vec::new(), keys: 0 },
        })
    }

    fn is_stage_complete(&self) -> bool {
        match self.stage {
            Stage::Listing => self.reader.is_synced(),
            Stage::Following { end, .. } => {
                self.reader.cursors.iter().all(|cursor| cursor.position >= end)
            }
            Stage::Done => true,
        }
    }

    async fn read_pages(&mut self) -> Result<Vec<KeyChange>, FeedError> {
        let deadline = self.reader.node.now() + BLOCK_TIME;
        let mut pages = Vec::new();
        let mut bytes = 0;
        while bytes < CollectionCopy::BLOCK_BYTES && !self.is_stage_complete() {
            match self.reader.take() {
                Some(Item::Change(page)) if !page.kind.removes() => {
                    bytes += page.bytes();
                    pages.push(page);
                }
                Some(Item::Change(_) | Item::Synced) => {}
                Some(Item::Expired(_)) => {
                    let failure = Failure::not_applied(FailureReason::Overloaded, TOO_FAST);
                    return Err(FeedError::Failed(failure));
                }
                None if self.is_stage_complete() || deadline <= self.reader.node.now() => break,
                None => self.reader.fetch(false, deadline).await,
            }
        }
        if let Some(ShardId(shard)) = self.reader.failing_for(TIMEOUT).first() {
            let detail = format!("shard {shard} does not answer: see `flotilla cluster status`");
            return Err(FeedError::Failed(Failure::not_applied(FailureReason::NoQuorum, detail)));
        }
        Ok(pages)
    }

    async fn read_head(&self) -> Result<KeyChange, FeedError> {
        let key = self.key.clone();
        match requests::get(key.clone()).send(&*self.reader.node, TIMEOUT).await?.row {
            Some(Row { version, value, expires_at: deadline, tag })
                if Pages::of(tag, &value) == Some(self.pages) =>
            {
                Ok(KeyChange { kind: ChangeKind::Create, key, version, tag, deadline, value })
            }
            _ => Err(FeedError::Invalid(WAS_REPLACED.to_owned())),
        }
    }

    /// Starts a list, because that waits for prepared transactions. After `RENAME`, the head can be
    /// in another shard, which may apply a commit first.
    async fn read_position(&self) -> Result<Position, FeedError> {
        let request = ListRequest {
            slots: Slots::only(self.pages.slot),
            filter: Filter { keys_only: true, ..filter_of(self.pages) },
            after: None,
            bytes_max: 1,
            is_for_restore: false,
        };
        let shard = self.reader.cursors[0].shard;
        Ok(requests::list(shard, request).send(&*self.reader.node, TIMEOUT).await?.position)
    }
}
