//! Reads and writes tables. Only [`Lua::look_up`] uses metamethods.
#![expect(unsafe_code, reason = "the interpreter is a C library")]

use super::{Error, Index, Item, Lua, Result, TOP, callbacks};
use bytes::Bytes;
use mlua_sys as ffi;

const TABLE_BYTES: usize = 64;
const ELEMENT_BYTES: usize = 16;
/// A table that is rebuilt needs up to this many times its size, with its old parts.
const GROWTH_MAX: usize = 4;

impl Lua<'_> {
    fn table_slot(&self, index: Index) -> Index {
        let slot = self.slot(index);
        // SAFETY: the slot is valid.
        assert_eq!(unsafe { ffi::lua_type(self.state, slot) }, ffi::LUA_TTABLE);
        slot
    }

    /// Pushes an empty table with room for an array, and returns its slot.
    pub(crate) fn push_table(&mut self, elements: usize) -> Result<Index> {
        self.require_slots(1)?;
        self.require_room(TABLE_BYTES + elements * ELEMENT_BYTES)?;
        // SAFETY: there is a free slot, and the size is within the limit.
        unsafe { ffi::lua_createtable(self.state, elements as i32, 0) };
        Ok(self.height())
    }

    /// Pushes an array of strings.
    pub(crate) fn push_words(&mut self, words: &[Bytes]) -> Result<()> {
        let table = self.push_table(words.len())?;
        for (position, word) in (1..).zip(words) {
            self.push_string(word)?;
            self.set_element(table, position)?;
        }
        Ok(())
    }

    /// No table within the memory limit has more elements.
    pub(crate) fn elements_max(&self) -> usize {
        self.heap.ceiling / ELEMENT_BYTES
    }

    /// The result of `#`. With holes, it can be far above the number of elements.
    pub(crate) fn length(&self, table: Index) -> i64 {
        // SAFETY: the slot is valid.
        unsafe { ffi::lua_objlen(self.state, self.table_slot(table)) as i64 }
    }

    /// Replaces the key at the top with its value.
    pub(crate) fn get(&mut self, table: Index) -> Result<Item<'_>> {
        self.charge(1)?;
        self.assert_pushed(1);
        // SAFETY: there are a table and a key.
        unsafe { ffi::lua_rawget_(self.state, self.table_slot(table)) };
        Ok(self.item(TOP))
    }

    /// Pushes the value of a field.
    pub(crate) fn get_field(&mut self, table: Index, name: &str) -> Result<Item<'_>> {
        let table = self.slot(table);
        self.push_string(name)?;
        self.get(table)
    }

    /// Pushes an element.
    pub(crate) fn get_element(&mut self, table: Index, position: i64) -> Result<Item<'_>> {
        let table = self.slot(table);
        self.push_number(position as f64)?;
        self.get(table)
    }

    /// Like `get`, but with `__index`.
    pub(crate) fn look_up(&mut self, table: Index) -> Result<()> {
        let table = self.slot(table);
        self.push_c_function(callbacks::look_up)?;
        self.push_again(table)?;
        self.push_again(-3)?;
        self.call(2, Some(1))?;
        self.replace(-2);
        Ok(())
    }

    /// Pops a value and the key below it into a table.
    pub(crate) fn set(&mut self, table: Index) -> Result<()> {
        let table = self.table_slot(table);
        self.assert_pushed(2);
        match self.item(-2) {
            Item::Nil => return Err(self.raise("table index is nil")),
            Item::Number(key) if key.is_nan() => return Err(self.raise("table index is NaN")),
            _ => self.charge(2)?,
        }
        if self.heap.bytes.get() * GROWTH_MAX <= self.bytes_max() {
            // SAFETY: there are a table, a valid key and a value.
            unsafe { ffi::lua_rawset(self.state, table) };
            return Ok(());
        }
        // The table may outgrow the limit, so the allocator must be able to refuse.
        self.collect_if_due()?;
        self.push_c_function(callbacks::set)?;
        self.sink(2);
        self.push_again(table)?;
        self.sink(2);
        self.call(3, Some(0)).map(drop)
    }

    /// Pops a value into a field.
    pub(crate) fn set_field(&mut self, table: Index, name: &str) -> Result<()> {
        let table = self.slot(table);
        self.push_string(name)?;
        self.sink(1);
        self.set(table)
    }

    /// Pops a value into an element.
    pub(crate) fn set_element(&mut self, table: Index, position: i64) -> Result<()> {
        let table = self.slot(table);
        self.push_number(position as f64)?;
        self.sink(1);
        self.set(table)
    }

    /// Calls `visit` with a key and its value at the top of the stack. It may pop these two. It
    /// must not change the table or run the script's code.
    pub(crate) fn for_each_pair(
        &mut self,
        table: Index,
        mut visit: impl FnMut(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let table = self.table_slot(table);
        self.require_slots(3)?;
        self.push_nil()?;
        let cursor = self.height();
        // SAFETY: there are free slots. The cursor is a key of the table: `visit` gets a copy.
        while unsafe { ffi::lua_next(self.state, table) } != 0 {
            self.charge(2)?;
            self.push_again(cursor)?;
            self.sink(1);
            visit(self)?;
            self.truncate(cursor);
        }
        // A table that was large takes time even if it is empty now.
        self.charge(10)
    }

    /// Pushes a table with the same pairs, and returns its slot.
    pub(crate) fn push_copy(&mut self, table: Index) -> Result<Index> {
        let table = self.slot(table);
        let copy = self.push_table(0)?;
        self.for_each_pair(table, |lua| lua.set(copy))?;
        Ok(copy)
    }

    /// Pushes the metatable of a value, if it has one.
    pub(crate) fn push_metatable(&mut self, index: Index) -> Result<bool> {
        self.require_slots(1)?;
        // SAFETY: the slot is valid, and there is a free one.
        Ok(unsafe { ffi::lua_getmetatable(self.state, self.slot(index)) } != 0)
    }

    /// Pops a table, and makes it the metatable of a value.
    pub(crate) fn set_metatable(&mut self, index: Index) {
        self.assert_pushed(1);
        self.table_slot(TOP);
        // SAFETY: the slot is valid, and the top is a table.
        unsafe { ffi::lua_setmetatable(self.state, self.slot(index)) };
    }

    /// Pops a table, and makes it the globals of code that is compiled later.
    pub(crate) fn set_globals(&mut self) {
        self.assert_pushed(1);
        self.table_slot(TOP);
        // SAFETY: the top is a table.
        unsafe { ffi::lua_replace(self.state, ffi::LUA_GLOBALSINDEX) };
    }

    /// An error without a position.
    pub(crate) fn raise(&mut self, message: &str) -> Error {
        self.push_string(message).err().unwrap_or(Error::Raised)
    }
}
