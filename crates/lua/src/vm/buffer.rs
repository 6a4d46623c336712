//! Builds a string within the memory limit of a script.

use super::{Lua, Permit, Result};

const CAPACITY_MIN: usize = 128;

pub(crate) struct Buffer<'a> {
    bytes: Vec<u8>,
    permit: Permit<'a>,
}

impl<'a> Buffer<'a> {
    pub(crate) fn new(lua: &Lua<'a>) -> Buffer<'a> {
        Buffer { bytes: Vec::new(), permit: lua.permit() }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(crate) fn add(&mut self, lua: &Lua, bytes: &[u8]) -> Result<()> {
        self.with_room(lua, bytes.len())?.extend_from_slice(bytes);
        Ok(())
    }

    /// The caller may append up to `more` bytes.
    pub(crate) fn with_room(&mut self, lua: &Lua, more: usize) -> Result<&mut Vec<u8>> {
        let free = self.bytes.capacity() - self.bytes.len();
        if more > free {
            let growth = (more - free).max(self.bytes.capacity() / 2).max(CAPACITY_MIN);
            self.permit.grow(lua, growth)?;
            self.bytes.reserve_exact(free + growth);
        }
        lua.charge(1)?;
        Ok(&mut self.bytes)
    }
}
