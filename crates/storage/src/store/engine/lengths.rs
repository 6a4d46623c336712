//! The lengths of the plain strings in tables (docs/decisions/0109-less-work-for-a-put.md).
//!
//! A put needs nothing else from such a row, and finding it in the tables would be most of its
//! work. Each write of the engine updates the lengths of its keys. Merges change no row, and all
//! other changes of the tables clear the lengths.
//!
//! A slot has no key, only 112 bits of its hash. The hash has a random secret, so that no client
//! can choose two keys with the same one.

use super::lock;
use crate::store::{RowWrite, layout};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::Mutex;

/// Each grows alone, so that a put never waits for a copy of all lengths.
const SEGMENTS: usize = 64;
/// A key is in one of this many consecutive slots.
const WINDOW_SLOTS: usize = 16;
const LENGTH_BITS: u32 = u16::BITS;
const EMPTY: Slot = Slot(0);

/// A cache: it may lack the length of any key, but never has an outdated one.
pub(super) struct Lengths {
    secret: RandomState,
    segments: Vec<Mutex<Segment>>,
    /// Of one segment.
    slots_max: usize,
}

/// Has no slots, or at least a window.
#[derive(Default)]
struct Segment {
    slots: Vec<Slot>,
    used: usize,
}

/// The hash of a key, without its lowest [`LENGTH_BITS`]. It is never zero.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Fingerprint(u128);

/// A fingerprint and a length.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Slot(u128);

impl Lengths {
    pub(super) fn new(bytes_max: u64) -> Lengths {
        Lengths {
            secret: RandomState::new(),
            segments: (0..SEGMENTS).map(|_| Mutex::default()).collect(),
            slots_max: bytes_max as usize / SEGMENTS / size_of::<Slot>(),
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        let slots: usize = self.segments.iter().map(|segment| lock(segment).slots.len()).sum();
        (slots * size_of::<Slot>()) as u64
    }

    pub(super) fn find(&self, key: &[u8]) -> Option<u16> {
        let print = self.fingerprint(key);
        let segment = lock(&self.segments[print.segment()]);
        segment.position(print).map(|at| segment.slots[at].length())
    }

    pub(super) fn note(&self, row: &RowWrite) {
        if !layout::is_head_of_key(&row.key) {
            return;
        }
        let print = self.fingerprint(&row.key);
        let mut segment = lock(&self.segments[print.segment()]);
        match (segment.position(print), row.value.as_deref().and_then(layout::plain_length)) {
            (Some(at), Some(length)) => segment.slots[at] = Slot::new(print, length),
            (Some(at), None) => segment.remove(at),
            (None, Some(length)) if self.slots_max >= WINDOW_SLOTS => {
                segment.grow_if_crowded(self.slots_max);
                segment.add(Slot::new(print, length));
            }
            (None, _) => {}
        }
    }

    pub(super) fn clear(&self) {
        for segment in &self.segments {
            *lock(segment) = Segment::default();
        }
    }

    fn fingerprint(&self, key: &[u8]) -> Fingerprint {
        let mut hasher = self.secret.build_hasher();
        hasher.write(key);
        // The two halves end with different bytes, so no two keys share the input of a half.
        hasher.write_u8(0);
        let high = hasher.finish();
        hasher.write_u8(1);
        let hash = u128::from(high) << u64::BITS | u128::from(hasher.finish());
        Fingerprint((hash >> LENGTH_BITS).max(1))
    }
}

impl Segment {
    /// The first slot of the key's window.
    fn home(&self, print: Fingerprint) -> Option<usize> {
        let homes = self.slots.len().checked_sub(WINDOW_SLOTS)? + 1;
        Some(((u128::from(print.place()) * homes as u128) >> u64::BITS) as usize)
    }

    fn position(&self, print: Fingerprint) -> Option<usize> {
        let home = self.home(print)?;
        let window = &self.slots[home..][..WINDOW_SLOTS];
        window.iter().position(|slot| slot.fingerprint() == print).map(|at| home + at)
    }

    /// The key must have no slot. In a full window, it replaces another key.
    fn add(&mut self, slot: Slot) {
        let print = slot.fingerprint();
        let home = self.home(print).expect("the segment has grown");
        let window = &mut self.slots[home..][..WINDOW_SLOTS];
        match window.iter().position(|slot| *slot == EMPTY) {
            Some(free) => {
                window[free] = slot;
                self.used += 1;
            }
            None => window[print.place() as usize % WINDOW_SLOTS] = slot,
        }
    }

    fn remove(&mut self, at: usize) {
        self.slots[at] = EMPTY;
        self.used -= 1;
    }

    /// Few windows are full while a third of the slots is free.
    fn grow_if_crowded(&mut self, slots_max: usize) {
        if self.used < self.slots.len() / 3 * 2 || self.slots.len() == slots_max {
            return;
        }
        let slots = vec![EMPTY; (2 * self.slots.len()).clamp(WINDOW_SLOTS, slots_max)];
        let old = std::mem::replace(self, Segment { slots, used: 0 });
        for slot in old.slots.into_iter().filter(|slot| *slot != EMPTY) {
            self.add(slot);
        }
    }
}

impl Fingerprint {
    fn segment(self) -> usize {
        (self.0 >> u64::BITS) as usize % SEGMENTS
    }

    fn place(self) -> u64 {
        self.0 as u64
    }
}

impl Slot {
    fn new(print: Fingerprint, length: u16) -> Slot {
        Slot(print.0 << LENGTH_BITS | u128::from(length))
    }

    fn fingerprint(self) -> Fingerprint {
        Fingerprint(self.0 >> LENGTH_BITS)
    }

    fn length(self) -> u16 {
        self.0 as u16
    }
}
