//! Aggregations, cursors and hybrid searches. Each reply must have the rows of one state, which
//! this module computes from the records.

use super::reader::{Condition, QUERIES, rank_in_one_shard};
use super::record::{Record, draw_vector, numbers_of};
use super::{Index, State, is_expected};
use crate::calls::SEARCHES;
use crate::calls::clients::{Client, Words, key, words};
use crate::coverage::Capability;
use flotilla_api::redis::Value;
use flotilla_search::Edition;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

const CURSOR_ROWS: usize = 4;
const NEAREST: usize = 3;
const OPTIONS: &str = "TIMEOUT 3000";

/// Each is its values, with spaces between them.
type Rows = Vec<String>;

struct Reader<'a> {
    client: &'a Client,
    index: &'a Index,
    query: &'static str,
    condition: Condition,
}

pub(super) async fn aggregate(client: &Client, index: &Index, queries: usize) {
    let (query, condition) = QUERIES[client.port.below(queries as u64) as usize];
    let reader = Reader { client, index, query, condition };
    match client.port.below(5) {
        0 => reader.group().await,
        1 => reader.sort().await,
        2 => reader.list_tags().await,
        3 => reader.read_cursor().await,
        _ => reader.search_hybrid().await,
    };
}

impl Reader<'_> {
    async fn group(&self) -> Option<()> {
        let steps = "GROUPBY 1 @color REDUCE COUNT 0 REDUCE SUM 1 @size";
        let expect = |state: &State| {
            let mut groups: BTreeMap<_, (u64, u64)> = BTreeMap::new();
            for (_, record, size) in self.matches(state) {
                let (count, sum) =
                    groups.entry((record.color.is_none(), record.color)).or_default();
                (*count, *sum) = (*count + 1, *sum + size);
            }
            let row = |((_, color), (count, sum)): ((_, Option<&str>), _)| {
                format!("{} {count} {sum}", color.unwrap_or("nil"))
            };
            groups.into_iter().map(row).collect()
        };
        self.check(self.aggregation(steps), rows_after_total, expect).await.map(drop)
    }

    /// The text has no column, so it reads the documents.
    async fn sort(&self) -> Option<()> {
        let steps = "LOAD 3 @__key @text @size FILTER @size!=4 SORTBY 2 @size DESC MAX 5";
        let expect = |state: &State| {
            let mut all = Vec::from_iter(self.matches(state).filter(|(.., size)| *size != 4));
            all.sort_by_key(|(.., size)| Reverse(*size));
            let row =
                |(key, own, size): (_, &Record, _)| format!("{key} {} {size}", own.words.join(","));
            all.into_iter().take(5).map(row).collect()
        };
        self.check(self.aggregation(steps), rows_after_total, expect).await.map(drop)
    }

    async fn list_tags(&self) -> Option<()> {
        let expect = |state: &State| {
            let tags = listed(state).filter_map(|(_, record, _)| record.color.map(str::to_owned));
            BTreeSet::from_iter(tags).into_iter().collect()
        };
        let command = words(&format!("FT.TAGVALS {} color", self.index.name));
        let rows_of = |reply: &Value| items(reply).iter().map(text).collect();
        self.check(command, rows_of, expect).await.map(drop)
    }

    /// Each read has the next keys of its own moment.
    async fn read_cursor(&self) -> Option<()> {
        let mut command =
            self.aggregation(&format!("LOAD 1 @__key WITHCURSOR COUNT {CURSOR_ROWS}"));
        let mut last = None;
        loop {
            let expect = |state: &State| {
                let keys = self.matches(state).map(|(key, ..)| key);
                let mut rest = keys.filter(|key| Some(*key) > last.as_ref()).cloned();
                let mut rows = Vec::from_iter(rest.by_ref().take(CURSOR_ROWS));
                rows.push(rest.next().is_some().to_string());
                rows
            };
            let rows_of = |reply: &Value| match items(reply) {
                [page, id] => {
                    [rows_after_total(page), vec![(text(id) != "0").to_string()]].concat()
                }
                _ => Vec::new(),
            };
            let (reply, _) = self.check(command, rows_of, expect).await?;
            let [page, Value::Integer(id @ 1..)] = items(&reply) else { return None };
            last = rows_after_total(page).pop();
            command = words(&format!("FT.CURSOR READ {} {id}", self.index.name));
        }
    }

    async fn search_hybrid(&self) -> Option<()> {
        let vector = draw_vector(&self.client.port);
        let rest = format!(
            "VSIM @v $v KNN 2 K {NEAREST} LOAD 3 @__key @size @__score LIMIT 0 20 \
             PARAMS 2 v {vector} {OPTIONS}"
        );
        let start = words(&format!("FT.HYBRID {} SEARCH", self.index.name));
        let command = [start, vec![self.query.into()], words(&rest)].concat();
        let nearest = |state: &State| {
            let distance = |record: &Record| {
                let pairs = numbers_of(&record.vector).zip(numbers_of(&vector));
                pairs.map(|(a, b)| (a - b) * (a - b)).sum::<f64>() as f32
            };
            let mut all = Vec::from_iter(listed(state).map(|(key, own, _)| (distance(own), key)));
            all.sort_by(|a, b| a.0.total_cmp(&b.0));
            Vec::from_iter(all.into_iter().take(NEAREST).map(|(_, key)| key.clone()))
        };
        let expect = |state: &State| {
            let nearest = nearest(state);
            let all = listed(state)
                .filter(|(key, own, _)| (self.condition)(own) || nearest.contains(key));
            all.map(|(key, _, size)| format!("{key} {size}")).collect()
        };
        let sorted_rows = |reply: &Value| {
            BTreeSet::from_iter(scored_rows(reply).into_iter().map(|(row, _)| row))
                .into_iter()
                .collect()
        };
        let (reply, only_state) = self.check(command, sorted_rows, expect).await?;

        let state = only_state?;
        let by_text = [vec![self.query.into()], words("DIALECT 2 LIMIT 0 20")].concat();
        let by_text = rank_in_one_shard(self.index, &state, by_text, Edition::Current);
        let rankings = [
            Vec::from_iter(by_text.into_iter().map(|hit| hit.key)),
            Vec::from_iter(nearest(&state).iter().map(|name| key(name))),
        ];
        let rows = scored_rows(&reply);
        let is_right = |(row, score): &(String, f64)| {
            let own = key(row.split(' ').next().unwrap_or_default());
            let ranks = rankings.iter().filter_map(|all| all.iter().position(|key| *key == own));
            (ranks.map(|rank| 1.0 / (61 + rank) as f64).sum::<f64>() - score).abs() < 1e-12
        };
        if !(rows.iter().all(is_right) && rows.is_sorted_by(|a, b| a.1 >= b.1)) {
            self.client.calls.fail(SEARCHES, format!("{rows:?} is not the fusion of {rankings:?}"));
        }
        self.client.calls.note_use(Capability::HybridRanking);
        Some(())
    }

    fn aggregation(&self, steps: &str) -> Words {
        let start = words(&format!("FT.AGGREGATE {}", self.index.name));
        [start, vec![self.query.into()], words(&format!("{steps} {OPTIONS}"))].concat()
    }

    fn matches<'s>(&self, state: &'s State) -> impl Iterator<Item = (&'s String, &'s Record, u64)> {
        listed(state).filter(|(_, record, _)| (self.condition)(record))
    }

    /// Returns a right reply, and its state if no write has overlapped it.
    async fn check(
        &self,
        command: Words,
        rows_of: impl Fn(&Value) -> Rows,
        expect: impl Fn(&State) -> Rows,
    ) -> Option<(Value, Option<State>)> {
        let Reader { client, index, .. } = self;
        let first = index.current.get();
        let reply = client.run(vec![command.clone()]).await.ok()?.pop()?;
        if is_expected(&reply) {
            return None;
        }
        let (states, rows) = (&index.states.borrow()[first..], rows_of(&reply));
        let Some(offset) = states.iter().position(|state| expect(state) == rows) else {
            let detail = format!("{command:?} returned {reply:?}, but the states were {states:?}");
            client.calls.fail(SEARCHES, detail);
            return None;
        };
        index.current.update(|current| current.max(first + offset));
        client.calls.note_use(Capability::Aggregation);
        Some((reply, if let [state] = states { Some(state.clone()) } else { None }))
    }
}

