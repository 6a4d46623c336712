//! Users as JSON. Backups store the same documents, so their fields never change their meaning.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use flotilla_api::{ErrorCode, Problem};
use flotilla_commands::acl::{PREFIXES_MAX, PasswordDigest, Rule, parse_commands};
use flotilla_listener::access::NO_PASSWORD;
use flotilla_listener::passwords::ITERATIONS;
use flotilla_listener::user_editor::PASSWORDS_MAX;
use flotilla_network::tls::{hash_of_issuer, is_authority, pem_of};
use flotilla_protocol::access::{Rights, TokenHash};
use flotilla_protocol::user::{Issuer, Passwords, Salt, User};
use flotilla_types::{DatabaseSet, Space, Timestamp};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::Not;

const AUTHORITY_BYTES_MAX: usize = 8 << 10;
const CERTIFICATE_NAME_BYTES_MAX: usize = 255;
/// A stored hash must not make each login take minutes.
const ITERATIONS_MAX: u32 = 16 * ITERATIONS;

/// Prefixes that are not UTF-8 cannot be set.
#[derive(Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct UserDocument {
    pub(super) name: String,
    /// Without it, the user has all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    databases: Option<Vec<u8>>,
    #[serde(default)]
    admin: bool,
    #[serde(default)]
    read: Vec<String>,
    #[serde(default)]
    write: Vec<String>,
    #[serde(default, skip_serializing_if = "Not::not")]
    beyond_quota: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    commands: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    channels: Option<Vec<String>>,
    #[serde(default, skip_serializing_if = "Not::not")]
    disabled: bool,
    /// In PEM. The user needs no token then.
    #[serde(default, skip_serializing)]
    pub(super) certificate: Option<String>,
    #[serde(skip_deserializing, skip_serializing_if = "Not::not")]
    has_certificate: bool,
    /// In PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    certificate_authority: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    certificate_name: Option<String>,
    /// The user needs no token then.
    #[serde(default, skip_serializing)]
    password: Option<String>,
    /// How many it has.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    passwords: Option<usize>,
    /// When the last of its replaced tokens stops working.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    old_token_ends_ms: Option<u64>,
    /// The hash of its token, as a backup stores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    token_hash: Option<String>,
    /// The same for the key of its certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    certificate_hash: Option<String>,
    /// The same for its passwords. An empty list marks a user without any credentials.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    password_hashes: Option<Vec<String>>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct RightsDocument {
    admin: bool,
    read: Vec<String>,
    write: Vec<String>,
    pub(super) databases: Option<Vec<u8>>,
    beyond_quota: bool,
    commands: Option<String>,
    channels: Option<Vec<String>>,
}

/// The body of a rotation, which may be empty.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RotationDocument {
    pub(super) certificate: Option<String>,
    pub(super) certificate_authority: Option<String>,
    pub(super) certificate_name: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PasswordsDocument {
    set: Option<Vec<String>>,
    add: Option<Vec<String>>,
    remove: Option<Vec<String>>,
}

pub(super) fn invalid(detail: String) -> Problem {
    Problem::new(ErrorCode::BadBody, detail)
}

/// `None` if the user has all.
pub(super) fn database_numbers(rights: &Rights) -> Option<Vec<u8>> {
    let own = Space::databases().filter(|space| rights.databases.contains(*space));
    rights.is_confined().then(|| own.map(Space::number).collect())
}

impl UserDocument {
    fn of(name: &str, user @ User { rights, issuer, .. }: &User) -> UserDocument {
        let texts = |prefixes: &[Bytes]| {
            prefixes.iter().map(|prefix| String::from_utf8_lossy(prefix).into_owned()).collect()
        };
        let commands = Vec::from_iter(rights.commands.iter().map(ToString::to_string));
        UserDocument {
            name: name.to_owned(),
            admin: rights.is_admin,
            databases: database_numbers(rights),
            read: texts(&rights.read),
            write: texts(&rights.write),
            beyond_quota: rights.is_beyond_quota,
            commands: (!commands.is_empty()).then(|| commands.join(" ")),
            channels: rights.channels.as_deref().map(texts),
            disabled: user.is_disabled,
            has_certificate: user.has_certificate,
            certificate_authority: (issuer.as_ref())
                .map(|issuer| issuer.authorities.iter().map(|der| pem_of(der)).collect()),
            certificate_name: issuer.as_ref().map(|issuer| issuer.name.clone()),
            ..UserDocument::default()
        }
    }

    pub(super) fn for_people(name: &str, user: &User, now: Timestamp) -> UserDocument {
        let replaced = user.previous_tokens.iter().filter(|(token, _)| *token != NO_PASSWORD);
        let end = replaced.map(|(_, until)| *until).max();
        let shows_passwords = user.passwords.is_some() || user.token.is_none();
        UserDocument {
            old_token_ends_ms: end.filter(|end| *end > now).map(|end| end.0),
            passwords: shows_passwords.then(|| user.password_hashes().len()),
            ..UserDocument::of(name, user)
        }
    }

