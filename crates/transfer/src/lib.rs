//! Moves many keys into a cluster ([`import`]) and out of it ([`scan`], [`collection`]), over HTTP.
//! [`commands`] has the commands that do so.
#![allow(clippy::disallowed_methods, reason = "this crate uses clocks, files and processes")]

pub mod collection;
pub mod commands;
pub mod import;
pub mod item;
pub mod scan;
