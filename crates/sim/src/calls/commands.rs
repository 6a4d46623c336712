//! The Redis commands in flight, for the checker of availability.

use bytes::Bytes;
use std::cell::{Cell, OnceCell};
use std::collections::BTreeSet;
use std::fmt;
use std::rc::{Rc, Weak};

/// A command or a pipeline. Its client owns a reference until it has all replies.
pub(crate) struct Command {
    text: String,
    keys: BTreeSet<String>,
    is_contended: Cell<bool>,
    error: OnceCell<String>,
}

#[derive(Default)]
pub(super) struct Commands {
    in_flight: Vec<Weak<Command>>,
    /// Those that the checker has not seen yet.
    new: Vec<Rc<Command>>,
}

impl Commands {
    pub(super) fn begin(&mut self, commands: &[Vec<Bytes>]) -> Rc<Command> {
        let words = commands.iter().flatten().map(|word| word.escape_ascii().to_string());
        let text = Vec::from_iter(words).join(" ");
        // The keys of all workloads have a slash. Some scripts get theirs inside an argument.
        // All functions are listed under one internal key.
        let is_key = |word: &&str| word.contains('/') || *word == "FUNCTION";
        let keys = text.split(' ').filter(is_key).map(str::to_owned).collect();
        let command =
            Rc::new(Command { text, keys, is_contended: Cell::new(false), error: OnceCell::new() });
        self.in_flight.retain(|other| other.strong_count() > 0);
        for other in self.in_flight.iter().filter_map(Weak::upgrade) {
            if !other.keys.is_disjoint(&command.keys) {
                other.is_contended.set(true);
                command.is_contended.set(true);
            }
        }
        self.in_flight.push(Rc::downgrade(&command));
        self.new.push(Rc::clone(&command));
        command
    }

    pub(super) fn end(&mut self, command: &Rc<Command>) {
        self.in_flight.retain(|other| other.as_ptr() != Rc::as_ptr(command));
    }

    pub(super) fn take_new(&mut self) -> Vec<Rc<Command>> {
        std::mem::take(&mut self.new)
    }
}

impl Command {
    pub(super) fn note_error(&self, error: &str) {
        self.error.get_or_init(|| error.to_owned());
    }

    /// The first reply that reports a failure of the cluster.
    pub(crate) fn error(&self) -> Option<&String> {
        self.error.get()
    }

    /// Whether another command on one of its keys was in flight at the same time. Reads count too,
    /// because calls also queue for a key that they only read.
    pub(crate) fn is_contended(&self) -> bool {
        self.is_contended.get()
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
