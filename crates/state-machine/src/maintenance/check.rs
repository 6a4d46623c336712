//! Verifies the rows of a closed store, one by one in key order.
//!
//! Each row must have a valid checksum and encoding. The rows of each replica must match the
//! counters in its state. Keys and chunks, keys and deadlines, and current and dead generations
//! must match each other. The digest cannot be verified, because it depends on the order of all
//! writes.
//!
//! The check keeps a few dozen bytes in memory for each long value of the current replica.

use super::load::decode_state;
use crate::apply::{expiry, field_expiry, idempotency};
use crate::format::index_rows::{TableReader, split_rest};
use crate::format::rows::{decode_head, parse_name};
use crate::format::state::ReplicaState;
use bytes::Bytes;
use flotilla_control::{ControlState, RowKey};
use flotilla_protocol::counts::SpaceCounts;
use flotilla_storage::store::layout::{
    self, GENERATION_PREFIX_BYTES, REPLICA_PREFIX_BYTES, RowKind, RowPrefix,
};
use flotilla_types::index::{IndexPart, ShardIndex};
use flotilla_types::{Chunks, GroupId, IdMap, IdSet, Key, KeyHead, ReplicaKey, Version};
use std::collections::BTreeMap;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// Receives the problems of a replica; `None`: the replica is unknown.
pub type RowVerdict<'a> = &'a mut dyn FnMut(Option<ReplicaKey>, String);

#[derive(Debug, Default)]
pub struct RowCheck {
    /// The valid states.
    states: IdMap<ReplicaKey, ReplicaState>,
    /// The replica of each current generation. All states precede the other rows.
    current: BTreeMap<RowPrefix, ReplicaKey>,
    damaged: IdSet<ReplicaKey>,
    rows: u64,
    keys: u64,
    open: Option<Generation>,
    /// The number of rows in generations that are not current.
    others: BTreeMap<(ReplicaKey, u32), u64>,
}

/// The current generation of one replica, while its rows are read.
#[derive(Debug)]
struct Generation {
    replica: ReplicaKey,
    row_prefix: RowPrefix,
    keys: u64,
    bytes: u64,
    spaces: SpaceCounts,
    long: BTreeMap<Key, LongValue>,
    control: Vec<(RowKey, Bytes)>,
    /// The sum over the deadlines of all keys, minus the sum over the index. It must be 0 at the
    /// end.
    deadlines: u64,
    indexes: TableReader,
    /// The counted bytes of each index with rows.
    index_bytes: BTreeMap<u32, u64>,
}

/// A long value, and the chunks that were found of it.
#[derive(Debug)]
struct LongValue {
    head: KeyHead,
    chunks: u32,
    bytes: u64,
    ages: u32,
}

#[derive(Debug, Default)]
pub struct CheckedRows {
    /// The states of all intact replicas.
    pub states: IdMap<ReplicaKey, ReplicaState>,
    pub damaged: IdSet<ReplicaKey>,
    pub rows: u64,
    /// The keys of all databases in current generations.
    pub keys: u64,
}

impl RowCheck {
    /// Checks the next row.
    pub fn take(&mut self, key: &[u8], value: &[u8], report: RowVerdict<'_>) {
        self.rows += 1;
        let row_prefix = layout::parse_generation(key)
            .map(|(under, generation)| RowPrefix { under, generation });
        match (key.first(), row_prefix) {
            (Some(&layout::TABLE_STATE), _) if key.len() == REPLICA_PREFIX_BYTES => {
                self.check_state_row(key, value, report)
            }
            (Some(&layout::TABLE_DATA), Some(row_prefix))
                if key.len() > GENERATION_PREFIX_BYTES =>
            {
                self.check_data_row(row_prefix, key, value, report)
            }
            (Some(&layout::TABLE_DEAD), Some(row_prefix))
                if key.len() == GENERATION_PREFIX_BYTES =>
            {
                self.close(report);
                self.check_dead_row(row_prefix, key, value, report);
            }
            _ => report(None, format!("unknown row \"{}\"", shown(key))),
        }
    }

    /// Checks what is only known after the last row.
    pub fn finish(mut self, report: RowVerdict<'_>) -> CheckedRows {
        self.close(report);
        for ((replica, generation), rows) in std::mem::take(&mut self.others) {
            if !self.damaged.contains(&replica) {
                report(
                    Some(replica),
                    format!(
                        "{rows} rows of generation {generation}, which is neither current nor \
                         listed as dead"
                    ),
                );
            }
        }
        self.states.retain(|replica, _| !self.damaged.contains(replica));
        CheckedRows { states: self.states, damaged: self.damaged, rows: self.rows, keys: self.keys }
    }

    fn add_damage(&mut self, replica: ReplicaKey, what: String, report: RowVerdict<'_>) {
        self.damaged.insert(replica);
        report(Some(replica), what);
    }

