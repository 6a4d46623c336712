//! Finds private keys, tokens and passwords in text, so that no message repeats them.
//!
//! Users paste them where a path or an address belongs, often truncated or with other line ends.
//! So a secret is recognized by its form, and need not be valid.

use crate::token;
use std::borrow::Cow;

/// The characters after the prefix of the shortest complete token.
const TOKEN_CHARS: usize = 38;
/// A shorter part of a token looks like a word, and does not help to guess the rest.
const TOKEN_CHARS_MIN: usize = 12;
/// Bounds the search for the end of a password.
const ADDRESS_BYTES_MAX: usize = 512;
/// Almost one line of a PEM block.
const KEY_CHARS_MIN: usize = 60;
/// In base64: the DER of RSA, ECDSA and Ed25519 keys, and a PEM file as Kubernetes stores it.
const KEY_STARTS: [&str; 7] = ["MII", "MIG", "MIH", "MHc", "MC4", "MFE", "LS0tLS1CRUdJTi"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Secret {
    /// A key or a certificate.
    Pem,
    Token,
    /// The user and the password of a URL.
    Password,
}

/// The kind of the first secret in `text`.
pub fn find(text: &str) -> Option<Secret> {
    let (secret, _) = text.char_indices().find_map(|(at, _)| secret_at(text, at))?;
    Some(secret)
}

/// Replaces each secret with a placeholder, such as `[hidden token]`.
pub fn hide(text: &str) -> Cow<'_, str> {
    let mut hidden = String::new();
    let mut copied = 0;
    for (at, _) in text.char_indices() {
        if at < copied {
            continue;
        }
        let Some((secret, length)) = secret_at(text, at) else { continue };
        hidden.push_str(&text[copied..at]);
        hidden.push_str(match secret {
            Secret::Pem => "[hidden PEM]",
            Secret::Token => "[hidden token]",
            Secret::Password => "[hidden password]",
        });
        copied = at + length;
    }
    if copied == 0 { Cow::Borrowed(text) } else { Cow::Owned(hidden + &text[copied..]) }
}

/// The secret that starts at this byte, and its length.
fn secret_at(text: &str, at: usize) -> Option<(Secret, usize)> {
    let (before, rest) = text.split_at(at);
    if let Some(length) = pem_length(rest).or_else(|| bare_key_length(rest)) {
        return Some((Secret::Pem, length));
    }
    if let Some(length) = token_length(before, rest) {
        return Some((Secret::Token, length));
    }
    password_length(before, rest).map(|length| (Secret::Password, length))
}

/// A block without an end includes the rest of the text.
fn pem_length(text: &str) -> Option<usize> {
    if !text.starts_with("-----BEGIN") {
        return None;
    }
    let after = text.split_once("-----END").and_then(|(_, label)| label.split_once("-----"));
    Some(text.len() - after.map_or(0, |(_, after)| after.len()))
}

/// A key in base64 without the first line of its block.
fn bare_key_length(text: &str) -> Option<usize> {
    if !KEY_STARTS.iter().any(|start| text.starts_with(start)) {
        return None;
    }
    let is_base64 = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/=".contains(byte);
    if text.bytes().take_while(is_base64).count() < KEY_CHARS_MIN {
        return None;
    }
    let length = text.bytes().take_while(|byte| is_base64(byte) || b"\r\n \\".contains(byte));
    // A last backslash may escape a quote in JSON.
    Some(text[..length.count()].trim_end_matches(['\r', '\n', ' ', '\\']).len())
}

fn token_length(before: &str, text: &str) -> Option<usize> {
    let random = text.strip_prefix("ft_").or_else(|| text.strip_prefix("fj_"))?;
    let after = random.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "-_".contains(c));
    let random = &random[..random.len() - after.len()];
    // Names such as `draft_Customers_2026` and `ft_index_settings` are not tokens.
    let is_inside_word = before.ends_with(|c: char| c.is_ascii_alphanumeric());
    let length_min = if is_inside_word { TOKEN_CHARS } else { TOKEN_CHARS_MIN };
    let looks_random =
        text.starts_with(token::OWN) || random.contains(|c: char| c.is_ascii_uppercase());
    (looks_random && random.len() >= length_min).then_some(text.len() - after.len())
}

fn password_length(before: &str, text: &str) -> Option<usize> {
    let is_delimiter = |c: char| c.is_whitespace() || "\"'`,".contains(c);
    if before.ends_with("://") {
        let authority = text.split(|c: char| c.is_whitespace() || "/\"".contains(c)).next()?;
        if let Some(length) = authority.rfind('@') {
            return (length > 0).then_some(length);
        }
    } else if !before.is_empty() && !before.ends_with(is_delimiter) {
        return None;
    }
    // The scheme is missing, or the password has a slash. The port distinguishes an address from a
    // key such as `user:ada@example.com`.
    let word = text[..text.floor_char_boundary(ADDRESS_BYTES_MAX)].split(is_delimiter).next()?;
    let (credentials, address) = word.rsplit_once('@')?;
    let (_, password) = credentials.split_once(':')?;
    let (_, port) = address.trim_end_matches(':').rsplit_once(':')?;
    let has_port = port.starts_with(|c: char| c.is_ascii_digit());
    (has_port && !password.starts_with("//")).then_some(credentials.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Token;

    #[test]
    fn keys_are_hidden_in_every_form() {
        let body = format!("MIG{}\nc2VjcmV0==", "Ab+/".repeat(15));
        let block = format!("-----BEGIN PRIVATE KEY-----\n{body}\n-----END PRIVATE KEY-----");
        for key in [&block, &body] {
            for line_end in ["\n", "\r\n", " ", "\\n", ""] {
                let text = format!("cannot use {}: no file", key.replace('\n', line_end));
                assert_eq!(hide(&text), "cannot use [hidden PEM]: no file");
            }
        }
        assert_eq!(hide(&block[..50]), "[hidden PEM]");
        assert_eq!(find(&block), Some(Secret::Pem));
    }

    #[test]
    fn tokens_and_passwords_are_hidden() {
        let random = [7; Token::RANDOM_BYTES];
        for token in [Token::new(random), Token::for_join(b"authority", 1, random)] {
            let token = token.as_str();
            assert_eq!(
                hide(&format!("@{token}, %20{token}")),
                "@[hidden token], %20[hidden token]"
            );
            assert_eq!(hide(&token[..20]), "[hidden token]");
        }
        assert_eq!(hide("https://root:p@ss@host/a@b"), "https://[hidden password]@host/a@b");
        assert_eq!(hide("value 'root:pass@host:1'"), "value '[hidden password]@host:1'");
        assert_eq!(hide("http://root:pa/ss@host:1"), "http://[hidden password]@host:1");
    }

    #[test]
    fn ordinary_names_are_kept() {
        for text in [
            "/srv/draft_Customers_2026.csv",
            "ft_index_settings",
            "MIGRATION/ü.pem",
            "user:ada@example.com: 1",
            "http://host:1/v1/kv/ada@example.com",
        ] {
            assert_eq!(hide(text), text);
            assert_eq!(find(text), None);
        }
    }
}
