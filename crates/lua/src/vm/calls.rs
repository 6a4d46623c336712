//! Creates and calls functions.
#![expect(unsafe_code, reason = "the interpreter is a C library")]

use super::callbacks::{self, Source};
use super::{Error, Index, Lua, Native, Register, Result, TOP};
use bytes::Bytes;
use mlua_sys as ffi;
use std::ffi::{CStr, CString, c_void};
use std::{mem, ptr};

/// The first byte of precompiled code, which Lua does not verify.
const BYTECODE_MARK: u8 = 0x1b;

impl Lua<'_> {
    /// Pushes a table with Lua's base library, `string`, `table` and `math`. Returns its slot.
    pub(crate) fn push_standard_library(&mut self) -> Result<Index> {
        for open in [ffi::luaopen_base, ffi::luaopen_string, ffi::luaopen_table, ffi::luaopen_math]
        {
            self.push_c_function(open)?;
            self.call(0, Some(0))?;
        }
        self.require_slots(1)?;
        // SAFETY: there is a free slot.
        unsafe { ffi::lua_pushvalue(self.state, ffi::LUA_GLOBALSINDEX) };
        Ok(self.height())
    }

    /// Pushes the function of a source text.
    pub(crate) fn compile(&mut self, code: &[u8]) -> Result<()> {
        let chunk = self.chunk();
        if code.first() == Some(&BYTECODE_MARK) {
            return Err(Error::new(format!("{chunk}:1: unexpected symbol near 'char(27)'")));
        }
        self.push_c_function(callbacks::record_line)?;
        self.store(Register::ErrorHandler);
        let name = CString::new(format!("@{chunk}")).expect("the name has no zero byte");
        let mut source = Source { lua: self, rest: code };
        let source = ptr::from_mut(&mut source).cast();
        // SAFETY: there is a free slot, and `lua_load` is protected. The collector is stopped,
        // because the parser does not anchor the name of the chunk (CVE-2025-49844).
        let status = unsafe {
            ffi::lua_gc(self.state, ffi::LUA_GCSTOP, 0);
            self.heap.may_refuse.set(true);
            let status = ffi::lua_load(self.state, callbacks::read, source, name.as_ptr());
            self.heap.may_refuse.set(false);
            ffi::lua_gc(self.state, ffi::LUA_GCRESTART, 0);
            status
        };
        self.require_running()?;
        if status != 0 {
            return Err(Error::new(String::from_utf8_lossy(self.text(TOP).unwrap_or_default())));
        }
        Ok(())
    }

    pub(super) fn push_c_function(&mut self, function: ffi::lua_CFunction) -> Result<()> {
        self.require_slots(1)?;
        // SAFETY: there is a free slot.
        unsafe { ffi::lua_pushcfunction(self.state, function) };
        Ok(())
    }

    /// Pushes the operator `<` as a C function.
    pub(crate) fn push_less_than(&mut self) -> Result<()> {
        self.push_c_function(callbacks::less_than)
    }

    pub(crate) fn push_function(&mut self, native: Native) -> Result<()> {
        self.push_nil()?;
        self.bind(native)
    }

    /// Replaces the top value with a function that can get it from `push_bound`.
    pub(crate) fn bind(&mut self, native: Native) -> Result<()> {
        self.enclose(callbacks::native, native)
    }

    /// Replaces the C function at the top, which has no upvalues, with one that runs `check` first.
    pub(crate) fn guard(&mut self, check: Native) -> Result<()> {
        assert!(self.is_c_function(TOP));
        self.enclose(callbacks::guarded, check)
    }

    /// Pushes `pcall`. After an error, it returns the results of `on_error`, which gets the error.
    pub(crate) fn push_pcall(&mut self, on_error: Native) -> Result<()> {
        self.push_nil()?;
        self.enclose(callbacks::pcall, on_error)
    }

    fn enclose(&mut self, callback: ffi::lua_CFunction, native: Native) -> Result<()> {
        self.assert_pushed(1);
        self.require_slots(1)?;
        // SAFETY: there are a value and a free slot. These are the upvalues of `callback`.
        unsafe {
            ffi::lua_pushlightuserdata(self.state, native as *mut c_void);
            ffi::lua_pushcclosure(self.state, callback, 2);
        }
        Ok(())
    }

    /// Pushes the value that is bound to the running [`Native`], and returns its slot.
    pub(crate) fn push_bound(&mut self) -> Result<Index> {
        self.require_slots(1)?;
        // SAFETY: there is a free slot, and each native function has this upvalue.
        unsafe { ffi::lua_pushvalue(self.state, callbacks::BOUND) };
        Ok(self.height())
    }

    pub(crate) fn is_c_function(&self, index: Index) -> bool {
        // SAFETY: the slot is valid.
        unsafe { ffi::lua_iscfunction(self.state, self.slot(index)) != 0 }
    }

    /// Pops the arguments and the function below them. Pushes so many results, or all of them, and
    /// returns their number.
    pub(crate) fn call(&mut self, arguments: Index, results: Option<Index>) -> Result<usize> {
        self.call_with_handler(arguments, results, 0)
    }

    /// Calls the function in a register with a table for each list of words. Pushes its result.
    pub(crate) fn call_stored(&mut self, function: Register, lists: &[&[Bytes]]) -> Result<()> {
        self.load(Register::ErrorHandler)?;
        let handler = self.height();
        self.load(function)?;
        for words in lists {
            self.push_words(words)?;
        }
        self.call_with_handler(lists.len() as Index, Some(1), handler).map(drop)
    }

    /// The name of the code in error messages.
    pub(crate) fn chunk(&self) -> &'static str {
        self.run.chunk
    }

    fn call_with_handler(
        &mut self,
        arguments: Index,
        results: Option<Index>,
        handler: Index,
    ) -> Result<usize> {
        self.assert_pushed(arguments + 1);
        self.require_slots(results.unwrap_or(0))?;
        // The hook does not run in a C function.
        self.charge(10)?;
        let base = self.height() - arguments - 1;
        let results = results.unwrap_or(ffi::LUA_MULTRET);
        self.heap.may_refuse.set(true);
        // SAFETY: there are a function, its arguments, and slots for the results.
        let status = unsafe { ffi::lua_pcall(self.state, arguments, results, handler) };
        self.heap.may_refuse.set(false);
        self.require_running()?;
        if status == 0 { Ok((self.height() - base) as usize) } else { Err(Error::Raised) }
    }

    /// The line in which the script has failed.
    pub(crate) fn error_line(&self) -> Option<i32> {
        self.run.error_line.get()
    }

    /// The current line of a function. Level 0 is the running one, and level 1 its caller.
    pub(super) fn line(&self, level: i32) -> Option<i32> {
        self.frame(level, c"l").map(|frame| frame.currentline).filter(|&line| line > 0)
    }

    /// The caller's name for the running function, and whether it was called as a method.
    pub(super) fn function_name(&self) -> (String, bool) {
        match self.frame(0, c"n") {
            // SAFETY: both are C strings that last as long as the caller's code.
            Some(frame) if !frame.name.is_null() => unsafe {
                let name = CStr::from_ptr(frame.name).to_string_lossy().into();
                (name, CStr::from_ptr(frame.namewhat) == c"method")
            },
            _ => ("?".into(), false),
        }
    }

    fn frame(&self, level: i32, fields: &CStr) -> Option<ffi::lua_Debug> {
        // SAFETY: the record is plain data, and these fields push nothing.
        unsafe {
            let mut frame = mem::zeroed();
            let exists = ffi::lua_getstack(self.state, level, &mut frame) != 0
                && ffi::lua_getinfo(self.state, fields.as_ptr(), &mut frame) != 0;
            exists.then_some(frame)
        }
    }
}
