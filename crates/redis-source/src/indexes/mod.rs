//! Reads the definitions of indexes.

mod arguments;

use crate::Source;
use crate::connection::Connection;
use crate::keyspace::can_select;
use crate::release::Product;
use crate::server::Server;
use arguments::{arguments_of, word};
use bytes::Bytes;
use flotilla_api::printable::escape;
use flotilla_api::redis::Value;
use flotilla_types::Space;
use std::collections::{BTreeMap, BTreeSet};

pub struct IndexDefinition {
    /// Those of `FT.CREATE`.
    pub arguments: Vec<Bytes>,
    pub aliases: Vec<Bytes>,
}

#[derive(Default)]
pub struct Indexes {
    /// By the database and the name.
    pub definitions: BTreeMap<(u32, Bytes), IndexDefinition>,
    /// Each names an index, and the reason why it cannot be copied.
    pub left_out: BTreeSet<String>,
}

impl Source {
    /// Those of the database in the URL, or of all.
    ///
    /// # Errors
    /// If Redis fails.
    pub async fn indexes(&mut self) -> anyhow::Result<Indexes> {
        let chosen = self.address().database;
        let mut all = Indexes::default();
        for indexes in self.on_each_primary(async |server| indexes_of(server, chosen).await).await?
        {
            all.definitions.extend(indexes.definitions);
            all.left_out.extend(indexes.left_out);
        }
        Ok(all)
    }
}

async fn indexes_of(server: &mut Server, chosen: Option<u32>) -> anyhow::Result<Indexes> {
    // Redis indexes only database 0, but lists these indexes in every database.
    let count =
        if server.release.product == Product::Redis { 1 } else { Space::databases().count() };
    let redis = server.connection().await?;
    let mut indexes = Indexes::default();
    for database in 0..count as u32 {
        if chosen.is_some_and(|chosen| chosen != database) || !can_select(redis, database).await? {
            continue;
        }
        redis.queue(&["FT._LIST"]);
        let names = match redis.reply().await? {
            Value::Array(names) => names,
            Value::Error(error) if has_none(redis, &error).await? => break,
            Value::Error(error) => {
                let reason = format!("Redis refused FT._LIST, which needs +ft._list: {error}");
                indexes.left_out.insert(format!("any indexes: {reason}"));
                break;
            }
            _ => {
                indexes.left_out.insert("any indexes: unexpected reply to FT._LIST".to_owned());
                break;
            }
        };
        for name in names.iter().filter_map(word) {
            match definition_of(redis, &name).await? {
                Ok(found) => _ = indexes.definitions.insert((database, name), found),
                Err(reason) => {
                    let name = escape(&name);
                    let line = format!("the index \"{name}\" of database {database}: {reason}");
                    indexes.left_out.insert(line);
                }
            }
        }
    }
    Ok(indexes)
}

/// For a server that has refused `FT._LIST` with this error.
async fn has_none(redis: &mut Connection, error: &str) -> anyhow::Result<bool> {
    let modules = redis.info("modules").await?;
    let has_search = modules.fields().any(|(_, module)| module.starts_with("name=search,"));
    Ok(match modules.field("search_number_of_indexes") {
        Some(count) => count == "0",
        None => !has_search && !error.starts_with("NOPERM"),
    })
}

/// The inner error says why the index cannot be copied.
async fn definition_of(
    redis: &mut Connection,
    name: &[u8],
) -> anyhow::Result<Result<IndexDefinition, String>> {
    let synonyms = list_of(redis, "FT.SYNDUMP", name).await?;
    let aliases = list_of(redis, "FT.ALIASLIST", name).await?;
    redis.queue(&[b"FT.INFO", name]);
    let info = redis.reply().await?;
    let convert = || {
        if !synonyms?.is_empty() {
            return Err("it has synonyms, which Flotilla does not support".to_owned());
        }
        if let Value::Error(error) = &info {
            return Err(format!("Redis refused FT.INFO: {error}"));
        }
        let mut aliases = Vec::from_iter(aliases?.iter().filter_map(word));
        aliases.sort_unstable();
        Ok(IndexDefinition { arguments: arguments_of(&info)?, aliases })
    };
    Ok(convert())
}

/// For the state of an index that `FT.INFO` does not show.
async fn list_of(
    redis: &mut Connection,
    command: &str,
    name: &[u8],
) -> anyhow::Result<Result<Vec<Value>, String>> {
    redis.queue(&[command.as_bytes(), name]);
    Ok(match redis.reply().await? {
        Value::Array(found) => Ok(found),
        Value::Error(error) if error.starts_with("NOPERM") => {
            Err(format!("Redis refused {command}: {error}"))
        }
        // A server without the command does not have the feature, or does not show it.
        _ => Ok(Vec::new()),
    })
}
