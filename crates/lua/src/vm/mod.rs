//! A safe interface to the C interpreter. All unsafe code of the crate is in this directory.
//!
//! Lua raises errors with `longjmp`, which must not pass a Rust frame that owns anything. So:
//!
//! 1. While Rust code runs, the allocator refuses nothing. Rust checks the limit itself.
//! 2. Rust uses only raw accesses, and checks their types, keys and stack slots first.
//! 3. Rust calls Lua only in protected mode. No value has a finalizer.
//! 4. A [`Native`] returns its error. `callbacks` raises it after all Rust values are dropped.
//!
//! Decision 46 explains why this does not use the high-level interface of `mlua`.

mod arguments;
mod buffer;
mod callbacks;
mod calls;
mod heap;
mod limits;
mod stack;
mod state;
mod tables;

pub(crate) use arguments::truncate;
pub(crate) use buffer::Buffer;
pub(crate) use limits::Permit;
pub(crate) use stack::{Index, Item, Lua, Register, TOP};
pub(crate) use state::State;

/// A function that scripts can call. It pushes its results, and returns their number.
pub(crate) type Native = fn(&mut Lua) -> Result<usize>;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug)]
pub(crate) enum Error {
    /// Raised as a string, after the position of the caller.
    Message(Box<str>),
    /// The error is at the top of the stack.
    Raised,
    /// The time or the memory is used up. No script can catch this.
    Final,
}

impl Error {
    pub(crate) fn new(message: impl Into<Box<str>>) -> Error {
        Error::Message(message.into())
    }
}
