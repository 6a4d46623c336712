//! The content of a simulated file, and what remains of unsynced writes after a power failure.

use flotilla_types::Rng;
use std::collections::{BTreeMap, BTreeSet};

pub(super) const SECTOR_BYTES: u64 = super::SECTOR_BYTES as u64;

#[derive(Clone, Debug, Default)]
pub(super) struct Content {
    /// What programs read.
    pub(super) current: Vec<u8>,
    /// What remains if all unsynced writes are lost.
    pub(super) durable: Vec<u8>,
    /// Unsynced writes, in order.
    writes: Vec<Unsynced>,
    /// Sectors whose sync failed. The kernel then treats them as clean: programs read the new
    /// content, later syncs skip it, and a power failure may revert it.
    orphaned: BTreeSet<u64>,
    /// Sectors whose first sync failed. On ext4, their blocks stay marked as unwritten. After a
    /// power failure they read as zeros, whatever was written and synced later.
    unwritten: BTreeSet<u64>,
}

#[derive(Clone, Debug)]
struct Unsynced {
    offset: u64,
    written: Written,
    /// The open file whose running sync covers it.
    synced_by: Option<u64>,
}

#[derive(Clone, Debug)]
pub(super) enum Written {
    Bytes(Vec<u8>),
    Zeros(u64),
}

impl Content {
    pub(super) fn synced(bytes: &[u8]) -> Content {
        Content { current: bytes.to_vec(), durable: bytes.to_vec(), ..Content::default() }
    }

    pub(super) fn write(&mut self, offset: u64, written: Written) {
        overlay(&mut self.current, offset, &written);
        self.writes.push(Unsynced { offset, written, synced_by: None });
    }

    pub(super) fn begin_sync(&mut self, handle: u64) {
        for write in &mut self.writes {
            write.synced_by.get_or_insert(handle);
        }
    }

    /// The writes that the sync of this open file covers. Without `begin_sync`, those are all.
    fn take_writes(&mut self, handle: u64) -> Vec<Unsynced> {
        let is_covered = |write: &Unsynced| write.synced_by == Some(handle);
        let has_begun = self.writes.iter().any(is_covered);
        self.writes.extract_if(.., |write| !has_begun || is_covered(write)).collect()
    }

    pub(super) fn sync(&mut self, handle: u64) {
        // Copies only the sectors that changed, so that syncs of large files are fast.
        self.durable.resize(self.current.len(), 0);
        for Unsynced { offset, written, .. } in self.take_writes(handle) {
            let from = (offset / SECTOR_BYTES * SECTOR_BYTES) as usize;
            let to = ((offset + written.len()).next_multiple_of(SECTOR_BYTES) as usize)
                .min(self.current.len());
            self.durable[from..to].copy_from_slice(&self.current[from..to]);
            for sector in
                sectors_of(offset, written.len()).filter(|sector| self.unwritten.contains(sector))
            {
                let from = (sector * SECTOR_BYTES) as usize;
                let to = (from + SECTOR_BYTES as usize).min(self.durable.len());
                self.durable[from..to].fill(0);
            }
            if !self.orphaned.is_empty() {
                for sector in sectors_of(offset, written.len()) {
                    self.orphaned.remove(&sector);
                }
            }
        }
    }

    pub(super) fn fail_sync(&mut self, handle: u64) {
        let touched = |write: Unsynced| sectors_of(write.offset, write.written.len());
        let sectors: BTreeSet<u64> =
            self.take_writes(handle).into_iter().flat_map(touched).collect();
        self.unwritten.extend(sectors.range((self.durable.len() as u64).div_ceil(SECTOR_BYTES)..));
        self.orphaned.extend(sectors);
    }

    /// Applies a power failure. See [`super::SimulatedDisk::crash`].
    pub(super) fn crash(&mut self, case: u64, rng: &mut Rng) {
        let writes = std::mem::take(&mut self.writes);
        let orphaned = std::mem::take(&mut self.orphaned);
        if case == 1 {
            self.durable.clone_from(&self.current);
            return;
        }
        if case != 0 {
            // For each sector, the writes that touch it. A prefix of them survives.
            let mut touching: BTreeMap<u64, Vec<usize>> =
                orphaned.iter().map(|sector| (*sector, Vec::new())).collect();
            for (number, Unsynced { offset, written, .. }) in writes.iter().enumerate() {
                sectors_of(*offset, written.len())
                    .for_each(|sector| touching.entry(sector).or_default().push(number));
            }
            for (sector, numbers) in touching {
                let from = sector * SECTOR_BYTES;
                let to = (from + SECTOR_BYTES).min(self.current.len() as u64);
                let kept = rng
                    .below(numbers.len() as u64 + 1 + u64::from(orphaned.contains(&sector)))
                    as usize;
                if kept == 0 {
                    continue;
                }
                if self.durable.len() < to as usize {
                    self.durable.resize(to as usize, 0);
                }
                if kept >= numbers.len() {
                    self.durable[from as usize..to as usize]
                        .copy_from_slice(&self.current[from as usize..to as usize]);
                    continue;
                }
                for number in &numbers[..kept] {
                    let Unsynced { offset, written, .. } = &writes[*number];
                    let (low, high) = (from.max(*offset), to.min(offset + written.len()));
                    let part = written.part(low - offset, high - offset);
                    overlay(&mut self.durable, low, &part);
                }
            }
        }
        self.current.clone_from(&self.durable);
    }
}

impl Written {
    pub(super) fn len(&self) -> u64 {
        match self {
            Written::Bytes(bytes) => bytes.len() as u64,
            Written::Zeros(count) => *count,
        }
    }

    pub(super) fn cut(self, length: u64) -> Written {
        match self {
            Written::Bytes(mut bytes) => {
                bytes.truncate(length as usize);
                Written::Bytes(bytes)
            }
            Written::Zeros(count) => Written::Zeros(count.min(length)),
        }
    }

    fn part(&self, from: u64, to: u64) -> Written {
        match self {
            Written::Bytes(bytes) => Written::Bytes(bytes[from as usize..to as usize].to_vec()),
            Written::Zeros(_) => Written::Zeros(to - from),
        }
    }
}

fn sectors_of(offset: u64, length: u64) -> impl Iterator<Item = u64> {
    offset / SECTOR_BYTES..(offset + length).div_ceil(SECTOR_BYTES).max(offset / SECTOR_BYTES)
}

fn overlay(bytes: &mut Vec<u8>, offset: u64, written: &Written) {
    let (from, to) = (offset as usize, (offset + written.len()) as usize);
    if bytes.len() < to {
        bytes.resize(to, 0);
    }
    match written {
        Written::Bytes(new) => bytes[from..to].copy_from_slice(new),
        Written::Zeros(_) => bytes[from..to].fill(0),
    }
}
