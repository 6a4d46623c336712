//! `FT.AGGREGATE` with its cursors, `FT.HYBRID` and `FT.TAGVALS`, and the forms of their replies.

use super::cursors::Cursor;
use crate::Session;
use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value};
use flotilla_gateway::RequestPermit;
use flotilla_search::aggregate::{self, Aggregation, Bookmark, Page, Table};
use flotilla_searcher::{Access, Error, Facets, Index};

/// JavaScript reads larger integers inexactly.
const CURSOR_ID_MAX: u64 = (1 << 53) - 1;

impl Session<'_> {
    pub(super) async fn aggregate(&mut self, name: Bytes, words: &[Bytes]) -> Result<Value, Value> {
        let (index, mut memory) = self.load_for_aggregation("ft.aggregate", name).await?;
        let aggregation = self.admit(Aggregation::parse(&index.schema, words), &mut memory)?;
        let Some(options) = aggregation.cursor else {
            let table = self.run_pipeline(&index, &aggregation, None).await?;
            return self.service.admit_reply(self.search_reply(|form| rows(table, form)));
        };
        // The words share their memory with the connection's buffer.
        let words = words.iter().map(|word| Bytes::copy_from_slice(word)).collect();
        let id = 1 + self.service.rng.borrow_mut().below(CURSOR_ID_MAX);
        let cursor = Cursor { words, options, bookmark: Bookmark::default() };
        self.advance(&index, &aggregation, id, cursor).await
    }

    pub(super) async fn read_cursor(
        &mut self,
        name: Bytes,
        id: u64,
        words: &[Bytes],
    ) -> Result<Value, Value> {
        let (index, mut memory) = self.load_for_aggregation("ft.cursor", name).await?;
        let service = self.service;
        let cursor = service.shared.cursors.get(index.id, id, service.node.now());
        let mut cursor = cursor.ok_or_else(|| {
            let cause = "it has ended, was idle for too long, or belongs to another node";
            Value::error(format_args!("Cursor not found, id: {id}: {cause}"))
        })?;
        cursor.options.change(words).map_err(|error| service.search_error(error))?;
        let aggregation =
            self.admit(Aggregation::parse(&index.schema, &cursor.words), &mut memory)?;
        self.advance(&index, &aggregation, id, cursor).await
    }

    pub(super) async fn delete_cursor(&mut self, name: Bytes, id: u64) -> Result<Value, Value> {
        let (index, _memory) = self.load_index("ft.cursor", name, Access::Search).await?;
        let existed = self.service.shared.cursors.remove(index.id, id, self.service.node.now());
        if existed { Ok(Value::OK) } else { Err(Value::error("Cursor does not exist")) }
    }

    pub(super) async fn search_hybrid(
        &mut self,
        name: Bytes,
        words: &[Bytes],
    ) -> Result<Value, Value> {
        let began = self.service.node.now();
        let (index, mut memory) = self.load_for_aggregation("ft.hybrid", name).await?;
        let aggregation =
            self.admit(Aggregation::parse_hybrid(&index.schema, words), &mut memory)?;
        let Table { total, rows, .. } = self.run_pipeline(&index, &aggregation, None).await?;
        let ms = 1e3 * self.service.node.now().saturating_since(began).as_secs_f64();
        self.service.admit_reply(Value::Map(vec![
            ("total_results", Value::Integer(total as i64)),
            ("results", Value::Array(rows.into_iter().map(pairs).collect())),
            ("warnings", Value::Array(Vec::new())),
            ("execution_time", Value::Double(ms)),
        ]))
    }

    pub(super) async fn list_tags(&mut self, name: Bytes, field: &[u8]) -> Result<Value, Value> {
        let (index, _memory) = self.load_for_aggregation("ft.tagvals", name).await?;
        let searcher = self.service.searcher();
        let counted = async {
            let fields = vec![index.schema.tag_field(field)?];
            let statement = searcher.parse(&index, vec!["*".into()])?;
            searcher.browse(&index, None, Some(&Facets { statement, fields })).await
        };
        let (_, counts) = counted.await.map_err(|error: Error| self.service.search_error(error))?;
        let tags = counts.into_iter().flatten().map(|(tag, _)| Value::Bulk(tag)).collect();
        self.service.admit_reply(self.search_reply(|_| Value::Set(tags)))
    }

    /// Returns the next rows, and the id for the following ones, or 0.
    async fn advance(
        &self,
        index: &Index,
        aggregation: &Aggregation<'_>,
        id: u64,
        cursor: Cursor,
    ) -> Result<Value, Value> {
        let service = self.service;
        let page = Page { bookmark: cursor.bookmark.clone(), rows: cursor.options.rows };
        let mut table = self.run_pipeline(index, aggregation, Some(&page)).await?;
        let next = table.next.take();
        let reply = service.admit_reply(self.search_reply(|form| rows(table, form)))?;
        let (cursors, now) = (&service.shared.cursors, service.node.now());
        let Some(bookmark) = next else {
            cursors.remove(index.id, id, now);
            return Ok(Value::Array(vec![reply, Value::Integer(0)]));
        };
        cursors.set(index.id, id, Cursor { bookmark, ..cursor }, now).map_err(Value::error)?;
        Ok(Value::Array(vec![reply, Value::Integer(id as i64)]))
    }

    async fn load_for_aggregation(
        &mut self,
        command: &str,
        name: Bytes,
    ) -> Result<(Index, RequestPermit), Value> {
        let allowed = self.service.searcher().check_level(&command.to_ascii_uppercase());
        allowed.map_err(|error| self.service.search_error(error))?;
        self.load_index(command, name, Access::Search).await
    }

    fn admit<'a>(
        &self,
        parsed: Result<Aggregation<'a>, flotilla_search::Error>,
        memory: &mut RequestPermit,
    ) -> Result<Aggregation<'a>, Value> {
        let aggregation = parsed.map_err(|error| self.service.search_error(error))?;
        memory.grow(aggregation.memory_bytes).map_err(|error| self.service.failure_reply(error))?;
        Ok(aggregation)
    }

    async fn run_pipeline(
        &self,
        index: &Index,
        aggregation: &Aggregation<'_>,
        page: Option<&Page>,
    ) -> Result<Table, Value> {
        let table = self.service.searcher().aggregate(index, aggregation, page).await;
        table.map_err(|error| self.service.search_error(error))
    }
}

fn rows(Table { total, rows, .. }: Table, protocol: Protocol) -> Value {
    let (total, rows) = (Value::Integer(total as i64), rows.into_iter().map(pairs));
    match protocol {
        Protocol::Resp2 => Value::Array([total].into_iter().chain(rows).collect()),
        Protocol::Resp3 => {
            super::replies::results_of_resp3(total, rows.map(|row| vec![("extra_attributes", row)]))
        }
    }
}

fn pairs(row: Vec<(Bytes, aggregate::Value)>) -> Value {
    Value::Pairs(
        row.into_iter().map(|(name, value)| (Value::Bulk(name), reply_of(&value))).collect(),
    )
}

fn reply_of(value: &aggregate::Value) -> Value {
    match value {
        aggregate::Value::List(items) => Value::Array(items.iter().map(reply_of).collect()),
        _ => value.to_text().map_or(Value::Null, Value::Bulk),
    }
}
