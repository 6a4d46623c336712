//! The commands of indexes. `flotilla-searcher` runs them, and `replies` has the forms of
//! `FT.SEARCH` and `FT.INFO` in both protocols. `aggregations` has the commands with a pipeline,
//! and `cursors` what a node remembers between their reads.

mod aggregations;
mod cursors;
mod replies;

pub(crate) use cursors::Cursors;

use crate::{Service, Session};
use bytes::Bytes;
use flotilla_api::http::TIMEOUT_DEFAULT;
use flotilla_api::printable::escape_controls;
use flotilla_api::redis::{OUTCOME_UNKNOWN, Value};
use flotilla_commands::{IndexAction, SearchCommand};
use flotilla_gateway::RequestPermit;
use flotilla_searcher::{Access, Error, Index, Searcher, Versions};

const CHANGED: &str = "TRYAGAIN the index or its alias kept changing during the command";

impl Service {
    fn searcher(&self) -> Searcher<'_> {
        Searcher {
            node: self.node.clone(),
            admission: &self.settings().admission,
            result_bytes_max: self.settings().call_limits.reply_bytes_max,
            timeout: TIMEOUT_DEFAULT,
            rng: &self.rng,
        }
    }

    fn search_error(&self, error: impl Into<Error>) -> Value {
        match error.into() {
            // It can quote the names that another user has given to fields.
            Error::Refused(message) => Value::error(escape_controls(&message)),
            Error::TooManyResults(bytes_max) => Value::error(format_args!(
                "the results exceed the limit of {bytes_max} bytes: lower LIMIT, use RETURN, or \
                 raise --memory-bytes"
            )),
            // Clients recognize it by different parts of its text.
            Error::Absent(name) => Value::Error(format!(
                "Unknown index name '{}': no such index (not found)",
                escape_controls(&String::from_utf8_lossy(&name))
            )),
            // Clients compare the whole text, so it has no code.
            Error::Exists => Value::Error("Index already exists".to_owned()),
            Error::Changed => Value::Error(CHANGED.to_owned()),
            Error::Failed(failure) => self.failure_reply(failure),
        }
    }
}

