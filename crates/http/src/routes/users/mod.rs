//! `/v1/users`, `/v1/rights` and `/v1/acl`: the users, their rights and their credentials.

mod documents;

use super::admin;
use crate::backend::Backend;
use crate::request::HttpRequest;
use crate::request_body::RequestBody;
use crate::response::{Response, problem_of};
use bytes::Bytes;
use documents::{
    PasswordsDocument, RightsDocument, RotationDocument, UserDocument, invalid, parse_issuer,
};
use flotilla_api::http::{JsonBody, Word, decode_segment};
use flotilla_api::{ErrorCode, Problem, Token, text};
use flotilla_commands::acl::{self, DEFAULT_USER, UserRules};
use flotilla_gateway::requests;
use flotilla_host::random::random_bytes;
use flotilla_listener::user_editor::{Edit, EditError, UserEditor};
use flotilla_network::tls::client_key;
use flotilla_protocol::access::{Rights, TokenHash};
use flotilla_protocol::admin::{AdminAction, AdminRequest, AdminStatus, Credentials};
use flotilla_protocol::user::User;
use flotilla_types::Space;
use hyper::StatusCode;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::json;

const BODY_BYTES_MAX: usize = 128 << 10;
const FILE_BYTES_MAX: usize = 512 << 10;

/// `GET /v1/users`
pub(super) fn list(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    let backend = &*request.server.backend;
    if admin::is_set(request, "hashes")? {
        return Ok(Response::json(StatusCode::OK, list_with_hashes(backend)));
    }
    let now = request.gateway().time();
    let users = backend.users();
    let documents = users.iter().map(|(name, user)| UserDocument::for_people(name, user, now));
    let json = serde_json::to_vec(&Vec::from_iter(documents)).expect("text is JSON");
    Ok(Response::json(StatusCode::OK, json))
}

/// `GET /v1/rights`: the keys that the caller may use, so that a tool can begin there.
pub(super) fn own_rights(request: &HttpRequest<'_>) -> Response {
    let none = Rights::default();
    let rights = request.caller.as_ref().map_or(&none, |caller| &caller.rights);
    let [read, write] = [&rights.read, &rights.write].map(|prefixes| match rights.is_admin {
        true => vec![Word(Bytes::new())],
        false => prefixes.iter().cloned().map(Word).collect(),
    });
    let databases = Space::databases().filter(|own| rights.databases.contains(*own));
    let databases = Vec::from_iter(databases.map(Space::number));
    let body = json!({"read": read, "write": write, "databases": databases});
    Response::json(StatusCode::OK, format!("{body}\n"))
}

/// The users as backups store them.
pub(super) fn list_with_hashes(backend: &dyn Backend) -> Vec<u8> {
    let users = backend.users();
    let documents = users.iter().map(|(name, user)| UserDocument::for_backups(name, user));
    serde_json::to_vec(&Vec::from_iter(documents)).expect("text is JSON")
}

/// `POST /v1/users`
pub(super) async fn create(
    request: &HttpRequest<'_>,
    body: &mut RequestBody,
) -> Result<Response, Problem> {
    let body = request.read_body(body, BODY_BYTES_MAX).await?;
    let document: UserDocument = JsonBody::decode("user", &body)?.parse()?;
    let name = acl::check_name(document.name.as_bytes()).map_err(invalid)?;
    let rights = rights_of(request, &name, document.rights())?;
    let password = document.password()?;
    let mut user = User { rights, ..document.stored_credentials()? };
    let mut token = None;
    let needs_token = user.token.is_none() && password.is_none() && !document.has_passwords();
    if needs_token || document.certificate.is_some() {
        let credentials;
        (credentials, token) = new_credentials(document.certificate.as_deref())?;
        user.token = Some(credentials.hash());
        user.has_certificate = token.is_none();
    }
    let response = match user.token {
        Some(hash) if !user.is_extended() && password.is_none() => {
            let kind =
                if user.has_certificate { Credentials::Certificate } else { Credentials::Token };
            let User { rights, .. } = user;
            let action =
                AdminAction::CreateUser { name: name.clone(), rights, credentials: kind(hash) };
            admin::run(request, action).await?
        }
        _ => {
            edit_one(request, Edit::Insert { name: name.clone(), user: Box::new(user), password })
                .await?
        }
    };
    with_token(response, &name, token.as_ref())
}

/// `POST /v1/users/{name}/passwords`
pub(super) async fn set_passwords(
    request: &HttpRequest<'_>,
    name: &str,
    body: &mut RequestBody,
) -> Result<Response, Problem> {
    let body = request.read_body(body, BODY_BYTES_MAX).await?;
    let document: PasswordsDocument = JsonBody::decode("passwords", &body)?.parse()?;
    let rules = UserRules { name: decode_segment(name)?, rules: document.rules()? };
    edit_one(request, Edit::Passwords { rules, is_urgent: admin::is_set(request, "now")? }).await
}

