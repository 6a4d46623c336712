//! Compares the files of the store with their checksums. The engine trusts its list of tables and
//! may panic if the list is damaged.

use super::{CURRENT, EngineStore, TABLES};
use crate::disk::{Disk, DiskError, FileDisk};
use crate::store::StoreError;
use crate::verify::{Audience, FileUse, Finding, READ_BYTES, Silent};
use lsm_tree::{AbstractTree, Table};
use std::path::Path;
use xxhash_rust::xxh3::Xxh3;

const RESEED: &str = "start the node: it replaces the data from its log or from other nodes if it \
                      can, and otherwise serves what it can read";

impl EngineStore {
    /// Compares all files with their checksums. Fails if one is damaged.
    pub fn verify(&self, audience: &mut dyn Audience) -> Result<(), StoreError> {
        let version = self.0.tree().current_version();
        verify_tree(&self.0.directory, version.iter_tables(), audience)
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

/// The name of the verified list of tables; `None` for a new store.
pub(super) fn find_list(directory: &Path) -> Result<Option<String>, StoreError> {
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

/// Compares the list of tables with its checksum, and returns its name.
fn verify_list(disk: &FileDisk, audience: &mut dyn Audience) -> Result<String, StoreError> {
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
    let name =
        format!("v{}", u64::from_le_bytes(number.try_into().expect("the slice has 8 bytes")));
    if !disk.list()?.contains(&name) {
        return damaged(&format!("the list of tables {name} does not exist"));
    }
    let (_, found) = checksum(disk, &name, audience)?;
    if *expected != [&found.to_le_bytes()[..], &[0]].concat() {
        damaged(&format!("the list of tables {name} does not match its checksum"))
    } else {
        Ok(name)
    }
}

/// Length and XXH3-128 of a file.
fn checksum(
    disk: &FileDisk,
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
