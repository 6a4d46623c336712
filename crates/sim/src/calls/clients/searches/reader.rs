//! Searches an index. The matches must be those of one state. If no write overlaps the search, its
//! order and its scores must also be those of a single shard with all keys.

use super::record::{Format, Record};
use super::{Index, KEYS, State, Usage, aggregations, is_expected};
use crate::calls::SEARCHES;
use crate::calls::clients::{Client, Words, key, strings, words};
use crate::coverage::Capability;
use flotilla_api::redis::Value;
use flotilla_gateway::Gateway;
use flotilla_search::testing::MemoryShard;
use flotilla_search::{Edition, Scan, Step, Task, oracle};
use flotilla_types::index::IndexId;
use flotilla_types::{Feature, KeyHead, Space, Stored, Tag, ValueType, Version};
use std::collections::{BTreeMap, BTreeSet};

pub(super) type Condition = fn(&Record) -> bool;

/// Each has the same meaning in both dialects.
pub(super) const QUERIES: [(&str, Condition); 9] = [
    ("*", |_| true),
    ("@color:{red}", |record| record.color == Some("red")),
    ("-@color:{red}", |record| record.color != Some("red")),
    ("@size:[2 (8]", |record| record.size.is_some_and(|size| (2..8).contains(&size))),
    ("ant", |record| record.has_word("ant") || record.has_word("ants")),
    ("bee|cat|dog", |record| ["bee", "cat", "dog"].iter().any(|word| record.has_word(word))),
    ("cat -dog", |record| record.has_word("cat") && !record.has_word("dog")),
    ("do* @color:{blue}", |record| record.has_word("dog") && record.color == Some("blue")),
    ("\"bee cat\"", |record| record.words.array_windows().any(|pair| *pair == ["bee", "cat"])),
];
const ORDERS: [&str; 4] = ["", "", "SORTBY size DESC", "SORTBY text"];

struct Results {
    total: usize,
    hits: Vec<Hit>,
}

struct Hit {
    key: String,
    score: f64,
    fields: BTreeMap<String, String>,
}

pub(super) async fn search(client: &Client, index: &Index) {
    let port = &client.port;
    // Most of the later queries would miss a single key.
    let queries = if index.usage == Usage::Moves { &QUERIES[..3] } else { &QUERIES };
    if edition_at(client) == Edition::Current && port.below(3) == 0 {
        return aggregations::aggregate(client, index, queries.len()).await;
    }
    let (query, condition) = queries[port.below(queries.len() as u64) as usize];
    let order = ORDERS[port.below(ORDERS.len() as u64) as usize];
    let limit = if port.below(4) == 0 { 3 } else { KEYS as usize };
    let options = format!("WITHSCORES {order} LIMIT 0 {limit} TIMEOUT 3000");
    let search = [vec![query.into()], words(&options)].concat();
    let command = words(&format!("FT.SEARCH {}", index.name));
    let command = [command, search.clone(), words(index.format.content_option())].concat();

    let first = index.current.get();
    let edition = edition_at(client);
    let Ok(replies) = client.run(vec![command]).await else { return };
    let reply = &replies[0];
    if is_expected(reply) {
        return;
    }
    let fail = |cause: String| {
        client.calls.fail(SEARCHES, format!("{query} {options} found {reply:?}, but {cause}"));
    };
    let Some(results) = Results::parse(reply) else { return fail("that is invalid".to_owned()) };
    let states = &index.states.borrow()[first..];
    let Some(offset) = states.iter().position(|state| results.are_of(state, condition, limit))
    else {
        return fail(format!("the states were {states:?}"));
    };
    index.current.update(|current| current.max(first + offset));
    client.calls.note_use(Capability::Search);

    // An upgrade changes the scores.
    if let [state] = states
        && edition == edition_at(client)
    {
        let expected = rank_in_one_shard(index, state, search, edition);
        let found = results.hits.iter().map(|hit| (key(&hit.key), hit.score));
        if !found.eq(expected.iter().map(|hit| (hit.key.clone(), hit.score))) {
            return fail(format!("a single shard ranks them as {expected:?}"));
        }
        client.calls.note_use(Capability::Ranking);
    }
}

fn edition_at(client: &Client) -> Edition {
    if client.port.allows(Feature::RedisSearches) { Edition::Current } else { Edition::Level6 }
}

/// The checker `index rows` compares the searches of single shards with the oracle.
pub(super) fn rank_in_one_shard(
    index: &Index,
    state: &State,
    search: Words,
    edition: Edition,
) -> Vec<flotilla_search::Hit> {
    let row = |(name, record): (&String, &Record)| {
        let value = record.to_json();
        let head = KeyHead::of_value(Version(1), Tag::of(ValueType::Json), value.as_bytes(), None);
        (key(name), Stored::new(head, value.into()))
    };
    let task = Task {
        edition,
        index: IndexId::default(),
        database: Space::DEFAULT,
        definition: words(&Format::Json.definition(&index.name)),
        search,
        step: Step::Scan(Scan::default()),
        pages: BTreeMap::new(),
    };
    let shard = MemoryShard::of(state.iter().map(row).collect());
    let found = oracle::run_steps(&shard, &task, false).expect("memory is readable");
    found.expect("no key has a deadline or pages").hits
}

impl Results {
    /// `None` if the reply has another form, or a key twice.
    fn parse(reply: &Value) -> Option<Results> {
        let Value::Array(values) = reply else { return None };
        let (Value::Integer(total), rest) = values.split_first()? else { return None };
        let (triples, []) = rest.as_chunks() else { return None };
        let hits: Vec<Hit> = triples.iter().map(Hit::parse).collect::<Option<_>>()?;
        let keys = BTreeSet::from_iter(hits.iter().map(|hit| &hit.key));
        let total = usize::try_from(*total).ok()?;
        (keys.len() == hits.len()).then_some(Results { total, hits })
    }

    fn are_of(&self, state: &State, condition: Condition, limit: usize) -> bool {
        let is_match = |record: &&Record| record.size.is_some() && condition(record);
        let is_right = |hit: &Hit| {
            state.get(&hit.key).filter(is_match).is_some_and(|own| own.fields() == hit.fields)
        };
        self.total == state.values().filter(is_match).count()
            && self.hits.len() == self.total.min(limit)
            && self.hits.iter().all(is_right)
    }
}

impl Hit {
    fn parse(values: &[Value; 3]) -> Option<Hit> {
        let [Value::Bulk(key), Value::Bulk(score), content] = values else { return None };
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let strings = strings(content);
        let (pairs, []) = strings.as_chunks() else { return None };
        let pairs = pairs.iter().filter(|[field, _]| *field != "v");
        let fields = pairs.map(|[field, value]| (text(field), text(value))).collect();
        Some(Hit { key: text(key), score: text(score).parse().ok()?, fields })
    }
}
