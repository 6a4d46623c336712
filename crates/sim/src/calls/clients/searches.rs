//! One client changes the hashes or documents of an index, one atomic step after the other, while
//! others search them. So the states of the index are known, and each result must be that of one
//! state between its request and its reply.

use super::{Client, words};
use crate::calls::SEARCHES;
use crate::coverage::Capability;
use flotilla_api::redis::Value;
use flotilla_types::Outcome;
use futures_util::future::join3;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

const KEYS: u64 = 4;
const WRITES: u64 = 24;
const COLORS: [&str; 2] = ["red", "blue"];
/// A clock that was ahead can delay an expiry for long.
const POLLS_MAX: usize = 30;

type Hash = BTreeMap<String, String>;
type State = BTreeMap<String, Hash>;

struct Index {
    /// Also the prefix of its keys.
    name: String,
    has_documents: bool,
    states: RefCell<Vec<State>>,
    /// No later search may see a state before this one.
    current: Cell<usize>,
    has_writer: Cell<bool>,
}

/// A change of the index.
struct Step {
    commands: Vec<String>,
    state: State,
    /// The change takes effect later, once this command returns 0.
    poll: Option<String>,
}

pub(super) fn is_expected(error: &Value) -> bool {
    let Value::Error(text) = error else { return false };
    text.contains("no such index") || text == "Index already exists"
}

pub(super) async fn step(client: &Client) {
    let name = client.new_name("search") + "/";
    let has_documents = client.port.below(3) == 0;
    let (kind, field) =
        if has_documents { ("JSON", "$.color AS color") } else { ("HASH", "color") };
    let create = format!("FT.CREATE {name} ON {kind} PREFIX 1 {name} SCHEMA {field} TAG");
    if client.run(vec![words(&create)]).await.is_err() {
        return;
    }
    let index = Index {
        name,
        has_documents,
        states: RefCell::new(vec![State::new()]),
        current: Cell::new(0),
        has_writer: Cell::new(true),
    };
    let searcher = async || {
        let client = client.listener.connect();
        while index.has_writer.get() {
            search(&client, &index).await;
            client.port.sleep_up_to(20).await;
        }
    };
    let writer = async {
        write(client, &index).await;
        // No search may see some of the deletes.
        let _ = client.run(vec![words(&format!("FT.DROPINDEX {} DD", index.name))]).await;
        index.has_writer.set(false);
    };
    join3(writer, searcher(), searcher()).await;
}

/// Ends early if it does not learn the outcome of a step. Both states then remain possible.
async fn write(client: &Client, index: &Index) {
    // A single hash that moves back and forth returns to states that a search has seen before.
    let only_moves = client.port.below(2) == 0;
    for number in 0..WRITES {
        let Step { commands, state, poll } = choose_step(client, index, number, only_moves);
        let position = index.states.borrow().len();
        index.states.borrow_mut().push(state);
        let commands: Vec<_> = commands.iter().map(|line| words(line)).collect();
        let result = match commands.len() {
            1 => client.run(commands).await,
            _ => client.run_multi(commands).await,
        };
        match result {
            Ok(_) if has_ended(client, poll).await => index.current.set(position),
            Err(Outcome::NotApplied) if index.current.get() < position => {
                index.states.borrow_mut().pop();
            }
            Err(Outcome::NotApplied) => {
                let detail = format!("a search of {} has seen a refused write", index.name);
                return client.calls.fail(SEARCHES, detail);
            }
            Ok(_) | Err(Outcome::Unknown) => return,
        }
        if client.calls.is_ending.get() {
            return;
        }
    }
}

async fn has_ended(client: &Client, poll: Option<String>) -> bool {
    let Some(poll) = poll else { return true };
    for _ in 0..POLLS_MAX {
        client.port.sleep_up_to(60).await;
        if client.run(vec![words(&poll)]).await == Ok(vec![Value::Integer(0)]) {
            return true;
        }
    }
    false
}

