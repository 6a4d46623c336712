//! Plain data: messages between clients, operators and nodes, and their encoding. No decisions.

pub mod access;
pub mod admin;
mod failure;
pub mod health;
pub mod key_head;
pub mod keyspace;
pub mod message;
pub mod migration;
pub mod ownership;
mod profile;
pub mod report;
pub mod request;
pub mod restore;
pub mod scan;
pub mod stats;
pub mod status;
pub mod transaction;
pub mod watch;
