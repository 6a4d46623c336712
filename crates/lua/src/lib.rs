//! The Lua sandbox of Flotilla (docs/reference/scripts.md).
//!
//! A [`Script`] is compiled text in a Lua 5.1 state of its own. A run gets its commands, its time
//! and its seed from a [`Host`], and leaves nothing that a later run can see.
//!
//! `vm` is a safe interface to the C interpreter, and enforces the limits. `library` has the
//! functions that scripts call, `globals` makes them read-only, and `replies` converts values.
//! `function` runs the libraries of `FUNCTION LOAD`.

mod function;
mod globals;
mod host;
mod library;
mod replies;
mod script;
mod source;
#[cfg(test)]
mod tests;
mod vm;

pub use function::{FUNCTION_FLAGS, Function};
pub use host::{Host, Stopped, WithoutCommands};
pub use script::{COMPILE_ERROR, Failure, Script};
pub use source::{Mode, SOURCE_BYTES_MAX, library_name, parse_sha1, sha1, sha1_hex};

/// A thread that runs untrusted scripts needs this much stack, if the build is not optimized.
pub const STACK_BYTES: usize = 4 << 20;
