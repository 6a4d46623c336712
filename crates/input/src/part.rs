//! A large collection travels in parts: each is one line of an export, and one put of an import.

use flotilla_types::ValueType;

pub const ITEMS_MAX: usize = 2_000;
/// Only a part with one item is larger.
const BYTES_MAX: usize = 256 << 10;

/// Describes a JSON list of items.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    pub value_type: ValueType,
    /// From 1.
    pub number: u64,
    pub is_last: bool,
}

/// Divides items into parts.
pub struct Splitter {
    part: Part,
    json: Vec<u8>,
    items: usize,
}

impl Part {
    pub fn is_whole(self) -> bool {
        self.number == 1 && self.is_last
    }
}

impl Splitter {
    pub fn new(value_type: ValueType) -> Splitter {
        let part = Part { value_type, number: 1, is_last: false };
        Splitter { part, json: b"[".to_vec(), items: 0 }
    }

    /// Adds the JSON of an item. Returns the previous part if this item starts a new one.
    pub fn push(&mut self, item: &[u8]) -> Option<(Part, Vec<u8>)> {
        let is_full = self.items == ITEMS_MAX || self.json.len() + item.len() > BYTES_MAX;
        let previous = (is_full && self.items > 0).then(|| self.take());
        if self.items > 0 {
            self.json.push(b',');
        }
        self.json.extend_from_slice(item);
        self.items += 1;
        previous
    }

    pub fn finish(mut self) -> (Part, Vec<u8>) {
        self.part.is_last = true;
        self.take()
    }

    fn take(&mut self) -> (Part, Vec<u8>) {
        let part = self.part;
        self.part.number += 1;
        self.items = 0;
        self.json.push(b']');
        (part, std::mem::replace(&mut self.json, b"[".to_vec()))
    }
}
