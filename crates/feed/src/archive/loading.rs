//! Turns the files of a plan into the steps of a restore, without the rows that it does not need.

use super::packing::hash_of;
use super::{Archive, ArchiveError, ArchiveFile, FileName, Files, Plan, Unpacker};
use crate::SlotSizes;
use crate::{Block, FileStep, Phase};
use bytes::Bytes;
use flotilla_protocol::watch::ChangeKind;
use std::collections::BTreeMap;

/// They take about 30 MB. All versions of further rows are loaded.
const ROWS_MAX: usize = 600_000;

/// The versions of rows that a later file replaces.
#[derive(Debug, Default)]
pub struct Outdated {
    /// The ordinal of the last file with each row, by the hash of its key.
    last_files: BTreeMap<u128, u64>,
    new_bytes: usize,
    repeated_bytes: usize,
}

impl Outdated {
    /// Call this for all blocks, in order.
    pub fn note(&mut self, file: FileName, block: &Block) {
        for row in &block.changes {
            if row.kind == ChangeKind::Create {
                self.new_bytes += row.bytes();
                continue;
            }
            self.repeated_bytes += row.bytes();
            let hash = hash_of(&row.key);
            if self.last_files.len() < ROWS_MAX || self.last_files.contains_key(&hash) {
                self.last_files.insert(hash, file.ordinal());
            }
        }
    }

    pub(super) fn contains(&self, file: FileName, hash: u128) -> bool {
        self.last_files.get(&hash) > Some(&file.ordinal())
    }
}

impl<F: Files> Archive<F> {
    /// Verifies the files, and finds their outdated rows and their sizes. A cluster that began with
    /// an incomplete plan would be stuck between two points. Reports the size of each file.
    pub async fn prepare(
        &self,
        plan: &mut Plan,
        mut on_file: impl FnMut(u64),
    ) -> Result<(), ArchiveError> {
        let target = plan.restore_with_target.and(plan.files.last().copied()).or(plan.target);
        let needed = plan.loaded + 1..=target.map_or(0, FileName::ordinal);
        let mut outdated = Outdated::default();
        let mut sizes = plan.sizes.as_ref().map(|_| SlotSizes::default());
        let mut unpacker = Unpacker::for_keys(&self.0);
        let survey = async |file: ArchiveFile| {
            on_file(file.bytes);
            let name = file.header.name;
            let is_needed = needed.contains(&name.ordinal());
            if !is_needed && sizes.is_none() {
                return Ok(());
            }
            let mut note = |block| {
                if is_needed {
                    outdated.note(name, &block);
                }
                if let Some(sizes) = &mut sizes {
                    sizes.note(&block);
                }
            };
            self.unpack(&mut unpacker, &file, &mut note).await
        };
        self.verify(plan, survey).await?;
        plan.sizes = sizes;
        match plan.restore_with_target.take() {
            // For a small gain, an interrupted restore should rather be free to end earlier.
            Some(_) if outdated.repeated_bytes <= outdated.new_bytes => return Ok(()),
            Some(restore) => plan.restore = restore,
            None => {}
        }
        plan.outdated = outdated;
        Ok(())
    }

    /// Passes each file to `send`, with its step and its encoded blocks. A file without changes may
    /// have no step. If `phase` is `Done`, the last step opens the shards.
    pub async fn load<E: From<ArchiveError>>(
        &self,
        plan: &Plan,
        phase: Phase,
        unpacker: &mut Unpacker,
        mut send: impl AsyncFnMut(ArchiveFile, Option<FileStep>, Vec<Bytes>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut after = plan.loaded;
        let load_file = async |file: ArchiveFile| {
            let name = file.header.name;
            let is_last = plan.files.last() == Some(&name);
            let mut is_needed = is_last || after == plan.loaded;
            let mut blocks = Vec::new();
            let mut add = |block: Block| {
                is_needed |= !block.changes.is_empty() || !block.discarded.is_empty();
                blocks.push(block.encode().into());
            };
            if name.ordinal() > plan.loaded {
                self.unpack_without(&plan.outdated, unpacker, &file, &mut add).await?;
            } else {
                add(Block { changes: Vec::new(), ..file.last_block()? });
            }
            let step = is_needed.then(|| FileStep {
                restore: plan.restore,
                after: std::mem::replace(&mut after, name.ordinal()),
                file: name.ordinal(),
                checksum: file.header.checksum,
                is_last: is_last && phase == Phase::Done,
            });
            send(file, step, blocks).await
        };
        self.verify(plan, load_file).await
    }
}
