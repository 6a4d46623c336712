//! Rights of users, and the secrets that prove them.

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
pub use flotilla_types::{KeyAccess, Rights};
use std::fmt;

/// The SHA-256 of a token. Tokens are random, so a slow hash would protect nothing.
#[derive(Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct TokenHash(pub [u8; 32]);

/// The certificate authority of the cluster. Every node has it, and issues its own certificate. So
/// a renewal needs no other node.
#[derive(Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Authority {
    /// In DER.
    pub certificate: Bytes,
    /// PKCS #8 in DER.
    pub private_key: Bytes,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Authority(..)")
    }
}

impl fmt::Debug for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenHash(..)")
    }
}
