//! The commands [`backup`] and [`restore`], and the directories and buckets that they use
//! (`store`). [`replay`] reads a backup for `export`. `flotilla_feed` has the formats, and the
//! logic that the simulation runs.
#![allow(clippy::disallowed_methods, reason = "this crate uses clocks, files and processes")]

pub mod backup;
mod points;
mod record;
pub mod replay;
pub mod restore;
mod settings;
mod store;
