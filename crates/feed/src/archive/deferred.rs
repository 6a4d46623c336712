//! The edits of rows that a reader does not need yet. Applying many at once saves most reads and
//! writes of the temporary file.

const ROW_BYTES_MAX: usize = 400;
const BYTES_MAX: usize = 16 << 20;

#[derive(Default)]
pub(super) struct DeferredEdits {
    /// For each place of the shelf, the hash of its key and its edits.
    places: Vec<(u128, Vec<u8>)>,
    bytes: usize,
}

impl DeferredEdits {
    /// The place has got a whole row.
    pub(super) fn reset(&mut self, place: usize, hash: u128) {
        self.places.resize(self.places.len().max(place + 1), Default::default());
        self.take(place);
        self.places[place].0 = hash;
    }

    /// Returns the hash of the row's key, or `None` if the place is unknown.
    pub(super) fn push(&mut self, place: usize, edit: &[u8]) -> Option<u128> {
        let (hash, edits) = self.places.get_mut(place)?;
        edits.extend_from_slice(edit);
        self.bytes += edit.len();
        Some(*hash)
    }

    pub(super) fn is_full(&self, place: usize) -> bool {
        self.bytes > BYTES_MAX || self.places[place].1.len() > ROW_BYTES_MAX
    }

    pub(super) fn take(&mut self, place: usize) -> Vec<u8> {
        let edits = std::mem::take(&mut self.places[place].1);
        self.bytes -= edits.len();
        edits
    }
}
