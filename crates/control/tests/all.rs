//! All integration tests of this crate, in one program: linking each file separately takes much
//! longer.

mod golden;
mod placement;
