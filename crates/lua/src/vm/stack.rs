//! The stack through which Rust and Lua exchange values.
#![expect(unsafe_code, reason = "the interpreter is a C library")]

use super::heap::Heap;
use super::state::Run;
use super::{Error, Result};
use mlua_sys as ffi;
use std::{ptr, slice};

/// A slot: from 1 at the bottom, or from -1 at the top.
pub(crate) type Index = i32;

pub(crate) const TOP: Index = -1;

/// The stack of the running function.
///
/// Its arguments are never popped or replaced. So their strings stay valid for `'a`.
pub(crate) struct Lua<'a> {
    pub(super) state: *mut ffi::lua_State,
    pub(super) heap: &'a Heap,
    pub(super) run: &'a Run<'a>,
    pub(super) arguments: Index,
}

/// The content of a slot.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Item<'a> {
    Nil,
    Boolean(bool),
    Number(f64),
    String(&'a [u8]),
    Table,
    Function,
    /// `cjson.null`, the only userdata that a script can get.
    Null,
}

/// Values that a state keeps out of the reach of its script.
#[derive(Clone, Copy)]
pub(crate) enum Register {
    Script = 1,
    ErrorHandler,
    /// The table behind `_G`.
    Globals,
    /// For each read-only view, the table behind it.
    Views,
    /// The numbers that `tostring` has given to tables and functions.
    Names,
    /// The globals of a library while it registers its functions.
    LoadGlobals,
    /// The function of a library that this run calls.
    Callback,
}

impl Item<'_> {
    pub(crate) fn type_name(self) -> &'static str {
        match self {
            Item::Nil => "nil",
            Item::Boolean(_) => "boolean",
            Item::Number(_) => "number",
            Item::String(_) => "string",
            Item::Table => "table",
            Item::Function => "function",
            Item::Null => "userdata",
        }
    }

    pub(crate) fn is_true(self) -> bool {
        !matches!(self, Item::Nil | Item::Boolean(false))
    }
}

