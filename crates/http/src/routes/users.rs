//! `/v1/users`: the users, their rights and their tokens.

use super::admin;
use crate::request::HttpRequest;
use crate::request_body::RequestBody;
use crate::response::{Response, problem_of};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use flotilla_api::http::{JsonBody, decode_segment};
use flotilla_api::{ErrorCode, Problem, Token};
use flotilla_control::User;
use flotilla_gateway::requests;
use flotilla_host::random::random_bytes;
use flotilla_network::tls::client_key;
use flotilla_protocol::access::{Rights, TokenHash};
use flotilla_protocol::admin::{AdminAction, AdminRequest, AdminStatus, Credentials};
use flotilla_types::{DatabaseSet, Space};
use hyper::StatusCode;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use serde_json::json;

const BODY_BYTES_MAX: usize = 128 << 10;
const NAME_BYTES_MAX: usize = 63;
const PREFIXES_MAX: usize = 16;

/// A user as JSON. Prefixes that are not UTF-8 cannot be set.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct UserDocument {
    name: String,
    /// Without it, the user has all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    databases: Option<Vec<u8>>,
    #[serde(default)]
    admin: bool,
    #[serde(default)]
    read: Vec<String>,
    #[serde(default)]
    write: Vec<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    beyond_quota: bool,
    /// In PEM. The user needs no token then.
    #[serde(default, skip_serializing)]
    certificate: Option<String>,
    #[serde(skip_deserializing, skip_serializing_if = "std::ops::Not::not")]
    has_certificate: bool,
    /// When the last of its replaced tokens stops working.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    old_token_ends_ms: Option<u64>,
    /// The hash of its token, as an archive stores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    token_hash: Option<String>,
    /// The same for the key of its certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    certificate_hash: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct RightsDocument {
    admin: bool,
    read: Vec<String>,
    write: Vec<String>,
    databases: Option<Vec<u8>>,
    beyond_quota: bool,
}

/// The body of a rotation, which may be empty.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RotationDocument {
    certificate: Option<String>,
}

/// `GET /v1/users`
pub(super) fn list(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    let shows_hashes = admin::is_set(request, "hashes")?;
    let now = request.gateway().time();
    let document = |(name, user): (String, User)| {
        let mut document = document_of(name, &user);
        if shows_hashes {
            let hash = Some(BASE64_STANDARD.encode(user.token.0));
            if user.has_certificate {
                document.certificate_hash = hash;
            } else {
                document.token_hash = hash;
            }
        } else {
            // Archives store the list with hashes, and keep their format.
            let end = user.previous_tokens.iter().map(|(_, until)| *until).max();
            document.old_token_ends_ms = end.filter(|end| *end > now).map(|end| end.0);
        }
        document
    };
    let documents = Vec::from_iter(request.server.backend.users().into_iter().map(document));
    Ok(Response::json(StatusCode::OK, serde_json::to_vec(&documents).expect("text is JSON")))
}

/// `POST /v1/users`
pub(super) async fn create(
    request: &HttpRequest<'_>,
    body: &mut RequestBody,
) -> Result<Response, Problem> {
    let body = request.read_body(body, BODY_BYTES_MAX).await?;
    let user: UserDocument = JsonBody::decode("user", &body)?.parse()?;
    let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if !(1..=NAME_BYTES_MAX).contains(&user.name.len()) || !user.name.bytes().all(is_name) {
        return Err(invalid(format!(
            "invalid name {:?}: expected 1 to {NAME_BYTES_MAX} letters, digits, '-', '_' or '.'",
            user.name
        )));
    }
    let UserDocument { name, admin, read, write, databases, beyond_quota, .. } = user;
    let rights =
        rights_of(request, &name, RightsDocument { admin, read, write, databases, beyond_quota })?;
    let (credentials, token) = match (user.certificate, user.token_hash, user.certificate_hash) {
        (certificate, None, None) => new_credentials(certificate.as_deref())?,
        (None, Some(hash), None) => (Credentials::Token(parse_hash(&hash)?), None),
        (None, None, Some(hash)) => (Credentials::Certificate(parse_hash(&hash)?), None),
        _ => {
            let detail = "give only one of certificate, token_hash and certificate_hash";
            return Err(invalid(detail.to_owned()));
        }
    };
    let action = AdminAction::CreateUser { name: name.clone(), rights, credentials };
    with_token(admin::run(request, action).await?, &name, token.as_ref())
}

/// `POST /v1/users/{name}/rights`
pub(super) async fn update(
    request: &HttpRequest<'_>,
    name: &str,
    body: &mut RequestBody,
) -> Result<Response, Problem> {
    let body = request.read_body(body, BODY_BYTES_MAX).await?;
    let name = decode_segment(name)?;
    let document: RightsDocument = JsonBody::decode("rights", &body)?.parse()?;
    let names_databases = document.databases.is_some();
    let rights = rights_of(request, &name, document)?;
    let action = AdminAction::UpdateUser { name: name.clone(), rights };
    if !names_databases {
        check_unconfined(request, &name, &action).await?;
    }
    admin::run(request, action).await
}

