//! The commands, with one module and one part of the table for each family.

pub(crate) mod bitmap;
mod cluster;
pub(crate) mod collection;
mod connection;
mod expiry;
mod geo;
mod hash;
mod hash_deadlines;
mod hyperloglog;
mod json;
mod key;
mod keyspace;
mod lcs;
mod list;
mod object;
pub(crate) mod operator;
pub(crate) mod pubsub;
mod rename;
pub(crate) mod script;
pub(crate) mod script_cache;
mod search;
mod server;
mod set;
mod sort;
mod sorted_set;
pub mod stream;
mod string;
pub(crate) mod tracking;
mod transaction;

use crate::Command;

/// In the order of docs/reference/redis-commands.md.
pub(crate) static FAMILIES: &[&[Command]] = &[
    string::COMMANDS,
    lcs::COMMANDS,
    bitmap::COMMANDS,
    hyperloglog::COMMANDS,
    hash::COMMANDS,
    hash_deadlines::COMMANDS,
    list::COMMANDS,
    set::COMMANDS,
    sorted_set::COMMANDS,
    geo::COMMANDS,
    stream::COMMANDS,
    search::COMMANDS,
    sort::COMMANDS,
    key::COMMANDS,
    rename::COMMANDS,
    expiry::COMMANDS,
    keyspace::COMMANDS,
    object::COMMANDS,
    pubsub::COMMANDS,
    transaction::COMMANDS,
    script::COMMANDS,
    script_cache::COMMANDS,
    script::functions::COMMANDS,
    connection::COMMANDS,
    tracking::COMMANDS,
    server::COMMANDS,
    operator::COMMANDS,
    cluster::COMMANDS,
    crate::table::describe::COMMANDS,
    json::COMMANDS,
];
