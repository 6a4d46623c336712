//! Access tokens, of users (`ft_`) and for new nodes (`fj_`).

use crate::text::BYTE_ORDER_MARK;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use sha2::{Digest, Sha256};
use std::fmt;
use std::ops::RangeInclusive;

/// A secret, so it has no `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct Token(String);

/// Prefix, then base64 of the secret and its CRC-32C.
const USER: &str = "ft_";
const JOIN: &str = "fj_";
const JOIN_BYTES: usize = 32 + Token::RANDOM_BYTES + 8;
/// An operator has generated the rest with other tools, so it has no checksum.
pub(crate) const OWN: &str = "ft_own_";
const OWN_CHARS: RangeInclusive<usize> = 40..=128;

impl Token {
    pub const RANDOM_BYTES: usize = 24;

    /// The token of a user.
    pub fn new(random: [u8; Token::RANDOM_BYTES]) -> Token {
        Token::encode(USER, &random)
    }

    /// A token with which nodes join. It has the hash of the certificate of the cluster's
    /// authority, by which they know the cluster, and the epoch of the control state before its
    /// creation.
    pub fn for_join(authority: &[u8], epoch: u64, random: [u8; Token::RANDOM_BYTES]) -> Token {
        Token::encode(
            JOIN,
            &[&Sha256::digest(authority)[..], &random, &epoch.to_le_bytes()].concat(),
        )
    }

    fn encode(prefix: &str, secret: &[u8]) -> Token {
        let checked = [secret, &crc32c::crc32c(secret).to_le_bytes()].concat();
        Token(format!("{prefix}{}", BASE64_URL_SAFE_NO_PAD.encode(checked)))
    }

    /// # Errors
    /// If this is not a complete token.
    pub fn parse(text: &str) -> Result<Token, &'static str> {
        let secret = |prefix, length| decode(text, prefix).filter(|secret| secret.len() == length);
        let is_valid =
            secret(USER, Token::RANDOM_BYTES).or_else(|| secret(JOIN, JOIN_BYTES)).is_some();
        if is_valid || is_own(text) {
            Ok(Token(text.to_owned()))
        } else {
            Err("the token is incomplete: copy it again")
        }
    }

    pub fn is_for_join(&self) -> bool {
        self.0.starts_with(JOIN)
    }

    /// Whether this is a join token of the cluster whose authority has this certificate.
    pub fn names_authority(&self, certificate: &[u8]) -> bool {
        decode(&self.0, JOIN).is_some_and(|secret| secret.starts_with(&Sha256::digest(certificate)))
    }

    /// Whether this is a join token that was created after this epoch of the control state.
    pub fn is_newer_than(&self, epoch: u64) -> bool {
        decode(&self.0, JOIN).is_some_and(|secret| {
            secret.last_chunk().is_some_and(|own| u64::from_le_bytes(*own) >= epoch)
        })
    }

    /// For clients. A server explains what is wrong, without repeating the secret.
    ///
    /// # Errors
    /// Never.
    pub fn unchecked(text: &str) -> Result<Token, !> {
        Ok(Token(text.trim_start_matches(BYTE_ORDER_MARK).trim().to_owned()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The cluster stores only this.
    pub fn sha256(&self) -> [u8; 32] {
        Sha256::digest(self.0.as_bytes()).into()
    }
}

fn is_own(text: &str) -> bool {
    text.strip_prefix(OWN).is_some_and(|random| {
        OWN_CHARS.contains(&random.len()) && random.bytes().all(|byte| byte.is_ascii_alphanumeric())
    })
}

/// The secret, if the checksum is correct.
fn decode(text: &str, prefix: &str) -> Option<Vec<u8>> {
    let mut bytes = BASE64_URL_SAFE_NO_PAD.decode(text.strip_prefix(prefix)?).ok()?;
    let sum = *bytes.last_chunk::<4>()?;
    bytes.truncate(bytes.len() - sum.len());
    (crc32c::crc32c(&bytes).to_le_bytes() == sum).then_some(bytes)
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_tokens_are_refused() {
        let token = Token::new([7; Token::RANDOM_BYTES]);
        assert_eq!(Token::parse(token.as_str()), Ok(token.clone()));
        for length in 0..token.as_str().len() {
            assert!(Token::parse(&token.as_str()[..length]).is_err(), "{length}");
        }
        assert!(Token::parse(&token.as_str().replace("ft_B", "ft_C")).is_err());
        assert_ne!(token.sha256(), Token::new([8; Token::RANDOM_BYTES]).sha256());
        assert_eq!(format!("{token:?}"), "Token(..)");
    }
    #[test]
    fn join_token_has_the_authority_and_the_epoch() {
        let token = Token::for_join(b"authority", 5, [7; Token::RANDOM_BYTES]);
        assert!(token.is_newer_than(5) && !token.is_newer_than(6));
        assert!(
            Token::parse(token.as_str()).is_ok()
                && token.names_authority(b"authority")
                && !token.names_authority(b"other")
        );
        assert!(Token::parse(&token.as_str().replace(JOIN, USER)).is_err());
    }

    #[test]
    fn own_tokens_are_long_and_hidden_in_messages() {
        let token = format!("ft_own_{}", "0a".repeat(20));
        assert!(Token::parse(&token).is_ok_and(|token| !token.is_for_join()));
        assert!(Token::parse(&token[..token.len() - 1]).is_err());
        assert!(Token::parse(&format!("{token}/")).is_err());
        assert_eq!(crate::secret::hide(&format!("a {token} b")), "a [hidden token] b");
    }
}