    fn check_state_row(&mut self, key: &[u8], value: &[u8], report: RowVerdict<'_>) {
        let Some(replica) = layout::parse_replica(key) else { return };
        match decode_state(key, value) {
            Ok(state) => {
                self.current.insert(state.row_prefix(replica), replica);
                self.states.insert(replica, state);
            }
            Err(what) => self.add_damage(replica, what, report),
        }
    }

    fn check_dead_row(
        &mut self,
        row_prefix: RowPrefix,
        key: &[u8],
        value: &[u8],
        report: RowVerdict<'_>,
    ) {
        let RowPrefix { under, generation } = row_prefix;
        let holder = self.current.get(&row_prefix).copied();
        let replica = holder.unwrap_or(under);
        if let Err(error) = layout::verify(key, value) {
            self.add_damage(replica, format!("list of dead generations: {error}"), report);
        }
        if holder.is_some() {
            self.add_damage(
                replica,
                format!("generation {generation} is both current and dead"),
                report,
            );
        }
        self.others.remove(&(under, generation));
    }

    fn check_data_row(
        &mut self,
        row_prefix: RowPrefix,
        key: &[u8],
        value: &[u8],
        report: RowVerdict<'_>,
    ) {
        if self.open.as_ref().is_none_or(|open| open.row_prefix != row_prefix) {
            self.close(report);
            let Some(replica) = self.current.get(&row_prefix) else {
                *self.others.entry((row_prefix.under, row_prefix.generation)).or_default() += 1;
                return;
            };
            self.open = Some(Generation::new(*replica, row_prefix));
        }
        let open = self.open.as_mut().expect("it was just opened");
        let replica = open.replica;
        let keys = open.database_keys();
        let version = self.states[&replica].version;
        let taken = open.take(&key[GENERATION_PREFIX_BYTES..], value);
        self.keys += open.database_keys() - keys;
        match taken {
            Ok(Some(head)) if head.version > version => {
                let what = format!(
                    "the row \"{}\" has version {}, but the state ends at {version}",
                    shown(key),
                    head.version
                );
                self.add_damage(replica, what, report);
            }
            Ok(_) => {}
            Err(what) => self.add_damage(replica, what, report),
        }
    }

    /// Compares the rows of the open generation with the state.
    fn close(&mut self, report: RowVerdict<'_>) {
        let Some(open) = self.open.take() else { return };
        let replica = open.replica;
        let state = self.states.get_mut(&replica).expect("a current generation has a state");
        if let Err(what) = open.compare(state) {
            self.add_damage(replica, what, report);
        }
    }
}

impl LongValue {
    fn is_complete(&self) -> bool {
        self.chunks == self.head.chunks
            && self.bytes == u64::from(self.head.value_bytes)
            && self.ages == self.head.chunk_ages
    }
}

impl Generation {
    fn new(replica: ReplicaKey, row_prefix: RowPrefix) -> Generation {
        Generation {
            replica,
            row_prefix,
            keys: 0,
            bytes: 0,
            spaces: SpaceCounts::default(),
            long: BTreeMap::new(),
            control: Vec::new(),
            deadlines: 0,
            indexes: TableReader::default(),
            index_bytes: BTreeMap::new(),
        }
    }

    fn database_keys(&self) -> u64 {
        self.spaces.split(self.keys).databases
    }

