//! The commands of indexes (decision 112).
//!
//! | Module | Content |
//! |---|---|
//! | `definitions` | the rows that store the indexes |
//! | `views` | the two rounds that give all shards one moment; the steps on their views |
//! | `evaluation` | repeats a search until it is exact, and merges the results of the shards |
//! | `replies` | `FT.SEARCH` and `FT.INFO` in both protocols |

pub(crate) mod definitions;
mod evaluation;
mod replies;
mod views;

use crate::Session;
use bytes::Bytes;
use definitions::Index;
use evaluation::{COUNT_ALL, Evaluation, FIND_ALL};
use flotilla_api::redis::{OUTCOME_UNKNOWN, Value};
use flotilla_commands::{IndexAction, SearchCommand};
use flotilla_gateway::RequestPermit;
use flotilla_search::{Schema, Search};
use flotilla_types::{KeyAccess, KeyRange};

const READ: &[KeyAccess] = &[KeyAccess::Read];
const READ_AND_WRITE: &[KeyAccess] = &[KeyAccess::Read, KeyAccess::Write];

impl Session<'_> {
    pub(crate) async fn run_search(&mut self, command: SearchCommand) -> Result<Value, Value> {
        let SearchCommand::OnIndex { name, action } = command else {
            return self.list_indexes().await;
        };
        let service = self.service;
        match action {
            IndexAction::Create(words) => {
                let index = Index::new(self.database, name, words)?;
                let _memory = self.admit_index("ft.create", &index.schema, READ_AND_WRITE)?;
                index.create(service).await?;
                Ok(Value::OK)
            }
            IndexAction::Search(words) => {
                let (index, mut memory) = self.load_index("ft.search", name, READ).await?;
                let search = Search::parse(&index.schema, &words).map_err(Value::error)?;
                memory.grow(search.memory_bytes).map_err(|error| service.failure_reply(error))?;
                let results = Evaluation::new(service, &index, &words, &search).search().await?;
                service.admit_reply(replies::results(results, &search, self.protocol))
            }
            IndexAction::Info => {
                let (index, _memory) = self.load_index("ft.info", name, READ).await?;
                let words = COUNT_ALL.map(Bytes::from);
                let search = Search::parse(&index.schema, &words).map_err(Value::error)?;
                let counts = Evaluation::new(service, &index, &words, &search).count().await?;
                Ok(replies::info(&index, counts, self.protocol))
            }
            IndexAction::Drop | IndexAction::DropWithDocuments => {
                let (index, _memory) =
                    self.load_index("ft.dropindex", name, READ_AND_WRITE).await?;
                index.remove(service).await?;
                if action == IndexAction::DropWithDocuments {
                    self.delete_documents(&index).await?;
                }
                Ok(Value::OK)
            }
        }
    }

    /// Only those that the user may search.
    async fn list_indexes(&mut self) -> Result<Value, Value> {
        let mut names = Vec::new();
        let service = self.service;
        let database = self.database;
        let add = |index: Index| {
            if self.may_access(&index.schema, READ) {
                names.push(Value::Bulk(index.name));
            }
        };
        definitions::for_each(database, service, add).await?;
        Ok(Value::Set(names))
    }

    async fn delete_documents(&self, index: &Index) -> Result<(), Value> {
        let words = FIND_ALL.map(Bytes::from);
        let search = Search::parse(&index.schema, &words).map_err(Value::error)?;
        let evaluation = Evaluation::new(self.service, index, &words, &search);
        evaluation.delete_matches(self.relief).await.map_err(|error| match error {
            Value::Error(cause) => Value::Error(format!(
                "{OUTCOME_UNKNOWN} the index is dropped, but some documents may remain ({cause})"
            )),
            other => other,
        })
    }

    async fn load_index(
        &mut self,
        command: &str,
        name: Bytes,
        accesses: &[KeyAccess],
    ) -> Result<(Index, RequestPermit), Value> {
        let index = Index::load(self.database, name, self.service).await?;
        let memory = self.admit_index(command, &index.schema, accesses)?;
        Ok((index, memory))
    }

    /// Checks the rights, and counts the memory of the schema. Call it before the next wait.
    fn admit_index(
        &mut self,
        command: &str,
        schema: &Schema,
        accesses: &[KeyAccess],
    ) -> Result<RequestPermit, Value> {
        if !self.may_access(schema, accesses) {
            let error = "NOPERM No permissions to access all keys under the prefixes of the index";
            return Err(self.user.refuse(command, 403, error));
        }
        let memory = self.service.settings().admission.admit_bytes(schema.memory_bytes);
        memory.map_err(|error| self.service.failure_reply(error))
    }

    fn may_access(&mut self, schema: &Schema, accesses: &[KeyAccess]) -> bool {
        let Some(rights) = self.user.rights() else { return false };
        let mut ranges = schema.prefixes.iter().map(|prefix| KeyRange::of_prefix(prefix));
        ranges.all(|range| accesses.iter().all(|access| rights.allows_names(*access, &range)))
    }
}
