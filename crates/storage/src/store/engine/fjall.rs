//! Reads the store of release 0.1, a database of fjall 3: trees of our engine, and journals.
//!
//! ```text
//! version         "FJL" 03
//! keyspaces/0/    a tree with the names of the others: "n", u64 id (big-endian) -> name
//! keyspaces/ID/   the tree "rows"
//! NUMBER.jnl      a journal: batches, then zeros
//!
//! batch   u8 1, u32 items, u64 sequence number; the items; u8 3, u64 XXH3 of the items, "FJL" 03
//! item    u8 2, u8 type (0: value), u8 0, u64 tree, u16 key length, u32 value length twice,
//!         key, value
//! ```

use super::ClosedStore;
use crate::disk::{Disk, FileDisk};
use crate::store::StoreError;
use bytes::{Buf, Bytes};
use lsm_tree::{InternalValue, SeqNo, Table, ValueType};
use std::path::Path;
use xxhash_rust::xxh3::xxh3_64;

const TREES: &str = "keyspaces";
const MAGIC: &[u8] = b"FJL\x03";
/// No checksum covers the number of a batch. fjall skips one for each change of its tables, so a
/// larger gap is damage.
const NUMBERS_SKIPPED_MAX: u64 = 4096;

struct Batch<'a> {
    number: SeqNo,
    items: Vec<Item<'a>>,
}

struct Item<'a> {
    tree: u64,
    kind: ValueType,
    key: &'a [u8],
    value: &'a [u8],
}

impl ClosedStore {
    pub fn is_of_release_01(directory: &Path) -> bool {
        directory.join(TREES).is_dir()
    }

    /// Reads the rows that release 0.1 would find at its next start.
    pub fn read_release_01(directory: &Path) -> Result<ClosedStore, StoreError> {
        let Some(tree) = find_rows_tree(directory)? else { return Ok(ClosedStore::default()) };
        let mut store = ClosedStore::read(&directory.join(TREES).join(tree.to_string()))?;
        let in_tables = store.tables().map(Table::get_highest_seqno).max();
        let disk = FileDisk::read_only(directory);
        let journals = list_journals(&disk)?;
        let mut last = None;
        for name in &journals {
            let file = disk.open(name)?;
            let mut content = vec![0; disk.len(&file)? as usize];
            disk.read_at(&file, 0, &mut content)?;
            let mut rest = &content[..];
            while let Some((batch, after)) = decode_batch(rest)
                && can_follow(batch.number, last, in_tables)
            {
                last = Some(batch.number);
                rest = after;
                if last > in_tables {
                    store.add_batch(&batch, tree);
                }
            }
            // The end of the newest journal was not synced. The Raft log has its writes.
            let is_newest = Some(name) == journals.last();
            if !is_newest && rest.iter().any(|byte| *byte != 0) {
                let offset = content.len() - rest.len();
                let path = disk.path(name);
                return Err(StoreError::Damaged(format!("{path} is invalid at byte {offset}")));
            }
        }
        Ok(store)
    }

    fn add_batch(&mut self, batch: &Batch<'_>, tree: u64) {
        for item in batch.items.iter().filter(|item| item.tree == tree) {
            let row = InternalValue::from_components(item.key, item.value, batch.number, item.kind);
            self.journaled.insert(row.key.user_key.clone(), row);
        }
    }
}

/// `None` if the node was killed while it created its store.
fn find_rows_tree(directory: &Path) -> Result<Option<u64>, StoreError> {
    let names = ClosedStore::read(&directory.join(TREES).join("0"))?;
    let names: Vec<(Bytes, Bytes)> = names.rows(b"n", b"o").collect::<Result<_, _>>()?;
    let found = names.iter().rfind(|(_, name)| name == "rows");
    Ok(found.and_then(|(key, _)| key[1..].try_into().ok()).map(u64::from_be_bytes))
}

/// The oldest first.
fn list_journals(disk: &FileDisk) -> Result<Vec<String>, StoreError> {
    let number = |name: &String| name.strip_suffix(".jnl")?.parse::<u64>().ok();
    let mut names = disk.list()?;
    names.retain(|name| number(name).is_some());
    names.sort_by_key(number);
    Ok(names)
}

fn can_follow(number: SeqNo, last: Option<SeqNo>, in_tables: Option<SeqNo>) -> bool {
    let highest = last.max(in_tables).unwrap_or_default();
    Some(number) > last && number <= highest + 1 + NUMBERS_SKIPPED_MAX
}

/// The valid batch at the start of `bytes`, and the bytes after it.
fn decode_batch(bytes: &[u8]) -> Option<(Batch<'_>, &[u8])> {
    let mut rest = bytes.strip_prefix(&[1])?;
    let count = rest.try_get_u32_le().ok()?;
    let number = rest.try_get_u64_le().ok()?;
    let body = rest;
    let items = (0..count).map(|_| decode_item(&mut rest)).collect::<Option<_>>()?;
    let checksum = xxh3_64(&body[..body.len() - rest.len()]);
    let rest = rest.strip_prefix(&[3])?.strip_prefix(&checksum.to_le_bytes())?;
    Some((Batch { number, items }, rest.strip_prefix(MAGIC)?))
}

fn decode_item<'a>(rest: &mut &'a [u8]) -> Option<Item<'a>> {
    let kind = match rest.split_off(..3)? {
        [2, 0, 0] => ValueType::Value,
        [2, _, 0] => ValueType::Tombstone,
        _ => return None,
    };
    let tree = rest.try_get_u64_le().ok()?;
    let key_bytes = usize::from(rest.try_get_u16_le().ok()?);
    let value_bytes = rest.try_get_u32_le().ok()? as usize;
    let _stored_bytes = rest.try_get_u32_le().ok()?;
    let key = rest.split_off(..key_bytes).filter(|key| !key.is_empty())?;
    Some(Item { tree, kind, key, value: rest.split_off(..value_bytes)? })
}
