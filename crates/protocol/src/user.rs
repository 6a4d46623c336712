//! A user, as the control state stores it.

use crate::access::{Rights, TokenHash};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::Timestamp;
use std::time::Duration;
use std::{fmt, io};

/// How long replaced credentials work.
const PREVIOUS_TOKEN_TIME: Duration = Duration::from_secs(86_400);
const PREVIOUS_TOKENS_MAX: usize = 4;
/// Replaces `has_certificate` in the encoding. The fields of format level 7 follow.
const EXTENDED: u8 = 2;

/// Each way to log in ends with a [`TokenHash`] that the user [accepts](User::accepts). So
/// connections, requests and the audit log know only one kind of credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    pub rights: Rights,
    /// Or the hash of the public key in its certificate, or of its `issuer`.
    pub token: Option<TokenHash>,
    /// After a rotation, the earlier tokens are valid until these times. If the response to a
    /// rotation is lost, the next one must not end the token that is in use.
    pub previous_tokens: Vec<(TokenHash, Timestamp)>,
    /// Whether one of its tokens belongs to a certificate.
    pub has_certificate: bool,
    pub passwords: Option<Passwords>,
    pub issuer: Option<Issuer>,
    /// It keeps its credentials, but none of them works.
    pub is_disabled: bool,
}

/// The passwords of a user share their salt, so a login needs one slow hash.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Passwords {
    pub salt: Salt,
    /// PBKDF2-HMAC-SHA256 of the SHA-256 of each password.
    pub hashes: Vec<TokenHash>,
}

#[derive(Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Salt {
    pub bytes: [u8; 16],
    pub iterations: u32,
}

impl fmt::Debug for Salt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Salt(..)")
    }
}

/// Any valid client certificate of these authorities that has this name belongs to the user.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Issuer {
    /// Certificates in DER.
    pub authorities: Vec<Bytes>,
    pub name: String,
}

/// `None`: the user does not exist.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct UserChange {
    pub name: String,
    pub old: Option<User>,
    pub new: Option<User>,
}

impl User {
    pub fn with_token(rights: Rights, token: TokenHash) -> User {
        User { rights, token: Some(token), ..User::default() }
    }

    /// `now` is 0 while the time is not known.
    pub fn accepts(&self, token: TokenHash, now: Timestamp) -> bool {
        let is_valid = |until: Timestamp| now != Timestamp(0) && now < until;
        let is_previous = || {
            let mut previous = self.previous_tokens.iter();
            previous.any(|(previous, until)| *previous == token && is_valid(*until))
        };
        !self.is_disabled
            && (self.token == Some(token)
                || self.password_hashes().contains(&token)
                || is_previous())
    }

    pub fn password_hashes(&self) -> &[TokenHash] {
        self.passwords.as_ref().map_or(&[], |passwords| &passwords.hashes)
    }

    /// Accepts a replaced token for another day.
    pub fn keep_previous(&mut self, token: TokenHash, now: Timestamp) {
        self.previous_tokens.retain(|(_, until)| now < *until);
        self.previous_tokens.truncate(PREVIOUS_TOKENS_MAX - 1);
        let until = Timestamp(now.0 + PREVIOUS_TOKEN_TIME.as_millis() as u64);
        self.previous_tokens.push((token, until));
    }

    /// Whether its way to log in needs `Feature::UserRules`.
    pub fn is_extended(&self) -> bool {
        self.token.is_none()
            || self.passwords.is_some()
            || self.issuer.is_some()
            || self.is_disabled
    }
}

impl BorshSerialize for User {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        let token = self.token.unwrap_or(TokenHash([0; 32]));
        (&self.rights, token, &self.previous_tokens).serialize(writer)?;
        if !self.is_extended() {
            return self.has_certificate.serialize(writer);
        }
        (EXTENDED, self.token.is_some(), self.has_certificate, self.is_disabled)
            .serialize(writer)?;
        (&self.passwords, &self.issuer).serialize(writer)
    }
}

impl BorshDeserialize for User {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<User> {
        let (rights, token, previous_tokens, kind) = BorshDeserialize::deserialize_reader(reader)?;
        let user = User { previous_tokens, ..User::with_token(rights, token) };
        if kind != EXTENDED {
            return Ok(User { has_certificate: bool::try_from_slice(&[kind])?, ..user });
        }
        let (has_token, has_certificate, is_disabled, passwords, issuer): (bool, _, _, _, _) =
            BorshDeserialize::deserialize_reader(reader)?;
        let token = has_token.then_some(token);
        Ok(User { token, has_certificate, passwords, issuer, is_disabled, ..user })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn previous_token_is_valid_until_its_time() {
        let [new, old, other] = [1, 2, 3].map(|byte| TokenHash([byte; 32]));
        let user = User {
            previous_tokens: vec![(old, Timestamp(10))],
            ..User::with_token(Rights::default(), new)
        };
        let accepted = |token, now| user.accepts(token, Timestamp(now));
        assert!(accepted(new, 99) && accepted(old, 9) && !accepted(old, 10) && !accepted(other, 5));
        assert!(accepted(new, 0) && !accepted(old, 0), "the time is not known");
        assert!(!User { is_disabled: true, ..user }.accepts(new, Timestamp(1)));
    }

    #[test]
    fn users_keep_their_encodings() {
        let extended = User {
            passwords: Some(Passwords {
                salt: Salt { bytes: [5; 16], iterations: 6 },
                hashes: vec![TokenHash([7; 32])],
            }),
            issuer: Some(Issuer { authorities: vec!["c".into()], name: "n".into() }),
            is_disabled: true,
            ..User::default()
        };
        let extension: [&[u8]; 6] = [
            &[0; 9 + 32 + 4],
            &[2, 0, 0, 1, 1],
            &[5; 16],
            &[6, 0, 0, 0, 1, 0, 0, 0],
            &[7; 32],
            b"\x01\x01\0\0\0\x01\0\0\0c\x01\0\0\0n",
        ];
        let plain = User::with_token(Rights::default(), TokenHash([1; 32]));
        for (user, bytes) in
            [(plain, [&[0; 9][..], &[1; 32], &[0; 5]].concat()), (extended, extension.concat())]
        {
            assert_eq!(borsh::to_vec(&user).unwrap(), bytes);
            assert_eq!(User::try_from_slice(&bytes).unwrap(), user);
        }
    }
}
