//! The list of tables on the disk, in the format of the `lsm-tree` crate, whose tree the releases
//! up to 0.5 use. Replacing the file `current` is the only step that changes the store.

use super::CURRENT;
use super::merge::LEVELS;
use super::table::ListedTable;
use crate::disk::{Disk, DiskError};
use crate::store::StoreError;
use bytes::{BufMut, Bytes};
use flotilla_types::wire::{DecodeError, Reader};
use lsm_tree::Checksum;
use std::io::{Cursor, Write};
use xxhash_rust::xxh3::xxh3_128;

const NEXT_CURRENT: &str = "current.new";
const FORMAT: u8 = 3;
const XXH3: u8 = 0;

/// The oldest run first: one for each level, and then the checkpoints.
pub(super) type ListedRuns = Vec<Vec<ListedTable>>;

pub(super) struct ListFile<D> {
    pub(super) disk: D,
    /// Of the list in force.
    pub(super) number: u64,
    /// After a failure, a start may find this list or the next one. The tables of both must stay.
    pub(super) is_in_doubt: bool,
}

pub(super) fn name_of(number: u64) -> String {
    format!("v{number}")
}

impl<D: Disk> ListFile<D> {
    /// The tables must be durable. After an error, the old list stays, unless it is in doubt.
    pub(super) fn replace(&mut self, runs: &ListedRuns) -> Result<(), StoreError> {
        let in_doubt = |cause: &dyn std::fmt::Display| StoreError::Io {
            detail: format!("replacing the list of tables: {cause}"),
            source: None,
        };
        if self.is_in_doubt {
            return Err(in_doubt(&"an earlier attempt has failed"));
        }
        let next = self.number + 1;
        let list = encode(runs);
        let current = [&next.to_le_bytes()[..], &xxh3_128(&list).to_le_bytes(), &[XXH3]].concat();
        for (name, content) in [(name_of(next).as_str(), list), (NEXT_CURRENT, current)] {
            let file = self.disk.create(name)?;
            self.disk.write_at(&file, 0, &content)?;
            self.disk.sync_data(&file)?;
        }
        self.disk.sync_dir()?;
        let renamed = self.disk.rename(NEXT_CURRENT, CURRENT);
        if let Err(error @ DiskError::Full { .. }) = renamed {
            return Err(error.into());
        }
        if let Err(error) = renamed.and_then(|()| self.disk.sync_dir()) {
            self.is_in_doubt = true;
            return Err(match error.into() {
                error @ StoreError::Io { .. } => error,
                error => in_doubt(&error),
            });
        }
        // If that fails, the next start removes it.
        let _ = self.disk.remove(&name_of(self.number));
        self.number = next;
        Ok(())
    }

    /// The list in force must be durable.
    pub(super) fn remove_others(&self) -> Result<(), DiskError> {
        for name in self.disk.list()? {
            let number = name.strip_prefix('v').and_then(|digits| digits.parse::<u64>().ok());
            if name == NEXT_CURRENT || number.is_some_and(|number| number != self.number) {
                self.disk.remove(&name)?;
            }
        }
        Ok(())
    }
}

pub(super) fn current_number(disk: &impl Disk) -> Result<u64, DiskError> {
    let mut number = [0; 8];
    disk.read_at(&disk.open(CURRENT)?, 0, &mut number)?;
    Ok(u64::from_le_bytes(number))
}

/// The list matches its checksum, so any other layout is another format.
pub(super) fn read(disk: &impl Disk, number: u64) -> Result<ListedRuns, StoreError> {
    let name = name_of(number);
    let unknown = || StoreError::Format(format!("the list of tables {}", disk.path(&name)));
    let file = disk.open(&name)?;
    let mut bytes = vec![0; disk.len(&file)? as usize];
    disk.read_at(&file, 0, &mut bytes)?;
    let archive = sfa::Reader::from_reader(&mut Cursor::new(&bytes)).map_err(|_| unknown())?;
    let section = |name: &[u8]| {
        let section = archive.toc().section(name)?;
        bytes.get(section.pos() as usize..)?.get(..section.len() as usize)
    };
    if section(b"format_version").is_some_and(|format| format != [FORMAT]) {
        return Err(unknown());
    }
    let tables = Bytes::copy_from_slice(section(b"tables").ok_or_else(unknown)?);
    decode_runs(Reader::new(tables)).map_err(|_| unknown())
}