impl<'a> Lua<'a> {
    /// # Safety
    /// `state` is inside `State::enter`. `'a` ends before the running function returns.
    pub(super) unsafe fn of_current_run(state: *mut ffi::lua_State) -> Lua<'a> {
        let mut heap = ptr::null_mut();
        // SAFETY: by the contract, the allocator's data is a heap with a run.
        unsafe {
            ffi::lua_getallocf(state, &mut heap);
            let heap = &*heap.cast::<Heap>();
            Lua { state, heap, run: &*heap.run.get().cast(), arguments: ffi::lua_gettop(state) }
        }
    }

    /// The highest slot in use.
    pub(crate) fn height(&self) -> Index {
        // SAFETY: the state is open.
        unsafe { ffi::lua_gettop(self.state) }
    }

    /// Checks an index, and makes it positive.
    pub(super) fn slot(&self, index: Index) -> Index {
        let height = self.height();
        let slot = if index < 0 { height + 1 + index } else { index };
        assert!(1 <= slot && slot <= height, "slot {index} of {height}");
        slot
    }

    /// Checks that so many values can be popped.
    pub(super) fn assert_pushed(&self, count: Index) {
        assert!(0 <= count && count <= self.height() - self.arguments, "arguments must stay");
    }

    /// A stack has up to 8,000 slots, and always a few above its arguments.
    pub(crate) fn require_slots(&self, count: Index) -> Result<()> {
        let is_granted = count <= self.arguments + ffi::LUA_MINSTACK - self.height();
        // SAFETY: the state is open, and this raises no error.
        if is_granted || unsafe { ffi::lua_checkstack(self.state, count) } != 0 {
            return Ok(());
        }
        Err(Error::new("stack overflow"))
    }

    /// Makes all values on the stack arguments, so that their strings can be borrowed.
    pub(crate) fn keep_as_arguments(&mut self) -> Result<()> {
        self.require_slots(ffi::LUA_MINSTACK)?;
        self.arguments = self.height();
        Ok(())
    }

    pub(crate) fn item(&self, index: Index) -> Item<'_> {
        // SAFETY: the slot is valid, and cannot change while `self` is borrowed.
        unsafe { self.read(self.slot(index)) }
    }

    /// A missing argument is nil.
    pub(crate) fn argument(&self, position: Index) -> Item<'a> {
        if position < 1 || position > self.arguments {
            return Item::Nil;
        }
        // SAFETY: arguments stay in their slots.
        unsafe { self.read(position) }
    }

    /// # Safety
    /// The slot is valid, and keeps its string for `'s`.
    unsafe fn read<'s>(&self, slot: Index) -> Item<'s> {
        // SAFETY: by the contract. The collector does not move strings.
        unsafe {
            match ffi::lua_type(self.state, slot) {
                ffi::LUA_TNIL => Item::Nil,
                ffi::LUA_TBOOLEAN => Item::Boolean(ffi::lua_toboolean(self.state, slot) != 0),
                ffi::LUA_TNUMBER => Item::Number(ffi::lua_tonumber(self.state, slot)),
                ffi::LUA_TSTRING => {
                    let mut length = 0;
                    let start = ffi::lua_tolstring(self.state, slot, &mut length);
                    Item::String(slice::from_raw_parts(start.cast(), length))
                }
                ffi::LUA_TTABLE => Item::Table,
                ffi::LUA_TFUNCTION => Item::Function,
                _ => Item::Null,
            }
        }
    }

    /// A string, or a number. The number becomes a string in its slot.
    pub(crate) fn text(&self, index: Index) -> Option<&[u8]> {
        let mut length = 0;
        // SAFETY: as in `item`. The conversion replaces no string.
        unsafe {
            let start = ffi::lua_tolstring(self.state, self.slot(index), &mut length);
            if start.is_null() { None } else { Some(slice::from_raw_parts(start.cast(), length)) }
        }
    }

    /// A number, or a string that Lua accepts as one.
    pub(crate) fn parse_number(&self, index: Index) -> Option<f64> {
        let slot = self.slot(index);
        // SAFETY: the slot is valid.
        unsafe {
            let number = ffi::lua_tonumber(self.state, slot);
            (number != 0.0 || ffi::lua_isnumber(self.state, slot) != 0).then_some(number)
        }
    }

    pub(crate) fn push_nil(&mut self) -> Result<()> {
        self.require_slots(1)?;
        // SAFETY: there is a free slot.
        unsafe { ffi::lua_pushnil(self.state) };
        Ok(())
    }

    pub(crate) fn push_null(&mut self) -> Result<()> {
        self.require_slots(1)?;
        // SAFETY: there is a free slot.
        unsafe { ffi::lua_pushlightuserdata(self.state, ptr::null_mut()) };
        Ok(())
    }

    pub(crate) fn push_boolean(&mut self, value: bool) -> Result<()> {
        self.require_slots(1)?;
        // SAFETY: there is a free slot.
        unsafe { ffi::lua_pushboolean(self.state, value.into()) };
        Ok(())
    }

    pub(crate) fn push_number(&mut self, number: f64) -> Result<()> {
        self.require_slots(1)?;
        // SAFETY: there is a free slot.
        unsafe { ffi::lua_pushnumber(self.state, number) };
        Ok(())
    }

    pub(crate) fn push_string(&mut self, bytes: impl AsRef<[u8]>) -> Result<()> {
        let bytes = bytes.as_ref();
        self.require_slots(1)?;
        self.require_room(bytes.len())?;
        // An empty slice may have an address that is invalid in C.
        let start = if bytes.is_empty() { c"".as_ptr() } else { bytes.as_ptr().cast() };
        // SAFETY: there is a free slot. Lua copies the bytes.
        unsafe { ffi::lua_pushlstring_(self.state, start, bytes.len()) };
        Ok(())
    }

    /// Pushes the value of another slot.
    pub(crate) fn push_again(&mut self, index: Index) -> Result<()> {
        self.require_slots(1)?;
        // SAFETY: the slot is valid, and there is a free one.
        unsafe { ffi::lua_pushvalue(self.state, self.slot(index)) };
        Ok(())
    }

    /// Pushes the value of a register.
    pub(crate) fn load(&mut self, register: Register) -> Result<()> {
        self.require_slots(1)?;
        // SAFETY: the registry is a table, and there is a free slot.
        unsafe { ffi::lua_rawgeti_(self.state, ffi::LUA_REGISTRYINDEX, register as i32) };
        Ok(())
    }

    /// Pops a value into a register.
    pub(crate) fn store(&mut self, register: Register) {
        self.assert_pushed(1);
        // SAFETY: the registry is a table, and there is a value.
        unsafe { ffi::lua_rawseti_(self.state, ffi::LUA_REGISTRYINDEX, register as i32) };
    }

    pub(crate) fn pop(&mut self, count: Index) {
        self.assert_pushed(count);
        // SAFETY: there are so many values.
        unsafe { ffi::lua_pop(self.state, count) };
    }

    pub(crate) fn truncate(&mut self, height: Index) {
        self.pop(self.height() - height);
    }

    /// Pops a value into a lower slot.
    pub(crate) fn replace(&mut self, index: Index) {
        let slot = self.slot(index);
        assert!(slot > self.arguments, "arguments must stay");
        // SAFETY: the slot is valid.
        unsafe { ffi::lua_replace(self.state, slot) };
    }

    /// Moves the top value below the `count` values under it.
    pub(crate) fn sink(&mut self, count: Index) {
        self.assert_pushed(count + 1);
        // SAFETY: the slot is valid.
        unsafe { ffi::lua_insert(self.state, self.slot(-count - 1)) };
    }
}
