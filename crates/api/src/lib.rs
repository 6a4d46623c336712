//! Formats of the HTTP API and of the Redis protocol.
//!
//! This crate only converts between bytes and values. It has no sockets, no async code and no
//! clock.

mod error_code;
pub mod http;
mod openapi;
mod outcome;
pub mod printable;
mod problem;
pub mod redis;
pub mod secret;
pub mod text;
mod token;

pub use error_code::{ErrorCode, FOREIGN_DATABASE};
pub use openapi::OPENAPI;
pub use outcome::{EXPIRES_HEADER, LAG_HEADER, OUTCOME_HEADER, TYPE_HEADER, parse_outcome};
pub use problem::{CONTENT_TYPE as PROBLEM_CONTENT_TYPE, Problem};
pub use token::Token;