    pub(super) fn for_backups(name: &str, user: &User) -> UserDocument {
        let mut document = UserDocument::of(name, user);
        let hash = user.token.map(|token| BASE64_STANDARD.encode(token.0));
        if !user.has_certificate {
            document.token_hash = hash;
        } else if user.issuer.is_none() {
            document.certificate_hash = hash;
        }
        document.password_hashes = match &user.passwords {
            Some(Passwords { salt, hashes }) => {
                Some(hashes.iter().map(|hash| encode_password(*salt, *hash)).collect())
            }
            None => user.token.is_none().then(Vec::new),
        };
        document
    }

    pub(super) fn rights(&self) -> RightsDocument {
        RightsDocument {
            admin: self.admin,
            read: self.read.clone(),
            write: self.write.clone(),
            databases: self.databases.clone(),
            beyond_quota: self.beyond_quota,
            commands: self.commands.clone(),
            channels: self.channels.clone(),
        }
    }

    pub(super) fn password(&self) -> Result<Option<PasswordDigest>, Problem> {
        if self.password.is_some() && self.has_passwords() {
            return Err(invalid("give only one of password and password_hashes".to_owned()));
        }
        self.password.as_deref().map(digest_of).transpose()
    }

    pub(super) fn has_passwords(&self) -> bool {
        self.password_hashes.is_some()
    }

    /// A user without rights, and with the credentials that need no further work.
    pub(super) fn stored_credentials(&self) -> Result<User, Problem> {
        let UserDocument { certificate, token_hash, certificate_hash, .. } = self;
        let given = [certificate, token_hash, certificate_hash, &self.certificate_authority];
        if given.into_iter().flatten().count() > 1 {
            let detail = "give only one of certificate, token_hash and certificate_hash, or a \
                          certificate_authority";
            return Err(invalid(detail.to_owned()));
        }
        let issuer =
            parse_issuer(self.certificate_authority.as_deref(), self.certificate_name.as_deref())?;
        let hash = token_hash.as_ref().or(certificate_hash.as_ref()).map(|text| {
            let detail = "invalid hash: expected a SHA-256 in Base64";
            decode(text).map(TokenHash).ok_or_else(|| invalid(detail.to_owned()))
        });
        Ok(User {
            token: hash.transpose()?.or(issuer.as_ref().map(hash_of_issuer)),
            has_certificate: certificate_hash.is_some() || issuer.is_some(),
            passwords: parse_passwords(self.password_hashes.as_deref().unwrap_or_default())?,
            issuer,
            is_disabled: self.disabled,
            ..User::default()
        })
    }
}

impl RightsDocument {
    pub(super) fn parse(self) -> Result<Rights, Problem> {
        let RightsDocument { admin, read, write, databases, beyond_quota, commands, channels } =
            self;
        if read.len().max(write.len()).max(channels.as_ref().map_or(0, Vec::len)) > PREFIXES_MAX {
            return Err(invalid(format!(
                "a user can have up to {PREFIXES_MAX} prefixes to read and to write, and as many \
                 of channels"
            )));
        }
        if beyond_quota && write.is_empty() && !admin {
            let detail = "only a user who may write can exceed a quota: add prefixes to read and \
                          write, '' for all keys";
            return Err(invalid(detail.to_owned()));
        }
        let prefixes = |texts: Vec<String>| texts.into_iter().map(Bytes::from).collect();
        let commands = commands.as_deref().map(parse_commands).transpose().map_err(invalid)?;
        let rights = Rights {
            is_admin: admin,
            read: prefixes(read),
            write: prefixes(write),
            databases: DatabaseSet::ALL,
            is_beyond_quota: beyond_quota,
            commands: commands.unwrap_or_default(),
            channels: channels.map(prefixes),
        };
        if admin && rights.has_rules() {
            return Err(invalid("an administrator always has all commands and channels".into()));
        }
        let Some(numbers) = databases else { return Ok(rights) };
        let spaces = numbers.into_iter().map(Space::database).collect::<Option<Vec<_>>>();
        let detail = match spaces.as_deref() {
            None | Some([]) => "invalid databases: expected one or more numbers from 0 to 15",
            Some(spaces) if DatabaseSet::of(spaces) == DatabaseSet::ALL => return Ok(rights),
            _ if admin => "an administrator always has all databases",
            _ if rights == Rights::default() => {
                "databases alone give no rights: add prefixes to read and write, '' for all keys"
            }
            Some(spaces) => return Ok(Rights { databases: DatabaseSet::of(spaces), ..rights }),
        };
        Err(invalid(detail.to_owned()))
    }
}

