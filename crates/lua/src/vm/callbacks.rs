//! The functions that the interpreter calls. They own nothing, so an error may jump over them.
//!
//! # Safety
//! Only the interpreter may call them, during `State::enter`.
#![expect(unsafe_code, reason = "the interpreter is a C library")]

use super::{Error, Lua, Native};
use mlua_sys::{self as ffi, lua_State};
use std::ffi::{c_char, c_int, c_void};
use std::{mem, ptr};

/// The upvalues of `native`, `guarded` and `pcall`.
pub(super) const BOUND: c_int = ffi::lua_upvalueindex(1);
const NATIVE: c_int = ffi::lua_upvalueindex(2);

/// The parser needs quadratic time for some texts. So it gets them in pieces, until time is up.
const PIECE_BYTES: usize = 128;
const UNITS_PER_SOURCE_BYTE: usize = 2;

pub(super) struct Source<'a, 'b> {
    pub(super) lua: &'b Lua<'a>,
    pub(super) rest: &'b [u8],
}

/// Returns the number of results. `None`: there is an error at the top of the stack.
#[inline(never)]
fn run(lua: &mut Lua, native: Native) -> Option<c_int> {
    lua.heap.may_refuse.set(false);
    let bytes_before = lua.heap.bytes.get();
    let results = match native(lua) {
        Ok(count) => Some(count as c_int),
        Err(error) => {
            push_error(lua, error);
            None
        }
    };
    lua.assert_pushed(results.unwrap_or(1));
    lua.check_growth(bytes_before);
    lua.heap.may_refuse.set(true);
    results
}

#[cold]
fn push_error(lua: &mut Lua, error: Error) {
    if matches!(error, Error::Raised) {
        return;
    }
    lua.truncate(lua.arguments);
    if let Error::Message(message) = error {
        let position = lua.line(1).map(|line| format!("{}:{line}: ", lua.chunk()));
        if lua.push_string(position.unwrap_or_default() + &message).is_ok() {
            return;
        }
    }
    // The run has ended, so no script sees this value.
    lua.push_nil().expect("there are slots above the arguments");
}

unsafe fn run_or_raise(state: *mut lua_State, native: Native) -> c_int {
    // SAFETY: a run is in progress, and `Lua` has no destructor.
    unsafe {
        match run(&mut Lua::of_current_run(state), native) {
            Some(results) => results,
            None => ffi::lua_error(state),
        }
    }
}

pub(super) unsafe extern "C-unwind" fn native(state: *mut lua_State) -> c_int {
    // SAFETY: `Lua::enclose` has stored a `Native` there, and scripts cannot change upvalues.
    unsafe {
        let address = ffi::lua_touserdata(state, NATIVE);
        run_or_raise(state, mem::transmute::<*mut c_void, Native>(address))
    }
}

pub(super) unsafe extern "C-unwind" fn guarded(state: *mut lua_State) -> c_int {
    // SAFETY: the bound function gets the stack as the interpreter has passed it.
    unsafe {
        let arguments = ffi::lua_gettop(state);
        native(state);
        ffi::lua_settop(state, arguments);
        ffi::lua_tocfunction(state, BOUND).expect("checked by `Lua::guard`")(state)
    }
}

/// Calls its arguments in place, because 8,000 of them leave no slots for copies.
pub(super) unsafe extern "C-unwind" fn pcall(state: *mut lua_State) -> c_int {
    // SAFETY: there are a function and a free slot. After an error, the stack has only that value.
    // So `native` has at least the free slots that this function began with.
    unsafe {
        ffi::luaL_checkany(state, 1);
        ffi::lua_pushboolean(state, 1);
        ffi::lua_insert(state, 1);
        if ffi::lua_pcall(state, ffi::lua_gettop(state) - 2, ffi::LUA_MULTRET, 0) == 0 {
            return ffi::lua_gettop(state);
        }
        ffi::lua_remove(state, 1);
        native(state)
    }
}

pub(super) unsafe extern "C-unwind" fn hook(state: *mut lua_State, _: *mut ffi::lua_Debug) {
    // SAFETY: a hook has the free slots of a function, and may raise errors.
    unsafe { run_or_raise(state, |lua| lua.check_limits().map(|()| 0)) };
}

/// The error handler of a script. It returns the error unchanged.
pub(super) unsafe extern "C-unwind" fn record_line(state: *mut lua_State) -> c_int {
    // SAFETY: a run is in progress, and nothing here allocates.
    let lua = unsafe { Lua::of_current_run(state) };
    lua.run.error_line.set((1..=3).find_map(|level| lua.line(level)));
    1
}

pub(super) unsafe extern "C-unwind" fn read(
    _: *mut lua_State,
    source: *mut c_void,
    length: *mut usize,
) -> *const c_char {
    // SAFETY: `Lua::compile` passes its `Source`.
    let source = unsafe { &mut *source.cast::<Source>() };
    let (piece, rest) = source.rest.split_at(source.rest.len().min(PIECE_BYTES));
    if source.lua.charge(UNITS_PER_SOURCE_BYTE * piece.len()).is_err() {
        source.rest = &[];
        return ptr::null();
    }
    source.rest = rest;
    // SAFETY: the parser passes a valid address.
    unsafe { length.write(piece.len()) };
    piece.as_ptr().cast()
}

pub(super) unsafe extern "C-unwind" fn look_up(state: *mut lua_State) -> c_int {
    // SAFETY: `Lua::look_up` passes a table and a key.
    unsafe { ffi::lua_gettable_(state, 1) };
    1
}

pub(super) unsafe extern "C-unwind" fn set(state: *mut lua_State) -> c_int {
    // SAFETY: `Lua::set` passes a table, a key and a value.
    unsafe { ffi::lua_rawset(state, 1) };
    0
}

pub(super) unsafe extern "C-unwind" fn less_than(state: *mut lua_State) -> c_int {
    // SAFETY: there is a free slot, and missing arguments compare as false.
    unsafe { ffi::lua_pushboolean(state, ffi::lua_lessthan(state, 1, 2)) };
    1
}
