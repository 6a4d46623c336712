//! `PUT` and `DELETE /v1/aliases/{name}`: the same as `FT.ALIASUPDATE` and `FT.ALIASDEL`.

use super::{Indexes, problem, problem_with};
use crate::request::HttpRequest;
use crate::request_body::RequestBody;
use crate::response::Response;
use bytes::Bytes;
use flotilla_api::http::{JsonBody, Word, decode_key};
use flotilla_api::{ErrorCode, Problem};
use flotilla_protocol::status::IndexStatus;
use flotilla_searcher::{Access, Error};
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::json;

const BODY_BYTES_MAX: usize = 8 << 10;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Target {
    index: Word,
}

pub(crate) async fn put(
    request: &HttpRequest<'_>,
    name: &str,
    body: &mut RequestBody,
) -> Result<Response, Problem> {
    let text = request.read_body(body, BODY_BYTES_MAX).await?;
    let Target { index } = JsonBody::decode("alias", &text)?.parse()?;
    change(request, name, Some(index.0)).await
}

pub(crate) async fn delete(request: &HttpRequest<'_>, name: &str) -> Result<Response, Problem> {
    change(request, name, None).await
}

/// Without an index, it deletes the alias.
async fn change(
    request: &HttpRequest<'_>,
    name: &str,
    index: Option<Bytes>,
) -> Result<Response, Problem> {
    let indexes = Indexes::of(request)?;
    let alias = decode_key(name)?.to_bytes();
    let name = IndexStatus::name_of(&alias);
    loop {
        let searcher = indexes.searcher()?;
        let planned = searcher.plan_alias(request.space, alias.clone(), index.clone()).await;
        let change = planned.map_err(|error| match error {
            Error::Exists => {
                Problem::new(ErrorCode::NameTaken, format!("{name:?} is the name of an index"))
            }
            error => problem_with(ErrorCode::BadBody, error),
        })?;
        let admitted = change.indexes().map(|index| indexes.admit(index, Access::Change));
        let _memory: Vec<_> = admitted.collect::<Result<_, _>>()?;
        if index.is_none() && !change.exists() {
            let detail = format!("there is no alias {name:?} in this database");
            return Err(Problem::new(ErrorCode::IndexAbsent, detail));
        }
        let status = if change.exists() { StatusCode::OK } else { StatusCode::CREATED };
        match searcher.change_alias(change).await {
            Ok(()) => {
                let body = json!({"name": name, "index": index.map(Word)});
                return Ok(Response::json(status, format!("{body}\n")));
            }
            Err(Error::Changed) => {}
            Err(Error::Failed(failure)) => return Ok(Response::failure(failure)),
            Err(error) => return Err(problem(error)),
        }
    }
}
