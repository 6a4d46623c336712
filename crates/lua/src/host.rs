//! Everything that a script gets from outside.

use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value};

/// The host ends the run, and keeps the reason. The script cannot catch this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stopped;

pub trait Host {
    /// Counts work, and stops the run if its time is up. A unit is about one Lua instruction.
    fn charge(&mut self, units: usize) -> Result<(), Stopped>;

    /// Counts the memory of the script, and returns the most that it may now have.
    fn resize(&mut self, _bytes: usize) -> usize {
        usize::MAX
    }

    /// Runs a command. `words` is not empty. A command that fails returns [`Value::Error`].
    fn call(&mut self, words: &[Bytes], protocol: Protocol) -> Result<Value, Stopped>;

    /// Whether the user has the rights for a command. `None`: the command is unknown.
    fn may_call(&mut self, words: &[Bytes]) -> Option<bool>;

    /// Takes a line for the log. The levels go from 0 (debug) to 3 (warning).
    fn log(&mut self, level: u8, text: &[u8]);

    /// The seed of `math.random`.
    fn seed(&mut self) -> u64;
}

/// A host for compiling and for pure computations. Its function is [`Host::charge`].
pub struct WithoutCommands<F>(pub F);

impl<F: FnMut(usize) -> Result<(), Stopped>> Host for WithoutCommands<F> {
    fn charge(&mut self, units: usize) -> Result<(), Stopped> {
        self.0(units)
    }

    fn call(&mut self, _: &[Bytes], _: Protocol) -> Result<Value, Stopped> {
        Ok(Value::error("Unknown command called from script"))
    }

    fn may_call(&mut self, _: &[Bytes]) -> Option<bool> {
        None
    }

    fn log(&mut self, _: u8, _: &[u8]) {}

    fn seed(&mut self) -> u64 {
        0
    }
}
