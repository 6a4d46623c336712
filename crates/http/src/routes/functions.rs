//! `/v1/functions`: the libraries of Redis functions, for exports, imports and operators.
//!
//! `NAME@USER` names a library that belongs to one user.

use crate::access::forbidden;
use crate::request::HttpRequest;
use crate::request_body::RequestBody;
use crate::response::{Response, problem_of};
use bytes::Bytes;
use flotilla_api::http::decode_segment;
use flotilla_api::redis::{Protocol, Value};
use flotilla_api::{ErrorCode, Problem};
use flotilla_commands::functions::{
    Catalog, NOT_FOUND, Owner, SOURCE_BYTES_MAX, exists_error, library_name,
};
use flotilla_commands::{CallReply, CallRequest, Caller, ErrorKind};
use flotilla_config::Scripts;
use flotilla_executor::{reply_of, request_of};
use flotilla_gateway::requests;
use flotilla_protocol::request::Failure;
use flotilla_protocol::scan::{PageFill, ScanRequest};
use flotilla_types::{Key, KeyAccess, Outcome, Space};
use hyper::StatusCode;
use serde_json::json;
use std::sync::Arc;

const USER_BYTES_MAX: usize = 63;
/// How often a get starts again because the library was replaced.
const ATTEMPTS_MAX: usize = 8;

/// `GET /v1/functions`
pub(super) async fn list(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    let caller = caller_of(request)?;
    let mut libraries = Vec::new();
    let mut rest = Some(Owner::catalogs());
    while let Some(range) = rest {
        let scan = ScanRequest {
            range,
            reverse: false,
            keys_only: false,
            items_max: 100,
            bytes_max: 1 << 20,
            fill: PageFill::Whole,
        };
        let page = request.submit(requests::scan(scan))?.await.map_err(problem_of)?;
        rest = page.rest;
        for item in page.items {
            let owner = Owner::of_catalog(&item.key).ok_or_else(damaged)?;
            if may_read(&caller, &owner) {
                let catalog = Catalog::decode(owner, item.value.clone()).ok_or_else(damaged)?;
                libraries.extend(describe(&catalog));
            }
        }
    }
    Ok(Response::json(StatusCode::OK, format!("{}\n", json!({"libraries": libraries}))))
}

/// `GET /v1/functions/{library}`
pub(super) async fn get(request: &HttpRequest<'_>, path: &str) -> Result<Response, Problem> {
    let (name, owner) = parse_path(path)?;
    let caller = caller_of(request)?;
    let owners = match owner {
        Some(owner) if may_read(&caller, &owner) => vec![owner],
        Some(_) => return Err(forbidden()),
        // An export must get the shared library, even if its user has one of the same name.
        None => Owner::visible_to(&caller).into_iter().rev().collect(),
    };
    for owner in owners {
        if let Some(code) = read_code(request, &name, &owner).await? {
            return Ok(Response::new(StatusCode::OK, "application/octet-stream", code));
        }
    }
    Err(not_found())
}

async fn read_code(
    request: &HttpRequest<'_>,
    name: &str,
    owner: &Owner,
) -> Result<Option<Bytes>, Problem> {
    for _ in 0..ATTEMPTS_MAX {
        let row = read(request, owner.catalog_key()).await?;
        let catalog = Catalog::decode(owner.clone(), row).ok_or_else(damaged)?;
        let Some(library) = catalog.find(name.as_bytes()) else { return Ok(None) };
        if let Some(code) = read(request, owner.code_key(&library.sha)).await? {
            return Ok(Some(code));
        }
    }
    Err(Problem::new(ErrorCode::Timeout, "the library is replaced faster than it can be read"))
}

/// `PUT /v1/functions/{library}`
pub(super) async fn put(
    request: &HttpRequest<'_>,
    path: &str,
    body: &mut RequestBody,
) -> Result<Response, Problem> {
    let code = request.read_body(body, SOURCE_BYTES_MAX).await?;
    let (name, owner) = parse_path(path)?;
    check_scripts(request)?;
    let declared = library_name(&code).map_err(|error| Problem::new(ErrorCode::BadBody, error))?;
    if declared != name {
        let detail = format!("the code names the library {declared:?}, but the path {name:?}");
        return Err(Problem::new(ErrorCode::BadBody, detail));
    }
    let mut words = vec!["FUNCTION".into(), "LOAD".into()];
    if request.query.switch("replace")?.unwrap_or(true) {
        words.push("REPLACE".into());
    }
    words.push(code);
    change(request, &name, owner, words).await
}

/// `DELETE /v1/functions/{library}`
pub(super) async fn delete(request: &HttpRequest<'_>, path: &str) -> Result<Response, Problem> {
    let (name, owner) = parse_path(path)?;
    // Even with `--scripts off`, an administrator can clean up.
    if !caller_of(request)?.rights.is_admin {
        check_scripts(request)?;
    }
    let words = vec!["FUNCTION".into(), "DELETE".into(), name.clone().into()];
    change(request, &name, owner, words).await
}

