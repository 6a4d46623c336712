//! Reads rows without changing them.

pub(crate) mod budget;
pub mod chunk_rows;
pub mod databases;
mod deadlines;
pub mod key;
pub(crate) mod pages;
pub mod scan;
pub(crate) mod shard_view;
pub(crate) mod views;
