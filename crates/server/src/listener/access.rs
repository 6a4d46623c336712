//! Tokens and their users.

use std::time::Duration;

/// How long a join token works by default.
pub const JOIN_TOKEN_LIFETIME: Duration = Duration::from_secs(86_400);
