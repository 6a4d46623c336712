//! The rows of functions. No prefix covers an internal key, so the command checks the rights.

use super::{Context, Row, Stop};
use crate::ScriptId;
use bytes::Bytes;
use flotilla_types::Key;

impl Context<'_> {
    pub(crate) fn internal_row(&mut self, key: &Key) -> Result<Option<Bytes>, Stop> {
        assert!(key.space().is_internal());
        let id = self.read(key)?;
        Ok(self.overlay.entry(id).row.as_ref().map(|row| row.value.clone()))
    }

    /// `None` deletes the row. The commit does not check a row that was only written.
    pub(crate) fn set_internal_row(&mut self, key: &Key, value: Option<Bytes>) -> Result<(), Stop> {
        assert!(key.space().is_internal());
        let id = self.touch(key)?;
        self.write(id, value.map(Row::plain))
    }

    /// The library of a function, if it was sent with the call.
    pub(crate) fn library_of(&self, function: &[u8]) -> Option<ScriptId> {
        self.request.functions.get(function).copied()
    }
}
