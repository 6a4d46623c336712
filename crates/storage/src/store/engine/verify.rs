//! Checks that the files of the store exist, and compares them with their checksums.

use super::{CURRENT, Engine, EngineStore, TABLES, list, lock};
use crate::disk::{Disk, DiskError, FileDisk, LostFile};
use crate::store::StoreError;
use crate::verify::{Audience, FileUse, Finding, READ_BYTES, Silent};
use lsm_tree::Table;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use xxhash_rust::xxh3::Xxh3;

const CHECKED_TABLES_MAX: usize = 256;
const RESEED: &str = "start the node: it replaces the data from its log or from other nodes if it \
                      can, and otherwise serves what it can read";

impl EngineStore {
    /// Compares all files with their checksums. Fails if one is damaged.
    pub fn verify(&self, audience: &mut dyn Audience) -> Result<(), StoreError> {
        verify_tree(&self.0.directory, self.0.tables().iter().map(|table| &***table), audience)
    }
}

impl Engine {
    /// Checks that the next start would find the list of tables, and the next few tables.
    pub(super) fn check_files(&self) -> Result<(), LostFile> {
        // No merge deletes a table while this list has it.
        let tables = self.tables();
        let count: usize = tables.runs.iter().map(Vec::len).sum();
        let first = self.checked_tables.load(Relaxed).min(count);
        self.checked_tables.store((first + CHECKED_TABLES_MAX) % count.max(1), Relaxed);
        let next = tables.iter().skip(first).chain(tables.iter().take(first));
        next.take(CHECKED_TABLES_MAX).try_for_each(|table| table.check_file())?;
        drop(tables);

        let list = lock(&self.list);
        let current = self.directory.join(CURRENT);
        for path in [&current, &self.directory.join(list::name_of(list.number))] {
            LostFile::detect(path, path.metadata())?;
        }
        match list::current_number(&self.disk) {
            Ok(found) if found != list.number && !list.is_in_doubt => Err(LostFile(current)),
            _ => Ok(()),
        }
    }
}

/// Compares the list of tables in `directory` and its tables with their checksums.
pub(super) fn verify_tree<'a>(
    directory: &Path,
    tables: impl Iterator<Item = &'a Table>,
    audience: &mut dyn Audience,
) -> Result<(), StoreError> {
    verify_list(&FileDisk::read_only(directory), audience)?;
    let directory = FileDisk::read_only(directory.join(TABLES));
    let mut result = Ok(());
    for table in tables {
        let name = table.id().to_string();
        let damage = match checksum(&directory, &name, audience) {
            Ok((_, checksum)) if checksum == table.checksum().into_u128() => continue,
            Ok((length, _)) => Finding::damage(
                directory.path(&name),
                0..length,
                "the table does not match its checksum",
                RESEED,
            ),
            Err(error) => Finding::unreadable(directory.path(&name), &error),
        };
        result = Err(StoreError::Damaged(format!("{}: {}", damage.file, damage.what)));
        audience.finding(damage);
    }
    result
}

/// The number of the verified list of tables; `None` for a new store.
pub(super) fn find_list(directory: &Path) -> Result<Option<u64>, StoreError> {
    let disk = FileDisk::read_only(directory);
    if disk.list()?.iter().any(|name| name == CURRENT) {
        return verify_list(&disk, &mut Silent).map(Some);
    }
    if has_tables(directory)? {
        return Err(StoreError::Damaged(format!("the file {} is missing", disk.path(CURRENT))));
    }
    Ok(None)
}

fn has_tables(directory: &Path) -> Result<bool, StoreError> {
    Ok(directory.join(TABLES).is_dir()
        && !FileDisk::read_only(directory.join(TABLES)).list()?.is_empty())
}

/// Compares the list of tables with its checksum, and returns its number.
pub(super) fn verify_list(
    disk: &impl Disk,
    audience: &mut dyn Audience,
) -> Result<u64, StoreError> {
    let damaged = |what: &str| Err(StoreError::Damaged(format!("{}: {what}", disk.path(CURRENT))));
    let file = disk.open(CURRENT)?;
    // The last byte is the kind of the checksum.
    let mut current = [0; 25];
    let length = disk.len(&file)?;
    audience.file(FileUse { file: disk.path(CURRENT), bytes: length, bytes_used: length });
    if length != current.len() as u64 {
        return damaged("the file has a wrong length");
    }
    disk.read_at(&file, 0, &mut current)?;
    let (number, expected) = current.split_at(8);
    let number = u64::from_le_bytes(number.try_into().expect("the slice has 8 bytes"));
    let name = list::name_of(number);
    if !disk.list()?.contains(&name) {
        return damaged(&format!("the list of tables {name} does not exist"));
    }
    let (_, found) = checksum(disk, &name, audience)?;
    if *expected != [&found.to_le_bytes()[..], &[0]].concat() {
        damaged(&format!("the list of tables {name} does not match its checksum"))
    } else {
        Ok(number)
    }
}

/// Length and XXH3-128 of a file.
fn checksum(
    disk: &impl Disk,
    name: &str,
    audience: &mut dyn Audience,
) -> Result<(u64, u128), DiskError> {
    let file = disk.open(name)?;
    let length = disk.len(&file)?;
    let mut hash = Xxh3::new();
    let mut bytes = Vec::new();
    let mut at = 0;
    while at < length {
        bytes.resize((length - at).min(READ_BYTES as u64) as usize, 0);
        disk.read_at(&file, at, &mut bytes)?;
        hash.update(&bytes);
        at += bytes.len() as u64;
        audience.progress(bytes.len() as u64);
    }
    audience.file(FileUse { file: disk.path(name), bytes: length, bytes_used: length });
    Ok((length, hash.digest128()))
}