fn choose_step(client: &Client, index: &Index, number: u64, only_moves: bool) -> Step {
    let port = &client.port;
    let mut state = index.states.borrow().last().expect("there is a first state").clone();
    let name = |number: u64| format!("{}{}", index.name, number % KEYS);
    let (key, other) = match (only_moves, port.below(KEYS)) {
        (true, _) if state.contains_key(&name(1)) => (name(1), name(0)),
        (true, _) => (name(0), name(1)),
        (false, first) => (name(first), name(first + 1 + port.below(KEYS - 1))),
    };
    let set = |state: &mut State, key: &str| {
        let color = COLORS[port.below(2) as usize];
        // In some runs, a hash of this size has pages.
        let text = number.to_string().repeat(1 + port.below(2) as usize * 200);
        let fields = [("color".to_owned(), color.to_owned()), ("text".to_owned(), text.clone())];
        state.insert(key.to_owned(), fields.into());
        if index.has_documents {
            format!(r#"JSON.SET {key} $ {{"color":"{color}","text":"{text}"}}"#)
        } else {
            format!("HSET {key} color {color} text {text}")
        }
    };
    let mut poll = None;
    let commands = match (state.remove(&key), if only_moves { 0 } else { port.below(8) }) {
        (Some(hash), 0 | 1) => {
            state.insert(other.clone(), hash);
            vec![format!("RENAME {key} {other}")]
        }
        (Some(_), 2) => vec![format!("DEL {key}"), set(&mut state, &other)],
        (Some(_), 3) => vec![format!("DEL {key}")],
        (Some(_), 4) => {
            poll = Some(format!("EXISTS {key}"));
            vec![format!("PEXPIRE {key} {}", 1 + port.below(60))]
        }
        (Some(mut hash), 5) => {
            hash.remove("color");
            state.insert(key.clone(), hash);
            if index.has_documents {
                vec![format!("JSON.DEL {key} $.color")]
            } else {
                poll = Some(format!("HEXISTS {key} color"));
                vec![format!("HPEXPIRE {key} {} FIELDS 1 color", 1 + port.below(60))]
            }
        }
        (_, 6) => vec![set(&mut state, &key), set(&mut state, &other)],
        _ => vec![set(&mut state, &key)],
    };
    Step { commands, state, poll }
}

async fn search(client: &Client, index: &Index) {
    let is_red = |hash: &Hash| hash.get("color").is_some_and(|color| color == "red");
    let (query, matches): (&str, &dyn Fn(&Hash) -> bool) = match client.port.below(3) {
        0 => ("*", &|_| true),
        1 => ("@color:{red}", &is_red),
        _ => ("-@color:{red}", &|hash| !is_red(hash)),
    };
    let first = index.current.get();
    let content = if index.has_documents { " RETURN 4 color $.text AS text" } else { "" };
    let command = words(&format!("FT.SEARCH {} {query} TIMEOUT 3000{content}", index.name));
    let Ok(replies) = client.run(vec![command]).await else { return };
    if is_expected(&replies[0]) {
        return;
    }
    let found = parse(&replies[0]);
    let states = index.states.borrow();
    let is_result_of = |state: &State| {
        found.as_ref().is_some_and(|found| state.iter().filter(|(_, hash)| matches(hash)).eq(found))
    };
    let Some(offset) = states[first..].iter().position(is_result_of) else {
        let detail =
            format!("{query} found {:?}, but the states were {:?}", replies[0], &states[first..]);
        return client.calls.fail(SEARCHES, detail);
    };
    index.current.update(|current| current.max(first + offset));
    client.calls.note_use(Capability::Search);
}

/// `None` if the reply has a key twice, or a wrong count.
fn parse(reply: &Value) -> Option<State> {
    let Value::Array(values) = reply else { return None };
    let (count, hits) = values.split_first()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut state = State::new();
    for hit in hits.chunks(2) {
        let [Value::Bulk(key), content] = hit else { return None };
        let strings = super::strings(content);
        let (pairs, _) = strings.as_chunks();
        let hash = pairs.iter().map(|[field, value]| (text(field), text(value))).collect();
        state.insert(text(key), hash);
    }
    (*count == Value::Integer(state.len() as i64) && hits.len() == 2 * state.len()).then_some(state)
}
