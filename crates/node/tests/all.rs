//! All integration tests of this crate, in one program: linking each file separately takes much
//! longer.

mod indexes;
mod recovery;
mod scan;
