//! `/v1/indexes`: the same indexes and searches as `FT.CREATE` and `FT.SEARCH` have.
//!
//! `definition` and `search` translate JSON into the words of those commands, and back.

pub(super) mod aliases;
mod definition;
pub(super) mod metrics;
mod search;
pub(super) mod visibility;

pub(crate) use search::PARAMETERS as SEARCH_PARAMETERS;
pub(super) use search::{get as search, post as search_with_body};

use crate::access::forbidden;
use crate::request::HttpRequest;
use crate::request_body::RequestBody;
use crate::response::{Response, problem_of};
use flotilla_api::http::{Word, decode_key};
use flotilla_api::{ErrorCode, Problem};
use flotilla_commands::CallLimits;
use flotilla_gateway::RequestPermit;
use flotilla_host::random::random_bytes;
use flotilla_protocol::request::Failure;
use flotilla_protocol::status::IndexStatus;
use flotilla_search::Definition;
use flotilla_search::limits::DEFINITION_BYTES_MAX;
use flotilla_searcher::{Access, Error, Index, Searcher};
use flotilla_types::Rng;
use hyper::StatusCode;
use serde_json::{Value, json};
use std::cell::RefCell;

/// A request for indexes.
struct Indexes<'a> {
    request: &'a HttpRequest<'a>,
    rng: RefCell<Rng>,
}

/// `GET /v1/indexes`
pub(super) async fn list(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    let mut listed = Vec::new();
    let indexes = Indexes::of(request)?;
    let add = |index: Index| {
        if indexes.allows(&index, Access::Search) {
            listed.push(describe(&index).to_string());
        }
    };
    indexes.searcher()?.for_each(request.space, add).await.map_err(problem)?;
    json_response(request, format!("{{\"indexes\":[{}]}}\n", listed.join(",")).into_bytes())
}

/// `GET /v1/indexes/{name}`
pub(super) async fn get(request: &HttpRequest<'_>, name: &str) -> Result<Response, Problem> {
    let indexes = Indexes::of(request)?;
    let (index, _memory) = indexes.load(name, Access::Search).await?;
    let counts = indexes.searcher()?.count(&index).await.map_err(problem)?;
    let mut body = describe(&index);
    body["documents"] = counts.matches.into();
    body["rejected"] = counts.rejected.into();
    body["backfill_percent"] = counts.backfill_percent().into();
    if let Some(one) = counts.rejection {
        let key = IndexStatus::name_of(one.key.as_bytes());
        body["rejected_example"] = json!({"key": key, "cause": one.cause});
    }
    Ok(Response::json(StatusCode::OK, format!("{body}\n")))
}

/// `PUT /v1/indexes/{name}`. It succeeds if the index exists with the same definition.
pub(super) async fn put(
    request: &HttpRequest<'_>,
    name: &str,
    body: &mut RequestBody,
) -> Result<Response, Problem> {
    let text = request.read_body(body, DEFINITION_BYTES_MAX).await?;
    let indexes = Indexes::of(request)?;
    let searcher = indexes.searcher()?;
    let name = decode_key(name)?.to_bytes();
    let index = searcher.define(request.space, name, definition::parse(&text)?);
    let index = index.map_err(|error| problem_with(ErrorCode::BadBody, error))?;
    let _memory = indexes.admit(&index, Access::Change)?;
    let status = match searcher.create(&index).await {
        Ok(()) => StatusCode::CREATED,
        Err(Error::Exists) => match searcher.load(request.space, index.name.clone()).await {
            Ok(existing) if definition::is_same(&existing.schema, &index.schema) => StatusCode::OK,
            Ok(existing) if existing.alias.is_some() => {
                let target = IndexStatus::name_of(&existing.name);
                let detail = format!("this is an alias of {target:?}: choose another name");
                return Err(Problem::new(ErrorCode::NameTaken, detail));
            }
            Ok(_) | Err(Error::Absent(_)) => return Err(problem(Error::Exists)),
            Err(error) => return Err(problem(error)),
        },
        Err(Error::Failed(failure)) => return Ok(Response::failure(failure)),
        Err(error) => return Err(problem_with(ErrorCode::TooLarge, error)),
    };
    Ok(Response::json(status, format!("{}\n", describe(&index))))
}

/// `POST /v1/indexes/{name}/fields`
pub(super) async fn add_fields(
    request: &HttpRequest<'_>,
    name: &str,
    body: &mut RequestBody,
) -> Result<Response, Problem> {
    let text = request.read_body(body, DEFINITION_BYTES_MAX).await?;
    let indexes = Indexes::of(request)?;
    loop {
        let (index, _memory) = indexes.load(name, Access::Change).await?;
        let added = definition::parse_added(&text, &index.schema)?;
        match indexes.searcher()?.alter(&index, &added).await {
            Ok(new) => return Ok(Response::json(StatusCode::OK, format!("{}\n", describe(&new)))),
            Err(Error::Changed) => {}
            Err(Error::Failed(failure)) => return Ok(Response::failure(failure)),
            Err(error) => return Err(problem_with(ErrorCode::BadBody, error)),
        }
    }
}