/// `POST /v1/acl`
pub(super) async fn import(
    request: &HttpRequest<'_>,
    body: &mut RequestBody,
) -> Result<Response, Problem> {
    let body = request.read_body(body, FILE_BYTES_MAX).await?;
    let text = text::decode(&body).map_err(|error| invalid(format!("invalid file: {error}")))?;
    let users = acl::parse_file(&text).map_err(invalid)?;
    if users.is_empty() {
        return Err(invalid("the file has no users: expected lines of user NAME RULE...".into()));
    }
    let names = Vec::from_iter(users.iter().map(|user| user.name.clone()));
    request.audit(format!("users {names:?}"));
    let replaces = admin::is_set(request, "replace")?;
    let edits =
        Vec::from_iter(users.into_iter().map(if replaces { Edit::Replace } else { Edit::Create }));
    match edit(request, &edits).await {
        Ok(_) => {}
        Err(EditError::Exists(name)) => {
            let detail = format!(
                "user {name} exists with other passwords or rules: delete its line, or pass \
                 --replace, or replace=true over HTTP"
            );
            return Err(Problem::new(ErrorCode::NameTaken, detail));
        }
        Err(error) => return refusal(error),
    }
    let result = json!({"users": names, "warnings": import_warnings(request, &names)});
    Ok(Response::json(StatusCode::OK, format!("{result}\n")))
}

/// Where the result differs from what the file means to Redis.
fn import_warnings(request: &HttpRequest<'_>, names: &[String]) -> Vec<String> {
    let users = request.server.backend.users();
    let mut warnings = Vec::new();
    for (name, user) in users.iter().filter(|(name, _)| names.contains(name)) {
        let lacked = acl::lacked_commands(&user.rights);
        if !lacked.is_empty() {
            warnings.push(format!(
                "user {name} is not an administrator, so it lacks the admin parts of {}: \
                 those need ~* &* +@all",
                lacked.join(", ")
            ));
        }
    }
    let options = &request.server.options;
    let is_open = options.trusts_other_users && !options.require_credentials;
    if is_open && names.iter().any(|name| name == DEFAULT_USER) {
        let warning = "this node runs with --insecure, so HTTP clients without credentials keep \
                       all rights: add --require-credentials";
        warnings.push(warning.to_owned());
    }
    warnings
}

async fn edit(request: &HttpRequest<'_>, edits: &[Edit]) -> Result<usize, EditError> {
    let editor = UserEditor {
        node: &*request.gateway(),
        users: &*request.server.backend,
        passwords: &request.server.options.passwords,
        token: request.token(),
    };
    editor.apply(edits).await
}

async fn edit_one(request: &HttpRequest<'_>, one: Edit) -> Result<Response, Problem> {
    edit(request, &[one]).await.map_or_else(refusal, |_| Ok(Response::json(StatusCode::OK, "{}\n")))
}

fn refusal(error: EditError) -> Result<Response, Problem> {
    let code = match error {
        EditError::Failed(failure) => return Ok(Response::failure(failure)),
        EditError::Invalid { .. } => ErrorCode::BadBody,
        EditError::UnknownUser(_) => ErrorCode::UserAbsent,
        EditError::Exists(_) => ErrorCode::NameTaken,
        EditError::Stale(_) => ErrorCode::NotReady,
        EditError::Refused(_) => ErrorCode::UnsafeStep,
        EditError::Hash(_) => ErrorCode::Internal,
    };
    Err(Problem::new(code, error.to_string()))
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
    let Some(user) = users.get(name) else {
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
    let Some(numbers) = documents::database_numbers(&user.rights) else { return Ok(()) };
    let detail = format!(
        "{name} is confined to the databases {numbers:?}, and this update would end that: repeat \
         them with --db, or pass --all-databases; over HTTP, list these or all 16 in \"databases\""
    );
    Err(Problem::new(ErrorCode::UnsafeStep, detail))
}

/// Also notes them in the audit log.
fn rights_of(
    request: &HttpRequest<'_>,
    name: &str,
    document: RightsDocument,
) -> Result<Rights, Problem> {
    request.audit(format!("user {name}: {document}"));
    document.parse()
}

/// `POST /v1/users/{name}/rotate`
pub(super) async fn rotate(
    request: &HttpRequest<'_>,
    name: &str,
    body: &mut RequestBody,
) -> Result<Response, Problem> {
    let body = request.read_body(body, BODY_BYTES_MAX).await?;
    let RotationDocument { certificate, certificate_authority, certificate_name } =
        if body.is_empty() {
            RotationDocument::default()
        } else {
            JsonBody::decode("credentials", &body)?.parse()?
        };
    let name = decode_segment(name)?;
    let is_urgent = admin::is_set(request, "now")?;
    if let Some(issuer) =
        parse_issuer(certificate_authority.as_deref(), certificate_name.as_deref())?
    {
        if certificate.is_some() {
            return Err(invalid("give only one of certificate and certificate_authority".into()));
        }
        let edit = Edit::Issuer { name: name.clone(), issuer, is_urgent };
        return with_token(edit_one(request, edit).await?, &name, None);
    }
    let (credentials, token) = new_credentials(certificate.as_deref())?;
    let action = AdminAction::RotateToken { name: name.clone(), credentials, is_urgent };
    with_token(admin::run(request, action).await?, &name, token.as_ref())
}

/// `DELETE /v1/users/{name}`
pub(super) async fn delete(request: &HttpRequest<'_>, name: &str) -> Result<Response, Problem> {
    admin::run(request, AdminAction::DeleteUser { name: decode_segment(name)? }).await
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
