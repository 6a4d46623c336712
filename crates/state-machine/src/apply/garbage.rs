//! Writes a marker for the pages of each collection that loses its head. The executor of the
//! shard's leader deletes these pages later, so a delete takes the same time at any size.

use super::EntryError;
use super::entry_applier::EntryApplier;
use super::write::Write;
use bytes::Bytes;
use flotilla_protocol::watch::ChangeKind;
use flotilla_storage::store::StateStore;
use flotilla_types::{
    Change, Edit, KeyHead, Mutation, Pages, Slot, Stored, Tag, Version, planted_bug,
};

impl<S: StateStore> EntryApplier<'_, S> {
    /// The pages that have no head after a mutation. The value of `before` must be loaded.
    pub(crate) fn garbage_of(
        &self,
        mutation: &Mutation,
        before: Option<&Stored>,
        after: Option<&Stored>,
    ) -> Option<Pages> {
        let pages = before?.pages()?;
        planted_bug!(self.faults, NoMarkerAfterExpiry, {
            if mutation.change == Change::Expire {
                return None;
            }
        });
        if mutation.as_edit() == Some(&Edit::Detach) {
            planted_bug!(self.faults, MarkerAfterRename, return Some(pages));
            return None;
        }
        (after.and_then(Stored::pages) != Some(pages)).then_some(pages)
    }

    /// The marker is in the slot of the head, because the pages may be in another shard.
    pub(super) fn write_marker(&mut self, pages: Pages, head_slot: Slot) -> Result<(), EntryError> {
        let key = pages.marker(head_slot);
        let version = Version(self.loaded.state.version.0 + 1);
        let value = Bytes::copy_from_slice(&pages.encode());
        let head = KeyHead::of_value(version, Tag::STRING, &value, None);
        let before = self.find(&key)?.map(|stored| stored.head);
        self.has_new_marker = true;
        self.write(Write {
            key,
            before,
            after: Some(Stored::new(head, value)),
            version,
            has_expired: false,
            kind: ChangeKind::Update,
            garbage: None,
        })
    }

    /// The shard opens with copied rows, which may include markers.
    pub(super) fn note_copied_markers(&mut self) {
        self.has_new_marker |= self.loaded.state.key_count().internal > 0;
    }
}