impl Session<'_> {
    pub(crate) async fn run_search(&mut self, command: SearchCommand) -> Result<Value, Value> {
        let SearchCommand::OnIndex { name, action } = command else {
            return self.list_indexes().await;
        };
        let deadline = self.service.node.now() + TIMEOUT_DEFAULT;
        loop {
            match self.run_on_index(name.clone(), &action).await {
                Err(Value::Error(text))
                    if text == CHANGED && self.service.node.now() < deadline => {}
                reply => return reply,
            }
        }
    }

    async fn run_on_index(&mut self, name: Bytes, action: &IndexAction) -> Result<Value, Value> {
        let service = self.service;
        let searcher = service.searcher();
        let reply_of = |error: Error| service.search_error(error);
        match action {
            IndexAction::Create(words) => {
                let index =
                    searcher.define(self.database, name, words.clone()).map_err(reply_of)?;
                let _memory = self.admit_index("ft.create", &index, Access::Change)?;
                searcher.create(&index).await.map_err(reply_of)?;
                Ok(Value::OK)
            }
            IndexAction::Alter(words) => {
                let (index, _memory) = self.load_index("ft.alter", name, Access::Change).await?;
                searcher.alter(&index, words).await.map_err(reply_of)?;
                Ok(Value::OK)
            }
            IndexAction::AddAlias(index) => {
                self.change_alias("ft.aliasadd", name, Some(index)).await
            }
            IndexAction::UpdateAlias(index) => {
                self.change_alias("ft.aliasupdate", name, Some(index)).await
            }
            IndexAction::DeleteAlias => self.change_alias("ft.aliasdel", name, None).await,
            IndexAction::ListAliases => {
                let (index, _memory) =
                    self.load_index("ft.aliaslist", name, Access::Search).await?;
                let aliases = index.aliases.iter().cloned().map(Value::Bulk).collect();
                Ok(self.search_reply(|_| Value::Set(aliases)))
            }
            IndexAction::Search(words) => {
                let (index, mut memory) =
                    self.load_index("ft.search", name, Access::Search).await?;
                let statement = searcher.parse(&index, words.clone()).map_err(reply_of)?;
                let search = &statement.search;
                memory.grow(search.memory_bytes).map_err(|error| service.failure_reply(error))?;
                let found = searcher.search(&index, &statement, Versions::Needless);
                let results = found.await.map_err(reply_of)?;
                let reply = self.search_reply(|form| replies::results(results, search, form));
                service.admit_reply(reply)
            }
            IndexAction::Aggregate(words) => self.aggregate(name, words).await,
            IndexAction::Hybrid(words) => self.search_hybrid(name, words).await,
            IndexAction::TagValues(field) => self.list_tags(name, field).await,
            IndexAction::ReadCursor(id, words) => self.read_cursor(name, *id, words).await,
            IndexAction::DeleteCursor(id) => self.delete_cursor(name, *id).await,
            IndexAction::Info => {
                let (index, _memory) = self.load_index("ft.info", name, Access::Search).await?;
                let counts = searcher.count(&index).await.map_err(reply_of)?;
                Ok(self.search_reply(|form| replies::info(&index, counts, form)))
            }
            IndexAction::Drop | IndexAction::DropWithDocuments => {
                let reply_of = |error| match error {
                    // Redis OM for Node.js compares the whole text.
                    Error::Absent(_) => Value::Error("Unknown Index name".to_owned()),
                    error => reply_of(error),
                };
                let index = searcher.load(self.database, name).await.map_err(reply_of)?;
                let _memory = self.admit_index("ft.dropindex", &index, Access::Change)?;
                searcher.remove(&index).await.map_err(reply_of)?;
                if *action == IndexAction::DropWithDocuments {
                    self.delete_documents(&index).await?;
                }
                Ok(Value::OK)
            }
        }
    }

    /// Without an index, it deletes the alias.
    async fn change_alias(
        &mut self,
        command: &str,
        alias: Bytes,
        index: Option<&Bytes>,
    ) -> Result<Value, Value> {
        let service = self.service;
        let searcher = service.searcher();
        let planned = searcher.plan_alias(self.database, alias, index.cloned()).await;
        let change = planned.map_err(|error| match error {
            Error::Exists => Value::Error("Alias conflicts with an existing index name".to_owned()),
            error => service.search_error(error),
        })?;
        let admit = |index| self.admit_index(command, index, Access::Change);
        let _memory: Vec<_> = change.indexes().map(admit).collect::<Result<_, _>>()?;
        // Clients compare these texts, so they have no code.
        match (command, change.exists()) {
            ("ft.aliasadd", true) => return Err(Value::Error("Alias already exists".to_owned())),
            ("ft.aliasdel", false) => return Err(Value::Error("Alias does not exist".to_owned())),
            _ => {}
        }
        searcher.change_alias(change).await.map_err(|error| service.search_error(error))?;
        Ok(Value::OK)
    }

    /// Only those that the user may search.
    async fn list_indexes(&mut self) -> Result<Value, Value> {
        let mut names = Vec::new();
        let service = self.service;
        let database = self.database;
        let add = |index: Index| {
            if self.may_access(&index, Access::Search) {
                names.push(Value::Bulk(index.name.clone()));
            }
        };
        let listed = service.searcher().for_each(database, add).await;
        listed.map_err(|error| service.search_error(error))?;
        Ok(self.search_reply(|_| Value::Set(names)))
    }

    async fn delete_documents(&self, index: &Index) -> Result<(), Value> {
        let deleted = self.service.searcher().delete_documents(index, self.relief).await;
        deleted.map_err(|error| match self.service.search_error(error) {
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
        access: Access,
    ) -> Result<(Index, RequestPermit), Value> {
        let loaded = self.service.searcher().load(self.database, name).await;
        let index = loaded.map_err(|error| self.service.search_error(error))?;
        let memory = self.admit_index(command, &index, access)?;
        Ok((index, memory))
    }

    /// Checks the rights, and counts the memory of the schema. Call it before the next wait.
    fn admit_index(
        &mut self,
        command: &str,
        index: &Index,
        access: Access,
    ) -> Result<RequestPermit, Value> {
        if !self.may_access(index, access) {
            let error = "NOPERM No permissions to access all keys under the prefixes of the index";
            return Err(self.user.refuse(command, 403, error));
        }
        let memory = self.service.settings().admission.admit_bytes(index.schema.memory_bytes);
        memory.map_err(|error| self.service.failure_reply(error))
    }

    fn may_access(&mut self, index: &Index, access: Access) -> bool {
        self.user.rights().is_some_and(|rights| index.allows(access, rights))
    }
}
