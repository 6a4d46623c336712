//! Writes sorted rows into new tables. Their files are deleted again unless they get listed.

use super::merge::file_bytes;
use super::sizing::{Sizes, Totals};
use super::table::{ListedTable, Run};
use super::{Compression, Engine, disk_full, store_error};
use crate::disk::Disk;
use crate::store::{RowWrite, StoreError};
use lsm_tree::table::Writer;
use lsm_tree::{CompressionType, InternalValue, SeqNo, TableId, ValueType};
use std::sync::atomic::Ordering::Relaxed;

/// The disk gets each part of this size at once. Otherwise the sync at the end of a table would
/// block those of the Raft log, and its dirty pages would fill a container's memory.
pub(super) const PART_BYTES: u64 = 1 << 20;

pub(super) struct Output<'a> {
    engine: &'a Engine,
    /// See [`ListedTable::number_base`].
    pub(super) number_base: SeqNo,
    /// It fails if less space is free.
    free_bytes_min: u64,
    /// Whether it replaces larger tables, and may therefore use the blocks of root.
    pub(super) frees_space: bool,
    /// Of the store with the finished tables.
    totals: Totals,
    pub(super) sizes: Sizes,
    writer: Option<Writer>,
    unfinished: Option<TableId>,
    /// The rows of the unfinished table.
    pub(super) open_bytes: u64,
    part_bytes: u64,
    finished: Run,
}

pub(super) fn bytes_of(row: &InternalValue) -> u64 {
    (row.key.user_key.len() + row.value.len()) as u64
}

fn failed(error: lsm_tree::Error) -> StoreError {
    store_error("writing tables", error)
}

impl<'a> Output<'a> {
    pub(super) fn new(engine: &'a Engine, free_bytes_min: u64) -> Output<'a> {
        let totals = engine.tables().totals;
        Output {
            engine,
            number_base: 0,
            free_bytes_min,
            frees_space: false,
            totals,
            sizes: totals.sizes(&engine.options),
            writer: None,
            unfinished: None,
            open_bytes: 0,
            part_bytes: 0,
            finished: Vec::new(),
        }
    }

    pub(super) fn add_new(&mut self, RowWrite { key, value }: RowWrite) -> Result<(), StoreError> {
        let kind = if value.is_some() { ValueType::Value } else { ValueType::Tombstone };
        self.add(InternalValue::from_components(key, value.unwrap_or_default(), 0, kind))
    }

    /// Keys must rise.
    pub(super) fn add(&mut self, row: InternalValue) -> Result<(), StoreError> {
        // A merge prefers to end its tables at certain keys, around their usual size.
        if self.open_bytes >= self.sizes.table_bytes / 4 * 5 {
            self.end_table()?;
        }
        if self.writer.is_none() {
            self.begin_table().map_err(failed)?;
        }
        self.open_bytes += bytes_of(&row);
        self.part_bytes += bytes_of(&row);
        self.writer.as_mut().expect("a table is open").write(row).map_err(failed)?;
        if self.part_bytes >= PART_BYTES { self.end_part() } else { Ok(()) }
    }

    fn begin_table(&mut self) -> lsm_tree::Result<()> {
        let Engine { folder, options, next_table, .. } = self.engine;
        let id = next_table.fetch_add(1, Relaxed);
        self.unfinished = Some(id);
        let mut writer = Writer::new(folder.path.join(id.to_string()), id, 0)?
            // The cache refuses large blocks, so each read would load a whole index again.
            .use_partitioned_index()
            .use_data_block_size(self.sizes.block_bytes)
            .use_data_block_compression(match options.compression {
                Compression::None => CompressionType::None,
                Compression::Lz4 => CompressionType::Lz4,
            });
        if !(self.sizes.has_whole_filter && folder.has_room_for_filters()) {
            writer = writer.use_partitioned_filter();
        }
        self.writer = Some(writer);
        Ok(())
    }

    fn end_part(&mut self) -> Result<(), StoreError> {
        self.part_bytes = 0;
        let disk = self.engine.folder.disk();
        let name = self.unfinished.expect("a table is open").to_string();
        // The sync at the end of the table reports errors.
        let _ = disk.open(&name).and_then(|file| disk.start_writing(&file));
        let space = self.engine.space();
        let free = if self.frees_space { space.usable } else { space.free };
        if free < self.free_bytes_min { Err(disk_full()) } else { Ok(()) }
    }

    /// Makes the open table durable, if there is one.
    pub(super) fn end_table(&mut self) -> Result<(), StoreError> {
        let Some(writer) = self.writer.take() else { return Ok(()) };
        self.engine.pass_fault_point()?;
        let (id, checksum) = writer.finish().map_err(failed)?.expect("it has a row");
        let table =
            self.engine.folder.open(ListedTable { id, checksum, number_base: self.number_base })?;
        table.delete_on_drop();
        (self.unfinished, self.open_bytes) = (None, 0);
        self.totals = self.totals + table.totals;
        self.sizes = self.totals.sizes(&self.engine.options);
        self.engine.merges.output_bytes.fetch_add(table.totals.file_bytes, Relaxed);
        self.finished.push(table);
        Ok(())
    }

    /// The tables with all rows since the last call.
    pub(super) fn take(&mut self) -> Result<Run, StoreError> {
        self.end_table()?;
        Ok(self.take_finished())
    }

    fn take_finished(&mut self) -> Run {
        self.engine.merges.output_bytes.fetch_sub(file_bytes(&self.finished), Relaxed);
        std::mem::take(&mut self.finished)
    }
}

impl Drop for Output<'_> {
    fn drop(&mut self) {
        self.take_finished();
        if let Some(id) = self.unfinished {
            // If that fails, the next start removes it.
            let _ = self.engine.folder.disk().remove(&id.to_string());
        }
    }
}
