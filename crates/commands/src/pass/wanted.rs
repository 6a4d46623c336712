//! The rows that a run has lacked.

use super::overlay::{Base, Overlay};
use crate::{KeyQuery, Row, ScanStart};
use flotilla_types::{Key, Version};
use std::collections::{BTreeMap, BTreeSet};

/// Further pages are fetched after the next run.
const PAGES_MAX: usize = 32_768;

#[derive(Debug, Default)]
pub struct Wanted {
    pub pages: BTreeMap<Key, WantedPage>,
    /// The heads of these pages. A page may be missing because its head is stale.
    pub heads: Vec<WantedHead>,
    /// The keys that the run has taken for absent.
    pub guessed: Vec<Key>,
    pub query: Option<KeyQuery>,
    /// Set if a part of that list is enough.
    pub scan: Option<ScanStart>,
}

#[derive(Clone, Copy, Debug)]
pub struct WantedPage {
    /// The id in its head.
    pub collection: u128,
    checksum: u64,
}

#[derive(Debug)]
pub struct WantedHead {
    pub key: Key,
    pub collection: u128,
    /// `None` if an earlier call of the pass has written the head.
    pub version: Option<Version>,
}

impl WantedPage {
    pub fn accepts(&self, page: &[u8]) -> bool {
        xxhash_rust::xxh3::xxh3_64(page) == self.checksum
    }
}

impl Wanted {
    pub(crate) fn add_page(&mut self, key: Key, collection: u128, checksum: u64) {
        if self.pages.len() < PAGES_MAX {
            self.pages.insert(key, WantedPage { collection, checksum });
        }
    }

    /// Adds the keys of the current call that must be fetched with the pages.
    pub(super) fn add_keys(&mut self, overlay: &Overlay) {
        let collections: BTreeSet<u128> = self.pages.values().map(|page| page.collection).collect();
        for entry in overlay.touched() {
            if matches!(entry.base, Base::Guessed) {
                self.guessed.push(entry.key.clone());
            }
            if let Some(pages) = entry.row.as_ref().and_then(Row::pages)
                && collections.contains(&pages.id)
            {
                let version = if entry.writer.is_none() { entry.base.version() } else { None };
                self.heads.push(WantedHead {
                    key: entry.key.clone(),
                    collection: pages.id,
                    version,
                });
            }
        }
    }
}
