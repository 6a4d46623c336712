//! `--cluster-secret`, and the two proofs that are derived from it (decision 79).

use crate::ConfigError;
use crate::file::read_secret;
use flotilla_api::Token;
use sha2::{Digest, Sha256};
use std::fmt;

/// Anyone who can connect to a node can test guesses offline.
const CHARS_MIN: usize = 32;

/// A setting of the process: no node stores or sends it.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterSecret(String);

impl ClusterSecret {
    pub(crate) fn read(given: &str) -> Result<ClusterSecret, ConfigError> {
        let invalid = |reason| ConfigError::Secret { setting: "--cluster-secret", reason };
        let secret = read_secret(given).map_err(invalid)?;
        if secret.chars().count() < CHARS_MIN {
            return Err(invalid(format!(
                "expected @FILE or at least {CHARS_MIN} random characters, such as the output of \
                 `openssl rand -hex 32`"
            )));
        }
        // A path would work as a secret, and be easy to guess.
        if std::path::Path::new(&secret).is_file() {
            return Err(invalid("it is the path of a file: write @FILE to read it".to_owned()));
        }
        Ok(ClusterSecret(secret))
    }

    /// The Ed25519 key with which a listener proves the secret.
    pub fn key_seed(&self) -> [u8; 32] {
        self.derive("flotilla listener key")
    }

    /// A joining node sends it after the listener's proof.
    pub fn token(&self) -> Token {
        let derived = self.derive("flotilla join token");
        Token::new(*derived.first_chunk().expect("a hash is longer than a token"))
    }

    fn derive(&self, purpose: &str) -> [u8; 32] {
        Sha256::digest(format!("{purpose}\0{}", self.0)).into()
    }
}

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterSecret(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes of different releases must derive the same values.
    #[test]
    fn derived_values_never_change() {
        let secret = ClusterSecret::read(&format!("{}\n", "s".repeat(32))).expect("long enough");
        assert_eq!(secret.key_seed()[..4], [56, 74, 233, 93]);
        assert!(secret.token().as_str().starts_with("ft_CDd9cVk8"));
    }
}
