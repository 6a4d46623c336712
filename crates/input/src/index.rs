//! The line of an export that defines an index.

use crate::record::Record;
use anyhow::{Context, anyhow};
use bytes::Bytes;
use flotilla_api::http::Word;
use flotilla_types::Space;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Index {
    pub space: Space,
    pub name: Bytes,
    /// Those of `FT.CREATE` after the name.
    pub arguments: Vec<Bytes>,
    pub aliases: Vec<Bytes>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    index: Word,
    #[serde(default)]
    db: u8,
    arguments: Vec<Word>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    aliases: Vec<Word>,
}

impl Index {
    /// [`Index::to_json`] starts with it.
    pub const LINE_START: &[u8] = b"{\"index\":";

    /// # Errors
    /// If it is not the line of an index. The arguments are not checked.
    pub fn from_json(json: &[u8]) -> anyhow::Result<Index> {
        let Line { index, db, arguments, aliases } =
            serde_json::from_slice(json).map_err(|error| anyhow!("invalid index: {error}"))?;
        Ok(Index {
            space: Space::database(db).context("invalid `db`: expected 0 to 15")?,
            name: index.0,
            arguments: arguments.into_iter().map(|word| word.0).collect(),
            aliases: aliases.into_iter().map(|word| word.0).collect(),
        })
    }

    pub fn to_json(&self) -> Vec<u8> {
        let line = Line {
            index: Word(self.name.clone()),
            db: self.space.number(),
            arguments: self.arguments.iter().cloned().map(Word).collect(),
            aliases: self.aliases.iter().cloned().map(Word).collect(),
        };
        serde_json::to_vec(&line).expect("all names are text")
    }
}

impl Record {
    /// In the database of the record, which may differ from that of its line.
    pub fn to_index(&self) -> Option<Index> {
        if !self.is_index {
            return None;
        }
        let index = Index::from_json(&self.value).expect("the reader has checked it");
        Some(Index { space: self.space, ..index })
    }
}