/// The keys that the index does not reject, with their sizes.
fn listed(state: &State) -> impl Iterator<Item = (&String, &Record, u64)> {
    state.iter().filter_map(|(key, record)| Some((key, record, record.size?)))
}

fn items(value: &Value) -> &[Value] {
    if let Value::Array(items) | Value::Set(items) = value { items } else { &[] }
}

fn text(value: &Value) -> String {
    match value {
        Value::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Value::Integer(number) => number.to_string(),
        Value::Null => "nil".to_owned(),
        other => format!("{other:?}"),
    }
}

/// Without the names before them.
fn values_of(row: &Value) -> Vec<String> {
    match row {
        Value::Pairs(pairs) => pairs.iter().map(|(_, value)| text(value)).collect(),
        _ => items(row).iter().skip(1).step_by(2).map(text).collect(),
    }
}

fn rows_after_total(reply: &Value) -> Rows {
    items(reply).iter().skip(1).map(|row| values_of(row).join(" ")).collect()
}

/// The rows of `FT.HYBRID`, which begin with their scores.
fn scored_rows(reply: &Value) -> Vec<(String, f64)> {
    let results = match reply {
        Value::Map(members) => members.get(1).map(|(_, results)| results),
        _ => items(reply).get(3),
    };
    let split = |row| {
        let values = values_of(row);
        let score = values.first().and_then(|score| score.parse().ok());
        (values.get(1..).unwrap_or_default().join(" "), score.unwrap_or(f64::NAN))
    };
    results.map_or_default(items).iter().map(split).collect()
}
