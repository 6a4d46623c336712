//! Keeps the parts of a collection until all are read, in a temporary file if they are large.

use anyhow::Context;
use bytes::Bytes;
use flotilla_commands::stream::StreamItem;
use flotilla_commands::transfer::{Item, write_items};
use flotilla_input::part::{Part, Splitter};
use flotilla_types::ValueType;
use std::collections::BTreeSet;
use std::io::{Read, Seek, Write};
use tempfile::SpooledTempFile;

const MEMORY_BYTES_MAX: usize = 32 << 20;

pub struct Spool {
    value_type: ValueType,
    splitter: Splitter,
    file: SpooledTempFile,
    /// The parts in the file, with their sizes.
    parts: Vec<(Part, usize)>,
    items: u64,
    expiring_items: u64,
    groups: BTreeSet<Bytes>,
    stream_state: Option<StreamItem>,
}

/// A collection for which a report of a change and a write are not the same.
#[derive(Clone, Debug, PartialEq)]
pub enum Special {
    /// Redis does not report `XSETID`, or a new group.
    StreamWithoutGroups { state: Box<StreamItem> },
    /// Redis does not report changes of groups.
    StreamWithGroups,
    /// Redis reports the expiry of a field.
    SomeFieldsExpire,
    /// The key also vanishes without having a deadline.
    AllFieldsExpire,
}

impl Spool {
    pub fn new(value_type: ValueType) -> Box<Spool> {
        Box::new(Spool {
            value_type,
            splitter: Splitter::new(value_type),
            file: SpooledTempFile::new(MEMORY_BYTES_MAX),
            parts: Vec::new(),
            items: 0,
            expiring_items: 0,
            groups: BTreeSet::new(),
            stream_state: None,
        })
    }

    /// Returns the size of the items.
    pub fn add(&mut self, items: &[Item]) -> anyhow::Result<usize> {
        let mut bytes = 0;
        let mut json = Vec::new();
        for item in items {
            match item {
                Item::Stream(state @ StreamItem::State { .. }) => {
                    self.stream_state = Some(state.clone());
                }
                Item::Stream(StreamItem::Group { name, .. }) => {
                    self.groups.insert(name.clone());
                }
                // The group was created during the read.
                Item::Stream(StreamItem::Pending { group, .. }) if !self.groups.contains(group) => {
                    continue;
                }
                _ => {}
            }
            self.items += 1;
            self.expiring_items += u64::from(item.has_deadline());
            json.clear();
            write_items(&mut json, std::slice::from_ref(item));
            bytes += json.len();
            if let Some((part, items)) = self.splitter.push(&json) {
                self.file.write_all(&items).context("cannot write a temporary file in $TMPDIR")?;
                self.parts.push((part, items.len()));
            }
        }
        Ok(bytes)
    }

    pub fn is_empty(&self) -> bool {
        self.items == 0
    }

    pub fn special(&self) -> Option<Special> {
        match (self.value_type, self.stream_state.clone()) {
            (_, Some(_)) if !self.groups.is_empty() => Some(Special::StreamWithGroups),
            (_, Some(state)) => Some(Special::StreamWithoutGroups { state: Box::new(state) }),
            // Includes an empty hash: Valkey keeps the key for a moment after its last field.
            (ValueType::Hash, _) if self.expiring_items == self.items => {
                Some(Special::AllFieldsExpire)
            }
            (ValueType::Hash, _) if self.expiring_items > 0 => Some(Special::SomeFieldsExpire),
            _ => None,
        }
    }

    pub fn into_parts(
        self,
    ) -> anyhow::Result<impl Iterator<Item = anyhow::Result<(Part, Vec<u8>)>>> {
        let Spool { splitter, mut file, parts, .. } = self;
        file.rewind()?;
        let stored = parts.into_iter().map(move |(part, bytes)| {
            let mut json = vec![0; bytes];
            file.read_exact(&mut json).context("cannot read a temporary file")?;
            Ok((part, json))
        });
        Ok(stored.chain([Ok(splitter.finish())]))
    }
}
