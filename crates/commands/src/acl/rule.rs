//! Parses the rules of `ACL SETUSER`, and the files that have such rules.

use super::DEFAULT_USER;
use super::category::{is_category, is_command};
use bytes::Bytes;
use flotilla_api::printable;
use flotilla_types::{CommandRule, DatabaseSet, Space};
use sha2::{Digest, Sha256};
use std::fmt;

const NAME_BYTES_MAX: usize = 63;
const RULES_MAX: usize = 1024;
const PREFIX_BYTES_MAX: usize = 1024;
const SHOWN_BYTES_MAX: usize = 100;

/// The SHA-256 of a password, as in the files of Redis.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct PasswordDigest(pub [u8; 32]);

impl PasswordDigest {
    pub fn of(password: &[u8]) -> PasswordDigest {
        PasswordDigest(Sha256::digest(password).into())
    }

    fn from_hex(hex: &[u8]) -> Result<PasswordDigest, &'static str> {
        let digit = |byte: u8| b"0123456789abcdef".iter().position(|known| *known == byte);
        let byte = |[high, low]: &[u8; 2]| Some((digit(*high)? << 4 | digit(*low)?) as u8);
        let (pairs, rest) = hex.as_chunks();
        let bytes = pairs.iter().map(byte).collect::<Option<Vec<u8>>>().filter(|_| rest.is_empty());
        bytes.and_then(|bytes| bytes.try_into().ok()).map(PasswordDigest).ok_or(
            "The password hash must be exactly 64 characters and contain only lowercase \
             hexadecimal characters",
        )
    }
}

impl fmt::Debug for PasswordDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordDigest(..)")
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rule {
    On,
    Off,
    AddPassword(PasswordDigest),
    RemovePassword(PasswordDigest),
    ResetPasswords,
    /// Any password would do. Only a user who is off may have this rule.
    NoPassword,
    Keys {
        prefix: Bytes,
        may_read: bool,
        may_write: bool,
    },
    ResetKeys,
    Channels {
        prefix: Bytes,
    },
    ResetChannels,
    Command(CommandRule),
    /// As in Valkey.
    Databases(DatabaseSet),
}

impl Rule {
    pub(super) fn is_for_login(&self) -> bool {
        matches!(
            self,
            Rule::On
                | Rule::Off
                | Rule::AddPassword(_)
                | Rule::RemovePassword(_)
                | Rule::ResetPasswords
                | Rule::NoPassword
        )
    }
}

/// The arguments of `ACL SETUSER`, or a line of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserRules {
    pub name: String,
    pub rules: Vec<Rule>,
}

impl UserRules {
    /// # Errors
    /// Names the first rule that is invalid or does not fit, but never a password.
    pub fn parse(name: &[u8], words: &[impl AsRef<[u8]>]) -> Result<UserRules, String> {
        let name = check_name(name)?;
        if words.len() > RULES_MAX {
            return Err(format!("a user can have up to {RULES_MAX} rules"));
        }
        let mut rules = Vec::new();
        for word in words.iter().map(AsRef::as_ref) {
            let parsed = parse_rule(word).map_err(|reason| {
                format!("Error in ACL SETUSER modifier '{}': {reason}", shown(word))
            });
            rules.extend(parsed?);
        }
        Ok(UserRules { name, rules })
    }

    /// What `requirepass` means in Redis.
    pub fn requirepass(password: &[u8]) -> UserRules {
        let mut user = UserRules::open_default();
        user.rules.push(Rule::AddPassword(PasswordDigest::of(password)));
        user
    }

    /// The user `default` of a new Redis.
    pub fn open_default() -> UserRules {
        UserRules::parse(DEFAULT_USER.as_bytes(), &["on", "nopass", "~*", "&*", "+@all"])
            .expect("these rules are valid")
    }

    pub fn is_open_default(&self) -> bool {
        *self == UserRules::open_default()
    }
}

/// # Errors
/// If a user cannot have this name.
pub fn check_name(name: &[u8]) -> Result<String, String> {
    let is_valid = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.".contains(byte);
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.iter().all(is_valid) {
        return Ok(String::from_utf8_lossy(name).into_owned());
    }
    Err(format!(
        "invalid name \"{}\": expected 1 to {NAME_BYTES_MAX} letters, digits, '-', '_' or '.'",
        shown(name)
    ))
}

/// Reads the file of Redis' setting `aclfile`, or the output of `ACL LIST`.
///
/// # Errors
/// Names the line.
pub fn parse_file(text: &str) -> Result<Vec<UserRules>, String> {
    let mut users: Vec<UserRules> = Vec::new();
    for (index, line) in text.trim_start_matches('\u{feff}').lines().enumerate() {
        let parsed = match line.split_ascii_whitespace().collect::<Vec<_>>()[..] {
            [] => continue,
            [first, ..] if first.starts_with('#') => continue,
            ["user", name, ..] if users.iter().any(|user| user.name == name) => {
                Err(format!("an earlier line has the user {name}"))
            }
            ["user", name, ref rules @ ..] => UserRules::parse(name.as_bytes(), rules),
            _ => Err("expected user NAME RULE...".to_owned()),
        };
        users.push(parsed.map_err(|reason| format!("line {}: {reason}", index + 1))?);
    }
    Ok(users)
}

