//! The rules of Redis' access control lists, as another spelling of [`flotilla_types::Rights`]
//! (decision 129). A rule that does not fit is refused, and never widened.
//!
//! | Module | Content |
//! |---|---|
//! | `rule` | parses rules and files |
//! | `rights` | applies rules to rights, and describes rights as rules |
//! | `check` | whether rules allow a command |
//! | `category` | the categories of commands |

pub(crate) mod category;
mod check;
mod rights;
mod rule;
#[cfg(test)]
mod tests;

pub use check::{Denial, lacked_commands};
pub use rights::{Description, PREFIXES_MAX, apply, parse_commands};
pub use rule::{PasswordDigest, Rule, UserRules, check_name, parse_file};

/// Clients send this name if they have none.
pub const DEFAULT_USER: &str = "default";
