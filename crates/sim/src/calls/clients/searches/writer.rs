//! Changes the keys of an index, and records each state that searches may see.

use super::record::{Format, Record};
use super::{Index, KEYS, State, Usage};
use crate::calls::SEARCHES;
use crate::calls::clients::{Client, words};
use flotilla_api::redis::Value;
use flotilla_types::Outcome;

const STEPS_MAX: u64 = 10;
const MOVES: u64 = 24;
/// A clock that was ahead can delay an expiry for long.
const POLLS_MAX: usize = 30;
/// The indexer sees most of these deadlines before they are due.
const SHORT_TTL_MS_MAX: u64 = 200;
/// A year. No wrong clock reaches it.
const LONG_TTL_MS: u64 = 365 * 86_400_000;

/// A change of the index.
struct Step {
    commands: Vec<String>,
    state: State,
    expiry: Option<Expiry>,
}

/// A change that takes effect at a deadline.
struct Expiry {
    /// It returns 0 after the deadline.
    poll: String,
    /// It returns 1 if it has moved the deadline in time.
    renewal: Option<String>,
}

/// Returns false if it has not learned the outcome of a step. Both states then remain possible.
pub(super) async fn burst(client: &Client, index: &Index) -> bool {
    let steps = if index.usage == Usage::Moves { MOVES } else { 1 + client.port.below(STEPS_MAX) };
    for _ in 0..steps {
        let Step { commands, state, expiry } = choose_step(client, index);
        let position = index.states.borrow().len();
        index.states.borrow_mut().push(state);
        match apply(client, &commands, expiry).await {
            Ok(()) => index.current.set(position),
            Err(Outcome::NotApplied) if index.current.get() < position => {
                index.states.borrow_mut().pop();
            }
            Err(Outcome::NotApplied) => {
                let detail = format!("a search has seen {commands:?}, which had no effect");
                client.calls.fail(SEARCHES, detail);
                return false;
            }
            Err(Outcome::Unknown) => return false,
        }
    }
    true
}

async fn apply(client: &Client, lines: &[String], expiry: Option<Expiry>) -> Result<(), Outcome> {
    let commands = Vec::from_iter(lines.iter().map(|line| words(line)));
    match commands.len() {
        1 => client.run(commands).await?,
        _ => client.run_multi(commands).await?,
    };
    let Some(Expiry { poll, renewal }) = expiry else { return Ok(()) };
    let returns = async |command: &str, number| {
        client.port.sleep_up_to(SHORT_TTL_MS_MAX / 2).await;
        client.run(vec![words(command)]).await == Ok(vec![Value::Integer(number)])
    };
    if let Some(renewal) = renewal
        && returns(&renewal, 1).await
    {
        return Err(Outcome::NotApplied);
    }
    for _ in 0..POLLS_MAX {
        if returns(&poll, 0).await {
            return Ok(());
        }
    }
    Err(Outcome::Unknown)
}

fn choose_step(client: &Client, index: &Index) -> Step {
    let port = &client.port;
    let states = index.states.borrow();
    let mut state = states.last().expect("there is a first state").clone();
    let (first, second, choice) = match index.usage {
        Usage::Moves if state.contains_key(&index.key(1)) => (1, 0, 0),
        Usage::Moves => (0, 1, 0),
        Usage::Mixed => {
            let first = port.below(KEYS);
            (first, first + 1 + port.below(KEYS - 1), port.below(12))
        }
    };
    let (key, other) = (index.key(first), index.key(second));
    let store = |state: &mut State, key: &str| {
        let record = Record::draw(port, states.len());
        let command = record.store_command(index.format, key);
        state.insert(key.to_owned(), record);
        command
    };
    let short_ttl = 1 + port.below(SHORT_TTL_MS_MAX);
    let renewal = format!("PEXPIRE {key} {LONG_TTL_MS}");
    let mut expiry = None;
    let commands = match (state.remove(&key), choice) {
        (Some(record), 0) => {
            state.insert(other.clone(), record);
            vec![format!("RENAME {key} {other}")]
        }
        (Some(_), 1) => vec![format!("DEL {key}"), store(&mut state, &other)],
        (Some(_), 2) => vec![format!("DEL {key}")],
        (Some(_), 3 | 4) => {
            let renewal = (choice == 4).then_some(renewal);
            expiry = Some(Expiry { poll: format!("EXISTS {key}"), renewal });
            vec![format!("PEXPIRE {key} {short_ttl}")]
        }
        (Some(record), 5 | 6) => {
            state.insert(key.clone(), record);
            vec![if choice == 5 { renewal } else { format!("PERSIST {key}") }]
        }
        (Some(mut record), 7) => {
            record.color = None;
            state.insert(key.clone(), record);
            if index.format == Format::Json {
                vec![format!("JSON.DEL {key} $.color")]
            } else {
                expiry = Some(Expiry { poll: format!("HEXISTS {key} color"), renewal: None });
                vec![format!("HPEXPIRE {key} {short_ttl} FIELDS 1 color")]
            }
        }
        (_, 8 | 9) => vec![store(&mut state, &key), store(&mut state, &other)],
        _ => vec![store(&mut state, &key)],
    };
    Step { commands, state, expiry }
}