fn shown(word: &[u8]) -> String {
    match word {
        [kind @ (b'>' | b'<' | b'#' | b'!'), ..] => format!("{}...", char::from(*kind)),
        _ => printable::escape(&word[..word.len().min(SHOWN_BYTES_MAX)]),
    }
}

fn parse_rule(word: &[u8]) -> Result<Vec<Rule>, &'static str> {
    let Some((kind, rest)) = word.split_first() else { return Ok(Vec::new()) };
    Ok(vec![match kind {
        b'>' => Rule::AddPassword(PasswordDigest::of(rest)),
        b'<' => Rule::RemovePassword(PasswordDigest::of(rest)),
        b'#' => Rule::AddPassword(PasswordDigest::from_hex(rest)?),
        b'!' => Rule::RemovePassword(PasswordDigest::from_hex(rest)?),
        b'~' => Rule::Keys { prefix: parse_prefix(rest)?, may_read: true, may_write: true },
        b'%' => parse_partial_keys(rest)?,
        b'&' => Rule::Channels { prefix: parse_prefix(rest)? },
        b'+' | b'-' => Rule::Command(parse_command(word)?),
        b'(' => return Err("selectors are not supported: create a user for each"),
        _ => return parse_keyword(&word.to_ascii_lowercase()),
    }])
}

fn parse_keyword(word: &[u8]) -> Result<Vec<Rule>, &'static str> {
    Ok(vec![match word {
        b"on" => Rule::On,
        b"off" => Rule::Off,
        b"nopass" => Rule::NoPassword,
        b"resetpass" => Rule::ResetPasswords,
        b"resetkeys" => Rule::ResetKeys,
        b"resetchannels" => Rule::ResetChannels,
        b"allkeys" => return parse_rule(b"~*"),
        b"allchannels" => return parse_rule(b"&*"),
        b"allcommands" => return parse_rule(b"+@all"),
        b"nocommands" => return parse_rule(b"-@all"),
        b"alldbs" => Rule::Databases(DatabaseSet::ALL),
        b"reset" => {
            let no_commands = Rule::Command(parse_command(b"-@all")?);
            let (keys, channels) = (Rule::ResetKeys, Rule::ResetChannels);
            return Ok(vec![Rule::Off, Rule::ResetPasswords, keys, channels, no_commands]);
        }
        // There are no selectors, and no RESTORE whose payload could need a check.
        b"clearselectors" | b"sanitize-payload" | b"skip-sanitize-payload" => return Ok(Vec::new()),
        _ => parse_databases(word).ok_or("Syntax error")?,
    }])
}

fn parse_databases(word: &[u8]) -> Option<Rule> {
    let numbers = str::from_utf8(word).ok()?.strip_prefix("db=")?.split(',');
    let databases: Option<Vec<Space>> =
        numbers.map(|number| Space::database(number.parse().ok()?)).collect();
    Some(Rule::Databases(DatabaseSet::of(&databases?)))
}

/// `R~prefix*`, `W~prefix*` or `RW~prefix*`.
fn parse_partial_keys(word: &[u8]) -> Result<Rule, &'static str> {
    let end = word.iter().position(|byte| *byte == b'~').ok_or("Syntax error")?;
    let (may_read, may_write) = match &word[..end].to_ascii_uppercase()[..] {
        b"R" => (true, false),
        b"W" => (false, true),
        b"RW" | b"WR" => (true, true),
        _ => return Err("Syntax error"),
    };
    Ok(Rule::Keys { prefix: parse_prefix(&word[end + 1..])?, may_read, may_write })
}

fn parse_prefix(pattern: &[u8]) -> Result<Bytes, &'static str> {
    let is_special = |byte: &u8| b"*?[\\ \0".contains(byte) || byte.is_ascii_whitespace();
    match pattern.strip_suffix(b"*") {
        Some(prefix) if prefix.len() > PREFIX_BYTES_MAX => Err("the pattern is too long"),
        Some(prefix) if str::from_utf8(prefix).is_ok() && !prefix.iter().any(is_special) => {
            Ok(Bytes::copy_from_slice(prefix))
        }
        _ => Err("rights are prefixes here, so a pattern must be plain text with one * at its end"),
    }
}

pub(super) fn parse_command(word: &[u8]) -> Result<CommandRule, &'static str> {
    let (is_allowed, target) = match word {
        [b'+', target @ ..] => (true, target),
        [b'-', target @ ..] => (false, target),
        _ => return Err("expected + or - before a command or a category"),
    };
    let target = String::from_utf8_lossy(target).to_ascii_lowercase();
    let is_known = match target.strip_prefix('@') {
        Some(category) => category == "all" || is_category(category),
        None => is_command(&target),
    };
    if is_known {
        return Ok(CommandRule { is_allowed, target });
    }
    let has_no_subcommands = |name: &str| {
        let command = crate::Command::named(name.as_bytes());
        is_command(name) && command.is_none_or(|command| !command.has(crate::Flags::CONTAINER))
    };
    match target.split_once('|') {
        Some((name, _)) if has_no_subcommands(name) => {
            Err("rules for a first argument are not supported")
        }
        _ => Err("Unknown command or category name in ACL"),
    }
}