/// Without an owner, it changes the same libraries as the caller's Redis connection would.
async fn change(
    request: &HttpRequest<'_>,
    name: &str,
    owner: Option<Owner>,
    words: Vec<Bytes>,
) -> Result<Response, Problem> {
    let own = Owner::of(&caller_of(request)?);
    let owner = owner.unwrap_or_else(|| own.clone());
    if own != Owner::Shared && own != owner {
        return Err(forbidden());
    }
    let manager = Arc::new(owner.manager());
    let mut call = CallRequest::from_words(manager, Space::DEFAULT, Protocol::Resp2, vec![words]);
    call.is_all_or_nothing = true;
    match request.submit(request_of(&call))?.await.and_then(reply_of) {
        Ok(CallReply::Done(_)) => {
            let body = json!({"name": full_name(name, &owner)});
            Ok(Response::json(StatusCode::OK, format!("{body}\n")))
        }
        Ok(CallReply::Refused(ref error @ Value::Error(ref text))) => {
            let (code, detail) = text.split_once(' ').unwrap_or_default();
            Err(match ErrorKind::of(error) {
                _ if *error == exists_error(name) => {
                    Problem::new(ErrorCode::ConditionFailed, detail)
                }
                // A confined user gets `NOPERM` if only a shared library has the name.
                _ if detail == NOT_FOUND || code == "NOPERM" => not_found(),
                Some(ErrorKind::Limit) => Problem::new(ErrorCode::TooLarge, detail),
                Some(ErrorKind::Damaged) => damaged(),
                Some(ErrorKind::NameTaken) => {
                    let advice = "in another library: delete or replace that one first";
                    Problem::new(ErrorCode::BadBody, format!("{detail} {advice}"))
                }
                _ => Problem::new(ErrorCode::BadBody, detail),
            })
        }
        Ok(_) => Ok(Response::failure(Failure::wrong_reply(Outcome::Unknown))),
        Err(failure) => Ok(Response::failure(failure)),
    }
}

/// Loading a library runs its code.
fn check_scripts(request: &HttpRequest<'_>) -> Result<(), Problem> {
    let detail = match request.server.options.scripts {
        Scripts::All => return Ok(()),
        Scripts::Admin if caller_of(request)?.rights.is_admin => return Ok(()),
        Scripts::Admin => "only administrators may change functions here (--scripts admin)",
        Scripts::Off => "functions are switched off here (--scripts off)",
    };
    Err(Problem::new(ErrorCode::Forbidden, detail))
}

fn caller_of(request: &HttpRequest<'_>) -> Result<Caller, Problem> {
    let caller = request.caller.as_ref().ok_or_else(forbidden)?;
    let user = caller.user.as_ref().map_or_default(|(name, _)| name.clone());
    Ok(Caller { user: user.into(), rights: caller.rights.clone(), client: 0 })
}

/// A user who may export all keys also gets all libraries.
fn may_read(caller: &Caller, owner: &Owner) -> bool {
    caller.rights.allows_all_keys(KeyAccess::Read) || Owner::visible_to(caller).contains(owner)
}

/// The user need not exist: an import may come before the users of a new cluster.
fn parse_path(path: &str) -> Result<(String, Option<Owner>), Problem> {
    let full_name = decode_segment(path)?;
    let Some((name, user)) = full_name.split_once('@') else { return Ok((full_name, None)) };
    if !(1..=USER_BYTES_MAX).contains(&user.len()) {
        let detail = format!("invalid user after '@': expected 1 to {USER_BYTES_MAX} bytes");
        return Err(Problem::new(ErrorCode::BadParameter, detail));
    }
    Ok((name.to_owned(), Some(Owner::User(user.to_owned().into()))))
}

fn full_name(name: &str, owner: &Owner) -> String {
    match owner {
        Owner::Shared => name.to_owned(),
        Owner::User(user) => format!("{name}@{}", String::from_utf8_lossy(user)),
    }
}

fn describe(catalog: &Catalog) -> impl Iterator<Item = serde_json::Value> {
    catalog.libraries().iter().map(|library| {
        let functions: Vec<_> = library.functions.iter().map(|function| &function.name).collect();
        json!({"name": full_name(&library.name, catalog.owner()), "functions": functions})
    })
}

async fn read(request: &HttpRequest<'_>, key: Key) -> Result<Option<Bytes>, Problem> {
    let found = request.submit(requests::get(key))?.await.map_err(problem_of)?;
    Ok(found.row.map(|row| row.value))
}

fn not_found() -> Problem {
    Problem::new(ErrorCode::LibraryAbsent, "there is no such library: /v1/functions lists them")
}

fn damaged() -> Problem {
    Problem::new(ErrorCode::Damaged, "a library of functions is damaged: restore a backup")
}