    /// Returns the head of a key row.
    fn take(&mut self, relative_key: &[u8], value: &[u8]) -> Result<Option<KeyHead>, String> {
        let wrong = |what: &str| format!("the row \"{}\" {what}", shown(relative_key));
        let rest = &relative_key[1..];
        let text = |error: flotilla_storage::store::StoreError| error.to_string();
        let key_of =
            |name| parse_name(relative_key[0], name).ok_or_else(|| wrong("has an invalid key"));
        match RowKind::from_byte(relative_key[0]) {
            Some(RowKind::Key | RowKind::SpaceKey) => {
                let (head, _) =
                    decode_head(relative_key, Bytes::copy_from_slice(value)).map_err(text)?;
                let key = key_of(rest)?;
                self.keys += 1;
                self.spaces.add(key.space(), 1);
                self.bytes += key.as_bytes().len() as u64 + u64::from(head.value_bytes);
                if let Some(time) = head.purge_time() {
                    let row = field_expiry::index_rest(time, &key);
                    self.deadlines = self.deadlines.wrapping_add(xxh3_64(&row));
                }
                if let Some(deadline) = head.end() {
                    let row = expiry::index_row(deadline, &key, head.value_bytes);
                    self.deadlines = self.deadlines.wrapping_add(xxh3_64(&row));
                }
                if head.chunks > 0 {
                    self.long.insert(key, LongValue { head, chunks: 0, bytes: 0, ages: 0 });
                }
                return Ok(Some(head));
            }
            Some(RowKind::Chunk | RowKind::SpaceChunk) => {
                let body = layout::verify(relative_key, value).map_err(text)?;
                let (key, number) =
                    rest.split_last_chunk::<4>().ok_or_else(|| wrong("has no number"))?;
                let (version, piece) =
                    body.split_first_chunk::<8>().ok_or_else(|| wrong("has no version"))?;
                let long = self
                    .long
                    .get_mut(&key_of(key)?)
                    .ok_or_else(|| wrong("does not belong to a value"))?;
                let version = Version(u64::from_le_bytes(*version));
                if version > long.head.version || u32::from_be_bytes(*number) >= long.head.chunks {
                    return Err(wrong("belongs to another value"));
                }
                let age = Chunks::ages([version].into_iter(), long.head.version);
                long.ages = long.ages.wrapping_add(age);
                long.chunks += 1;
                long.bytes += piece.len() as u64;
            }
            Some(RowKind::Control) => {
                let body = layout::verify(relative_key, value).map_err(text)?;
                let name = RowKey::decode(rest).map_err(|error| wrong(&error.to_string()))?;
                self.control.push((name, Bytes::copy_from_slice(body)));
            }
            Some(RowKind::Expiry | RowKind::SpaceExpiry) => {
                let ((deadline, key), value_bytes) =
                    expiry::read_row(relative_key, value).map_err(text)?;
                let row = expiry::index_row(deadline, &key, value_bytes as u32);
                self.deadlines = self.deadlines.wrapping_sub(xxh3_64(&row));
            }
            Some(RowKind::FieldExpiry) => {
                field_expiry::read_row(relative_key, value).map_err(text)?;
                self.deadlines = self.deadlines.wrapping_sub(xxh3_64(rest));
            }
            Some(RowKind::Idempotency) => {
                idempotency::read_row(relative_key, value).map_err(text)?;
            }
            Some(RowKind::Transaction | RowKind::Session | RowKind::Removals) => {
                layout::verify(relative_key, value).map_err(text)?;
            }
            Some(RowKind::Index) => {
                let body = layout::verify(relative_key, value).map_err(text)?;
                self.indexes.take(rest, body).ok_or_else(|| wrong("is invalid"))?;
            }
            Some(RowKind::IndexData) => {
                let body = layout::verify(relative_key, value).map_err(text)?;
                let (number, name) = split_rest(rest).ok_or_else(|| wrong("has no number"))?;
                *self.index_bytes.entry(number).or_default() +=
                    IndexPart::counted_bytes(name, body);
            }
            Some(RowKind::History) | None => return Err(wrong("has an unknown kind")),
        }
        Ok(None)
    }

    fn compare(self, state: &mut ReplicaState) -> Result<(), String> {
        if let Some((key, long)) = self.long.iter().find(|(_, long)| !long.is_complete()) {
            let LongValue { head, chunks, bytes, ages } = long;
            if *chunks == head.chunks && *ages != head.chunk_ages {
                let key = shown(key.as_bytes());
                return Err(format!("a chunk of key \"{key}\" belongs to another value"));
            }
            return Err(format!(
                "the value of key \"{}\" has {chunks} chunks with {bytes} bytes, not {} with {}",
                shown(key.as_bytes()),
                head.chunks,
                head.value_bytes
            ));
        }
        if (self.keys, self.bytes) != (state.keys, state.bytes) {
            return Err(format!(
                "the rows have {} keys with {} bytes, but the state counts {} with {}",
                self.keys, self.bytes, state.keys, state.bytes
            ));
        }
        if self.spaces != state.spaces {
            return Err("the numbers of keys by database do not match the state".to_owned());
        }
        if self.deadlines != 0 {
            return Err("the index of deadlines does not match the keys".to_owned());
        }
        let indexes = self.indexes.finish().ok_or("an index has no state")?;
        let has_rows = |(number, index): (u32, &ShardIndex)| {
            let bytes = self.index_bytes.get(&number).copied().unwrap_or(0);
            bytes == index.state.progress.counts.bytes
        };
        let has_owners = self.index_bytes.keys().all(|number| indexes.get(*number).is_some());
        if !(has_owners && indexes.iter().all(has_rows)) {
            return Err("the rows of an index do not match its state".to_owned());
        }
        if self.replica.group == GroupId::CONTROL && !self.control.is_empty() {
            let control = ControlState::from_rows(self.control)
                .map_err(|error| format!("control rows: {error}"))?;
            state.control = Some(Arc::new(control));
        }
        Ok(())
    }
}

fn shown(key: &[u8]) -> String {
    key[..key.len().min(64)].escape_ascii().to_string()
}
