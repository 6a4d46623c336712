//! All integration tests of this crate, in one program: linking each file separately takes much
//! longer.

mod log_damage;
mod log_faults;
mod log_memory;
mod log_model;
mod log_overlap;
mod log_sectors;
mod log_verify;
mod store_compression;
mod store_contract;
mod store_files;
