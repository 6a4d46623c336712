//! Lists, creates and drops the indexes of a cluster.

use anyhow::Context;
use bytes::Bytes;
use flotilla_api::ErrorCode;
use flotilla_api::http::{Word, encode_segment};
use flotilla_api::printable::escape;
use flotilla_client::{Client, Method, Request, Response, Retry};
use flotilla_input::Index;
use flotilla_search::Definition;
use flotilla_types::Space;
use flotilla_types::index::IndexId;
use serde::Deserialize;
use std::time::Duration;

pub(crate) struct ClusterIndexes {
    pub(crate) client: Client,
    pub(crate) retry_for: Duration,
}

#[derive(Deserialize)]
struct List {
    indexes: Vec<Listed>,
}

#[derive(Deserialize)]
struct Listed {
    name: Word,
    exact_name: Option<Word>,
    /// A node of 0.7.0 lacks them.
    arguments: Option<Vec<Word>>,
    #[serde(default)]
    aliases: Vec<Word>,
}

/// The line for an index that cannot be copied.
pub(crate) fn left_out(space: Space, name: &[u8], reason: impl std::fmt::Display) -> String {
    format!("the index \"{}\" of database {}: {reason}", escape(name), space.number())
}

/// The error is the line for an index that this release would refuse.
pub(crate) fn check(Index { space, name, arguments, .. }: &Index) -> Result<(), String> {
    let parsed = Definition::new(IndexId(0), *space, name.clone(), arguments.clone());
    parsed.map(drop).map_err(|error| left_out(*space, name, error))
}

impl ClusterIndexes {
    /// An inner error is the line for an index that cannot be copied.
    pub(crate) async fn list(&self, space: Space) -> anyhow::Result<Vec<Result<Index, String>>> {
        let request = Request::new(Method::GET, "/v1/indexes").in_database(space);
        let body = self.send(&request).await?.into_success()?.body;
        let list: List = serde_json::from_slice(&body).context("invalid response")?;
        let convert = |Listed { name, exact_name, arguments, aliases }| {
            let Word(name) = exact_name.unwrap_or(name);
            let reason = "this node does not show all its options: upgrade it, or export a backup";
            let arguments = arguments.ok_or_else(|| left_out(space, &name, reason))?;
            let [arguments, aliases] =
                [arguments, aliases].map(|all| all.into_iter().map(|word| word.0).collect());
            Ok(Index { space, name, arguments, aliases })
        };
        Ok(list.indexes.into_iter().map(convert).collect())
    }

    /// The status is 200 if it exists with the same definition.
    pub(crate) async fn create(&self, index: &Index) -> anyhow::Result<Response> {
        let arguments = Vec::from_iter(index.arguments.iter().cloned().map(Word));
        let body = serde_json::json!({"arguments": arguments}).to_string();
        self.send(&request_for(Method::PUT, index).body(body)).await
    }

    /// Whether an index or an alias has this name.
    pub(crate) async fn has_name(&self, space: Space, name: &[u8]) -> anyhow::Result<bool> {
        let request = Request::new(Method::GET, format!("/v1/indexes/{}", encode_segment(name)));
        Ok(!has_code(&self.send(&request.in_database(space)).await?, ErrorCode::IndexAbsent))
    }

    /// Those that the index with this name has in the cluster.
    pub(crate) async fn aliases_of(&self, index: &Index) -> anyhow::Result<Vec<Bytes>> {
        let mut listed = self.list(index.space).await?.into_iter().flatten();
        Ok(listed.find(|own| own.name == index.name).map_or_default(|own| own.aliases))
    }

    /// It need not exist.
    pub(crate) async fn remove_alias(&self, space: Space, alias: &[u8]) -> anyhow::Result<()> {
        let path = format!("/v1/aliases/{}", encode_segment(alias));
        let response = self.send(&Request::new(Method::DELETE, path).in_database(space)).await?;
        if !has_code(&response, ErrorCode::IndexAbsent) {
            response.into_success()?;
        }
        Ok(())
    }

    pub(crate) async fn set_alias(&self, alias: &[u8], index: &Index) -> anyhow::Result<Response> {
        let body = serde_json::json!({"index": Word(index.name.clone())}).to_string();
        let request = Request::new(Method::PUT, format!("/v1/aliases/{}", encode_segment(alias)));
        self.send(&request.in_database(index.space).body(body)).await
    }

    /// It need not exist, and an alias with its name stays.
    pub(crate) async fn remove(&self, index: &Index) -> anyhow::Result<()> {
        let response = self.send(&request_for(Method::DELETE, index)).await?;
        if !has_code(&response, ErrorCode::IndexAbsent)
            && !has_code(&response, ErrorCode::NameTaken)
        {
            response.into_success()?;
        }
        Ok(())
    }

    async fn send(&self, request: &Request) -> anyhow::Result<Response> {
        Ok(Retry::new(self.retry_for).send(&self.client, request).await?)
    }
}

pub(crate) fn has_code(response: &Response, code: ErrorCode) -> bool {
    response.problem().is_some_and(|problem| problem.code == code.as_str())
}

fn request_for(method: Method, index: &Index) -> Request {
    let path = format!("/v1/indexes/{}", encode_segment(&index.name));
    Request::new(method, path).in_database(index.space)
}