/// For the audit log.
impl fmt::Display for RightsDocument {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "admin {}, read {:?}, write {:?}", self.admin, self.read, self.write)?;
        if let Some(numbers) = &self.databases {
            write!(f, ", databases {numbers:?}")?;
        }
        if let Some(commands) = &self.commands {
            write!(f, ", commands {commands:?}")?;
        }
        if let Some(channels) = &self.channels {
            write!(f, ", channels {channels:?}")?;
        }
        f.write_str(if self.beyond_quota { ", beyond quota" } else { "" })
    }
}

impl PasswordsDocument {
    pub(super) fn rules(self) -> Result<Vec<Rule>, Problem> {
        let (first, passwords, rule): (_, _, fn(_) -> _) = match (self.set, self.add, self.remove) {
            (Some(set), None, None) => (Some(Rule::ResetPasswords), set, Rule::AddPassword),
            (None, Some(add), None) => (None, add, Rule::AddPassword),
            (None, None, Some(remove)) => (None, remove, Rule::RemovePassword),
            _ => return Err(invalid("give one of set, add and remove".to_owned())),
        };
        if passwords.len() > PASSWORDS_MAX {
            return Err(invalid(format!("a user can have {PASSWORDS_MAX} passwords")));
        }
        let rules = passwords.iter().map(|password| digest_of(password).map(rule));
        first.map(Ok).into_iter().chain(rules).collect()
    }
}

/// An empty password is most likely a variable that was not set.
fn digest_of(password: &str) -> Result<PasswordDigest, Problem> {
    if password.is_empty() {
        return Err(invalid("the password is empty".to_owned()));
    }
    Ok(PasswordDigest::of(password.as_bytes()))
}

pub(super) fn parse_issuer(
    pem: Option<&str>,
    name: Option<&str>,
) -> Result<Option<Issuer>, Problem> {
    let (pem, name) = match (pem, name) {
        (None, None) => return Ok(None),
        (Some(pem), Some(name)) if (1..=CERTIFICATE_NAME_BYTES_MAX).contains(&name.len()) => {
            (pem.trim_start_matches('\u{feff}'), name.to_owned())
        }
        _ => {
            return Err(invalid(format!(
                "give both certificate_authority and a certificate_name of 1 to \
                 {CERTIFICATE_NAME_BYTES_MAX} bytes"
            )));
        }
    };
    let authorities: Option<Vec<Bytes>> = CertificateDer::pem_slice_iter(pem.as_bytes())
        .map(|der| der.ok().filter(is_authority).map(|der| Bytes::copy_from_slice(&der)))
        .collect();
    let fits =
        |all: &Vec<Bytes>| (1..=AUTHORITY_BYTES_MAX).contains(&all.iter().map(Bytes::len).sum());
    let authorities = authorities.filter(fits).ok_or_else(|| {
        invalid(format!(
            "invalid certificate authority: expected X.509 certificates in PEM, with up to \
             {AUTHORITY_BYTES_MAX} bytes in all"
        ))
    })?;
    Ok(Some(Issuer { authorities, name }))
}

fn encode_password(Salt { bytes, iterations }: Salt, hash: TokenHash) -> String {
    let [salt, hash] = [&bytes[..], &hash.0].map(|part| BASE64_STANDARD.encode(part));
    format!("pbkdf2-sha256${iterations}${salt}${hash}")
}

fn decode_password(text: &str) -> Option<(Salt, TokenHash)> {
    let ["pbkdf2-sha256", iterations, salt, hash] = text.split('$').collect::<Vec<_>>()[..] else {
        return None;
    };
    let iterations =
        iterations.parse().ok().filter(|count| (1..=ITERATIONS_MAX).contains(count))?;
    Some((Salt { bytes: decode(salt)?, iterations }, TokenHash(decode(hash)?)))
}

fn parse_passwords(texts: &[String]) -> Result<Option<Passwords>, Problem> {
    let decoded: Option<Vec<_>> = texts.iter().map(|text| decode_password(text)).collect();
    match decoded.as_deref() {
        Some([]) => Ok(None),
        Some(all @ [(salt, _), ..])
            if all.len() <= PASSWORDS_MAX && all.iter().all(|(other, _)| other == salt) =>
        {
            Ok(Some(Passwords { salt: *salt, hashes: all.iter().map(|(_, hash)| *hash).collect() }))
        }
        _ => Err(invalid("invalid password_hashes: expected those of one user in a backup".into())),
    }
}

fn decode<const BYTES: usize>(base64: &str) -> Option<[u8; BYTES]> {
    BASE64_STANDARD.decode(base64).ok()?.try_into().ok()
}
