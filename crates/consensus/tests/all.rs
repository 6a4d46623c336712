//! All integration tests of this crate, in one program: linking each file separately takes much
//! longer.

mod cluster;
mod faults;
mod flow;
mod golden;
mod leadership_checks;
mod quick_voters;
mod unsure;