/// An update that names no databases opens all of them, which must not happen by an oversight.
async fn check_unconfined(
    request: &HttpRequest<'_>,
    name: &str,
    update: &AdminAction,
) -> Result<(), Problem> {
    let users = request.server.backend.users();
    let Some((_, user)) = users.into_iter().find(|(own, _)| own == name) else {
        // The user may have been created through another node a moment ago.
        let trial = AdminRequest { action: update.clone(), dry_run: true, token: request.token() };
        let reply = request.server.request(requests::admin(trial), request.time_left()?).await;
        let reply = reply.map_err(problem_of)?;
        return Err(if reply.status == AdminStatus::UnknownUser {
            Problem::new(ErrorCode::UserAbsent, String::from_utf8_lossy(&reply.body).into_owned())
        } else {
            Problem::new(ErrorCode::NotReady, "this node does not know the user yet: try again")
        });
    };
    let Some(numbers) = document_of(name.to_owned(), &user).databases else { return Ok(()) };
    let detail = format!(
        "{name} is confined to the databases {numbers:?}, and this update would end that: repeat \
         them with --db, or pass --all-databases; over HTTP, list these or all 16 in \"databases\""
    );
    Err(Problem::new(ErrorCode::UnsafeStep, detail))
}

fn invalid(detail: String) -> Problem {
    Problem::new(ErrorCode::BadBody, detail)
}

/// Also notes them in the audit log.
fn rights_of(
    request: &HttpRequest<'_>,
    name: &str,
    document: RightsDocument,
) -> Result<Rights, Problem> {
    let RightsDocument { admin, read, write, databases, beyond_quota } = document;
    if read.len().max(write.len()) > PREFIXES_MAX {
        return Err(invalid(format!(
            "a user can have up to {PREFIXES_MAX} prefixes to read and to write"
        )));
    }
    let listed =
        databases.as_ref().map_or_else(String::new, |numbers| format!(", databases {numbers:?}"));
    let role = if beyond_quota { ", beyond quota" } else { "" };
    request
        .audit(format!("user {name}: admin {admin}, read {read:?}, write {write:?}{listed}{role}"));
    if beyond_quota && write.is_empty() && !admin {
        let detail = "only a user who may write can exceed a quota: add prefixes to read and \
                      write, '' for all keys";
        return Err(invalid(detail.to_owned()));
    }
    let prefixes = |texts: Vec<String>| texts.into_iter().map(Bytes::from).collect();
    let rights = Rights {
        is_admin: admin,
        read: prefixes(read),
        write: prefixes(write),
        databases: DatabaseSet::ALL,
        is_beyond_quota: beyond_quota,
    };
    let Some(numbers) = databases else { return Ok(rights) };
    let detail =
        match numbers.into_iter().map(Space::database).collect::<Option<Vec<_>>>().as_deref() {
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

/// `POST /v1/users/{name}/rotate`
pub(super) async fn rotate(
    request: &HttpRequest<'_>,
    name: &str,
    body: &mut RequestBody,
) -> Result<Response, Problem> {
    let body = request.read_body(body, BODY_BYTES_MAX).await?;
    let RotationDocument { certificate } = if body.is_empty() {
        RotationDocument::default()
    } else {
        JsonBody::decode("credentials", &body)?.parse()?
    };
    let name = decode_segment(name)?;
    let (credentials, token) = new_credentials(certificate.as_deref())?;
    let is_urgent = request.query.switch("now")?.unwrap_or(false);
    let action = AdminAction::RotateToken { name: name.clone(), credentials, is_urgent };
    with_token(admin::run(request, action).await?, &name, token.as_ref())
}

/// `DELETE /v1/users/{name}`
pub(super) async fn delete(request: &HttpRequest<'_>, name: &str) -> Result<Response, Problem> {
    admin::run(request, AdminAction::DeleteUser { name: decode_segment(name)? }).await
}

fn parse_hash(text: &str) -> Result<TokenHash, Problem> {
    let hash = BASE64_STANDARD.decode(text).ok().and_then(|bytes| bytes.try_into().ok());
    hash.map(TokenHash).ok_or_else(|| {
        Problem::new(ErrorCode::BadBody, "invalid hash: expected a SHA-256 in Base64")
    })
}

/// The credentials of a client certificate in PEM, or a new token.
fn new_credentials(certificate: Option<&str>) -> Result<(Credentials, Option<Token>), Problem> {
    if let Some(pem) = certificate {
        // A script may have copied the byte order mark of a file.
        let pem = pem.trim_start_matches('\u{feff}');
        let key = CertificateDer::from_pem_slice(pem.as_bytes())
            .ok()
            .and_then(|certificate| client_key(&certificate));
        let key = key.ok_or_else(|| {
            Problem::new(
                ErrorCode::BadBody,
                "invalid certificate: expected an X.509 v3 certificate in PEM",
            )
        })?;
        return Ok((Credentials::Certificate(key), None));
    }
    let token = random_bytes().map(Token::new);
    let token = token.map_err(|error| {
        Problem::new(ErrorCode::Internal, format!("cannot read /dev/urandom: {error}"))
    })?;
    Ok((Credentials::Token(TokenHash(token.sha256())), Some(token)))
}

/// Only this response has the token. The cluster stores its hash.
fn with_token(response: Response, name: &str, token: Option<&Token>) -> Result<Response, Problem> {
    Ok(match response.status {
        StatusCode::OK => Response::json(
            StatusCode::OK,
            format!("{}\n", json!({"name": name, "token": token.map(Token::as_str)})),
        ),
        _ => response,
    })
}

fn document_of(name: String, User { rights, has_certificate, .. }: &User) -> UserDocument {
    let texts = |prefixes: &[Bytes]| {
        prefixes.iter().map(|prefix| String::from_utf8_lossy(prefix).into_owned()).collect()
    };
    let own = Space::databases().filter(|space| rights.databases.contains(*space));
    UserDocument {
        name,
        admin: rights.is_admin,
        databases: rights.is_confined().then(|| own.map(Space::number).collect()),
        read: texts(&rights.read),
        write: texts(&rights.write),
        beyond_quota: rights.is_beyond_quota,
        certificate: None,
        has_certificate: *has_certificate,
        old_token_ends_ms: None,
        token_hash: None,
        certificate_hash: None,
    }
}
