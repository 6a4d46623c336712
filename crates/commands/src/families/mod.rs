//! The commands, with one module and one part of the table for each family.

mod cluster;
pub(crate) mod collection;
mod connection;
mod expiry;
mod hash;
mod key;
mod keyspace;
mod list;
mod object;
mod rename;
pub(crate) mod script;
mod server;
mod set;
mod sorted_set;
mod string;
mod transaction;

use crate::Command;

/// In the order of docs/redis.md.
pub(crate) static FAMILIES: &[&[Command]] = &[
    string::COMMANDS,
    hash::COMMANDS,
    list::COMMANDS,
    set::COMMANDS,
    sorted_set::COMMANDS,
    key::COMMANDS,
    rename::COMMANDS,
    expiry::COMMANDS,
    keyspace::COMMANDS,
    object::COMMANDS,
    transaction::COMMANDS,
    connection::COMMANDS,
    server::COMMANDS,
    cluster::COMMANDS,
    crate::table::describe::COMMANDS,
];