/// `DELETE /v1/indexes/{name}`. The keys stay.
pub(super) async fn delete(request: &HttpRequest<'_>, name: &str) -> Result<Response, Problem> {
    let indexes = Indexes::of(request)?;
    loop {
        let (index, _memory) = indexes.load(name, Access::Change).await?;
        if let Some(alias) = &index.alias {
            let [alias, name] = [alias, &index.name].map(|name| IndexStatus::name_of(name));
            let detail = format!("{alias:?} is an alias: delete it, or drop the index {name:?}");
            return Err(Problem::new(ErrorCode::NameTaken, detail));
        }
        match indexes.searcher()?.remove(&index).await {
            Ok(()) => return Ok(Response::json(StatusCode::OK, format!("{}\n", describe(&index)))),
            Err(Error::Changed) => {}
            Err(Error::Failed(failure)) => return Ok(Response::failure(failure)),
            Err(error) => return Err(problem(error)),
        }
    }
}

impl<'a> Indexes<'a> {
    fn of(request: &'a HttpRequest<'a>) -> Result<Indexes<'a>, Problem> {
        let seed =
            random_bytes().map_err(|error| Problem::new(ErrorCode::Internal, error.to_string()))?;
        Ok(Indexes { request, rng: RefCell::new(Rng::new(u64::from_le_bytes(seed))) })
    }

    /// It fails when the time of the request is over, which ends the loops over a changing index.
    fn searcher(&self) -> Result<Searcher<'_>, Problem> {
        let server = self.request.server;
        let options = &server.options;
        let limits = CallLimits::within(options.memory.total_bytes, options.value_bytes_max);
        Ok(Searcher {
            node: self.request.gateway(),
            admission: &server.admission,
            result_bytes_max: limits.reply_bytes_max,
            timeout: self.request.time_left()?,
            rng: &self.rng,
        })
    }

    async fn load(&self, name: &str, access: Access) -> Result<(Index, RequestPermit), Problem> {
        let name = decode_key(name)?.to_bytes();
        let index = self.searcher()?.load(self.request.space, name).await.map_err(problem)?;
        let memory = self.admit(&index, access)?;
        Ok((index, memory))
    }

    /// Checks the rights, and counts the memory of the schema. Call it before the next wait.
    fn admit(&self, index: &Index, access: Access) -> Result<RequestPermit, Problem> {
        if !self.allows(index, access) {
            return Err(forbidden());
        }
        self.request.server.admission.admit_bytes(index.schema.memory_bytes).map_err(problem_of)
    }

    fn allows(&self, index: &Index, access: Access) -> bool {
        self.request.caller.as_ref().is_some_and(|caller| index.allows(access, &caller.rights))
    }
}

fn describe(index: &Definition) -> Value {
    let name = IndexStatus::name_of(&index.name);
    let definition = definition::describe(&index.schema);
    let arguments = Vec::from_iter(index.words.iter().cloned().map(Word));
    let mut body = json!({"name": name, "definition": definition, "arguments": arguments});
    if name.as_bytes() != index.name {
        body["exact_name"] = json!(Word(index.name.clone()));
    }
    if !index.aliases.is_empty() {
        body["aliases"] = json!(Vec::from_iter(index.aliases.iter().cloned().map(Word)));
    }
    body
}

/// It counts until the client has read it.
fn json_response(request: &HttpRequest<'_>, body: Vec<u8>) -> Result<Response, Problem> {
    let space = request.server.unread.responses.reserve(body.len());
    let space = space.ok_or_else(|| problem_of(Failure::too_many_unread()))?;
    let mut pieces = flotilla_api::http::Pieces::default();
    *pieces.text() = body;
    Ok(Response::json_pieces(pieces, space))
}

fn problem(error: Error) -> Problem {
    problem_with(ErrorCode::BadQuery, error)
}

/// `refusal` is the code for input that the searcher has refused.
fn problem_with(refusal: ErrorCode, error: Error) -> Problem {
    match error {
        Error::Refused(detail) => Problem::new(refusal, detail),
        Error::TooManyResults(bytes_max) => {
            let detail = format!(
                "the results exceed the limit of {bytes_max} bytes: lower the limit, or ask for \
                 keys only"
            );
            Problem::new(ErrorCode::TooLarge, detail)
        }
        Error::Absent(name) => {
            let name = IndexStatus::name_of(&name);
            let detail = format!("there is no index {name:?} in this database");
            Problem::new(ErrorCode::IndexAbsent, detail)
        }
        Error::Exists => {
            let detail = "an index with this name has another definition: drop it first";
            Problem::new(ErrorCode::NameTaken, detail)
        }
        Error::Changed => Problem::new(ErrorCode::Timeout, "the alias kept moving: try again"),
        Error::Failed(failure) => problem_of(failure),
    }
}
