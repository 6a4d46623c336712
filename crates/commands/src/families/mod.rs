//! The commands, with one module and one part of the table for each family.

mod cluster;
mod connection;
mod expiry;
mod key;
mod keyspace;
mod rename;
pub(crate) mod script;
mod server;
mod string;
mod transaction;

use crate::Command;

/// In the order of docs/redis.md.
pub(crate) static FAMILIES: &[&[Command]] = &[
    string::COMMANDS,
    key::COMMANDS,
    rename::COMMANDS,
    expiry::COMMANDS,
    keyspace::COMMANDS,
    transaction::COMMANDS,
    connection::COMMANDS,
    server::COMMANDS,
    cluster::COMMANDS,
    crate::table::describe::COMMANDS,
];
