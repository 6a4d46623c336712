//! Reads the libraries of functions.

use crate::Source;
use crate::connection::field;
use crate::server::Server;
use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use flotilla_api::printable::escape;
use flotilla_api::redis::Value;
use std::collections::BTreeMap;

/// The code for each name.
pub type Libraries = BTreeMap<Bytes, Bytes>;

impl Source {
    /// # Errors
    /// If Redis hides its libraries, or two primaries have different code for one name.
    pub async fn libraries(&mut self) -> anyhow::Result<Libraries> {
        let mut all = Libraries::new();
        for (name, code) in self.on_each_primary(libraries_of).await?.into_iter().flatten() {
            ensure!(
                all.get(&name).is_none_or(|other| *other == code),
                "the primaries have different versions of the library \"{}\"",
                escape(&name)
            );
            all.insert(name, code);
        }
        Ok(all)
    }
}

async fn libraries_of(server: &mut Server) -> anyhow::Result<Libraries> {
    let redis = server.connection().await?;
    redis.queue(&["FUNCTION", "LIST", "WITHCODE"]);
    match redis.reply().await? {
        Value::Array(libraries) => {
            let libraries: Option<Libraries> = libraries.iter().map(name_and_code).collect();
            libraries.context("unexpected reply to FUNCTION LIST")
        }
        Value::Error(error) => {
            // Before Redis 7, both the command and this figure are unknown.
            let has_none = match redis.info("memory").await?.field("number_of_libraries") {
                Some(count) => count == "0",
                None => !error.starts_with("NOPERM"),
            };
            ensure!(has_none, "Redis refused FUNCTION LIST, which needs +function|list: {error}");
            Ok(Libraries::new())
        }
        _ => bail!("unexpected reply to FUNCTION LIST"),
    }
}

fn name_and_code(library: &Value) -> Option<(Bytes, Bytes)> {
    Some((field(library, "library_name")?.clone(), field(library, "library_code")?.clone()))
}
