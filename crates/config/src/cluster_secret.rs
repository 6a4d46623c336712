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

    /// # Errors
    /// If it looks like a path, a URL or a template, which anyone could guess.
    pub fn check_random(&self) -> Result<(), ConfigError> {
        let secret = self.0.trim_matches(['"', '\'']);
        let reason = if is_template(secret) {
            "it looks like a variable or a template that was not expanded"
        } else if is_path(secret) {
            "it looks like a path or a URL: write @FILE to read a file"
        } else {
            return Ok(());
        };
        let reason = format!("{reason}; create a secret with `openssl rand -hex 32`");
        Err(ConfigError::Secret { setting: "--cluster-secret", reason })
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

fn is_template(secret: &str) -> bool {
    let is_name = |name: &str| {
        name.bytes().all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b'_')
    };
    let pairs = [("${", "}"), ("$(", ")"), ("{{", "}}"), ("<", ">"), ("%", "%"), ("`", "`")];
    pairs.iter().any(|(start, end)| secret.starts_with(start) && secret.ends_with(end))
        || secret.strip_prefix('$').is_some_and(is_name)
}

fn is_path(secret: &str) -> bool {
    // Base64 may begin with a slash, but has many capitals and no other punctuation.
    let capitals = secret.bytes().filter(u8::is_ascii_uppercase).count();
    let is_base64 = capitals >= 4
        && secret.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+/=\n".contains(&byte));
    let has_path_characters =
        secret.chars().all(|c| c.is_alphanumeric() || "/\\._-~: ".contains(c));
    secret.contains("://") || (secret.contains(['/', '\\']) && has_path_characters && !is_base64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_and_templates_are_not_random() {
        let is_random = |text: &str| ClusterSecret(text.to_owned()).check_random().is_ok();
        for text in [
            "/run/secrets/flotilla/cluster-secret",
            "/run/secrets/flotilla/clustersecret",
            "./secrets/FLOTILLA_CLUSTER_SECRET",
            "file:///run/secrets/cluster",
            "${FLOTILLA_CLUSTER_SECRET_FROM_VAULT}",
            "$FLOTILLA_CLUSTER_SECRET_FROM_VAULT",
            "$(cat secret)",
            "{{ .Values.secret }}",
            "<your secret>",
        ] {
            assert!(!is_random(text), "{text}");
        }
        for text in [
            "/q3Zk8/VbT0xLw9+RmA2cJ7uYhE5sN1dGfP4oKiB6tM=",
            "/q3Zk8/VbT0xLw9xRmA2cJ7uYhE5sN1d",
            "9f86d081884c7d659a2feaa0c55ad015",
            "$k3!Zq{8/VbT0xLw9+RmA2cJ7uYhE5sN",
        ] {
            assert!(is_random(text), "{text}");
        }
    }

    /// Nodes of different releases must derive the same values.
    #[test]
    fn derived_values_never_change() {
        let secret = ClusterSecret::read(&format!("{}\n", "s".repeat(32))).expect("long enough");
        assert_eq!(secret.key_seed()[..4], [56, 74, 233, 93]);
        assert!(secret.token().as_str().starts_with("ft_CDd9cVk8"));
    }
}