fn encode(runs: &ListedRuns) -> Vec<u8> {
    let (levels, checkpoints) = runs.split_at(LEVELS);
    let level_count = LEVELS as u8 + 1;
    let mut tables = vec![level_count];
    for level in std::iter::once(checkpoints).chain(levels.rchunks(1)) {
        let runs = level.iter().rev().filter(|run| !run.is_empty());
        tables.put_u8(runs.clone().count().try_into().expect("a write checks the number of runs"));
        for run in runs {
            tables.put_u32_le(run.len() as u32);
            for table in run {
                tables.put_u64_le(table.id);
                tables.put_u8(XXH3);
                tables.put_u128_le(table.checksum.into_u128());
                tables.put_u64_le(table.number_base);
            }
        }
    }
    let mut archive = sfa::Writer::from_writer(Cursor::new(Vec::new()));
    for (name, content) in [
        ("format_version", &[FORMAT][..]),
        ("crate_version", b"3.1.10"),
        ("tree_type", &[0]),
        ("level_count", &[level_count]),
        ("filter_hash_type", &[XXH3]),
        ("tables", &tables),
        ("blob_files", &[0; 4]),
        ("blob_gc_stats", &[0; 4]),
    ] {
        archive.start(name).and_then(|()| archive.write_all(content)).expect("it is in memory");
    }
    archive.into_inner().expect("it is in memory").into_inner()
}

/// Only the order of the runs has a meaning. If a level has several, the newer ones move up.
fn decode_runs(mut reader: Reader) -> Result<ListedRuns, DecodeError> {
    let mut runs = Vec::new();
    for level in 0..reader.u8("levels")? {
        let run_count = reader.u8("runs")?;
        for _ in 0..run_count {
            let count = reader.u32("tables")?;
            runs.push((0..count).map(|_| decode_table(&mut reader)).collect::<Result<_, _>>()?);
        }
        if level > 0 && run_count == 0 {
            runs.push(Vec::new());
        }
    }
    reader.finish()?;
    runs.reverse();
    runs.resize(runs.len().max(LEVELS), Vec::new());
    runs.extract_if(LEVELS.., |run| run.is_empty()).for_each(drop);
    Ok(runs)
}

fn decode_table(reader: &mut Reader) -> Result<ListedTable, DecodeError> {
    let id = reader.u64("table")?;
    reader.u8("kind of checksum")?;
    let checksum = Checksum::from_raw(reader.u128("checksum")?);
    Ok(ListedTable { id, checksum, number_base: reader.u64("sequence number")? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::SimulatedDisk;
    use crate::store::engine::verify::verify_list;
    use crate::verify::Silent;
    use flotilla_types::Rng;

    fn runs_of(id: u64) -> ListedRuns {
        let table = |number_base| ListedTable { id, checksum: Checksum::from_raw(7), number_base };
        [40, 0, 3, 0, 0, 1, 2, 1].map(|count| (0..count).map(table).collect()).into()
    }

    #[test]
    fn power_cut_after_an_error_at_any_call_leaves_the_list_that_was_reported() {
        let mut outcomes = std::collections::BTreeSet::new();
        for seed in 0..600 {
            let disk = SimulatedDisk::new();
            let mut list = ListFile { disk: disk.clone(), number: 0, is_in_doubt: false };
            list.replace(&runs_of(1)).expect("no fault");
            if seed < 500 {
                disk.fail_call(Some(disk.calls() + seed % 13))
            } else {
                disk.fill_after(Some((seed - 500) * 25))
            }
            let is_replaced = list.replace(&runs_of(2)).is_ok();
            disk.fail_call(None);
            assert!(!list.is_in_doubt || list.replace(&runs_of(3)).is_err());
            disk.crash(&mut Rng::new(seed));
            let number = verify_list(&disk, &mut Silent).expect("a whole list");
            assert_eq!(read(&disk, number).expect("a known format"), runs_of(number));
            assert!(list.is_in_doubt || is_replaced == (number == 2), "seed {seed}");
            outcomes.insert((list.is_in_doubt, number));
        }
        assert_eq!(outcomes.len(), 4);
    }
}
