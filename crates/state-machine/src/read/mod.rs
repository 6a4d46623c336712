//! Reads rows without changing them.

pub mod databases;
mod deadlines;
pub mod key;
pub(crate) mod pages;
pub mod scan;
pub(crate) mod views;
