//! All integration tests of this crate, in one program: linking each file separately takes much
//! longer.

mod amendments;
mod check_rows;
mod evictions;
mod full_disk;
mod large_values;
mod packed_puts;
mod plain_lengths;
mod scrub;
mod sessions;
mod spaces;
mod state_machine;
