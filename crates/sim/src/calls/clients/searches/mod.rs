//! One client changes the hashes or documents of an index, one atomic step after the other, while
//! others search them. So the states of the index are known, and each result must be that of one
//! state between its request and its reply.
//!
//! | Module | Content |
//! |---|---|
//! | `record` | the value of a key |
//! | `writer` | the steps that change the index |
//! | `reader` | the searches, and the checks of their results |
//! | `aggregations` | the same for pipelines and hybrid searches |

mod aggregations;
mod reader;
mod record;
mod writer;

use super::{Client, words};
use flotilla_api::redis::Value;
use futures_util::future::join3;
use record::{Format, Record};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

/// More than the smallest segments have room for.
const KEYS: u64 = 12;
/// Some indexes then last for the whole run.
const BURSTS_MAX: u64 = 12;
const PAUSE_MS_MAX: u64 = 900;

type State = BTreeMap<String, Record>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Usage {
    /// Bursts of all kinds of writes. Between them, the indexer catches up and merges segments.
    Mixed,
    /// A single key moves back and forth. So the index returns to states that a search has seen.
    Moves,
}

struct Index {
    /// Also the prefix of its keys.
    name: String,
    format: Format,
    usage: Usage,
    states: RefCell<Vec<State>>,
    /// No later search may see a state before this one.
    current: Cell<usize>,
}

pub(super) fn is_expected(error: &Value) -> bool {
    let Value::Error(text) = error else { return false };
    text.contains("no such index")
        || text == "Index already exists"
        || text.contains("Cursor not found")
}

pub(super) async fn step(client: &Client) {
    let Some(index) = Index::create(client).await else { return };
    for _ in 0..=client.port.below(BURSTS_MAX) {
        let knows_state = among_searches(client, &index, writer::burst(client, &index)).await;
        if !knows_state || index.usage == Usage::Moves || client.calls.is_ending.get() {
            break;
        }
        client.port.sleep_up_to(PAUSE_MS_MAX).await;
        reader::search(client, &index).await;
    }
    // No search may see some of the deletes.
    let drop = client.run(vec![words(&format!("FT.DROPINDEX {} DD", index.name))]);
    let _ = among_searches(client, &index, drop).await;
}

/// Two other clients search until the work has ended.
async fn among_searches<T>(client: &Client, index: &Index, work: impl Future<Output = T>) -> T {
    let has_ended = Cell::new(false);
    let pause_ms_max = if index.usage == Usage::Moves { 20 } else { 100 };
    let searcher = async || {
        let client = client.neighbor();
        while !has_ended.get() {
            reader::search(&client, index).await;
            client.port.sleep_up_to(pause_ms_max).await;
        }
    };
    let worker = async {
        let result = work.await;
        has_ended.set(true);
        result
    };
    join3(worker, searcher(), searcher()).await.0
}

impl Index {
    /// Its first keys are older than it is, so they need a backfill.
    async fn create(client: &Client) -> Option<Index> {
        let port = &client.port;
        let name = client.new_name("search") + "/";
        let format = if port.below(2) == 0 { Format::Json } else { Format::Hash };
        // Those with moves end much sooner.
        let usage = if port.below(4) == 0 { Usage::Mixed } else { Usage::Moves };
        let count = if usage == Usage::Moves { 1 } else { 1 + port.below(KEYS) };
        let keys = (0..count).map(|number| format!("{name}{number}"));
        let state = State::from_iter(keys.map(|key| (key, Record::draw(port, 0))));
        let stores = state.iter().map(|(key, record)| words(&record.store_command(format, key)));
        client.run_multi(stores.collect()).await.ok()?;
        let create = format!("FT.CREATE {name} {}", format.definition(&name));
        client.run(vec![words(&create)]).await.ok()?;
        Some(Index {
            name,
            format,
            usage,
            states: RefCell::new(vec![state]),
            current: Cell::new(0),
        })
    }

    fn key(&self, number: u64) -> String {
        format!("{}{}", self.name, number % KEYS)
    }
}
