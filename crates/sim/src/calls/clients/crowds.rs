//! Several connections send plain gets and sets at the same moment, so that they share batches.
//! Each has its own keys, and must read what it has written. A transaction sometimes locks a key of
//! one of them, which makes a shard refuse the batch of all.

use super::{Client, words};
use crate::calls::PIPELINES;
use flotilla_api::redis::Value;
use flotilla_types::Outcome;
use futures_util::future::{join, join_all};

const CLIENTS_MAX: u64 = 4;
const ROUNDS: usize = 3;
const KEYS: usize = 3;
const COMMANDS_MAX: u64 = 4;
/// Longer than any seed, whatever its clocks do.
const TTLS: [&str; 3] = ["", "", "EX 999999999"];

/// The values of one client's keys. `None` once it has got an unknown outcome.
type Model = Option<[Option<String>; KEYS]>;

pub(super) async fn step(first: &Client) {
    let port = &first.port;
    let name = first.new_name("crowd");
    let clients = Vec::from_iter((0..2 + port.below(CLIENTS_MAX - 1)).map(|_| first.neighbor()));
    let mut members =
        Vec::from_iter(clients.iter().map(|client| (client.open(), Some(Default::default()))));
    for round in 0..ROUNDS {
        let has_rival = port.below(3) == 0;
        let rival = async {
            if has_rival {
                let _ = first.run(vec![words(&format!("MSET {name}/a 1 {name}/b 1"))]).await;
            }
        };
        let crowd = async {
            port.sleep_up_to(4).await;
            let turns =
                members.iter_mut().enumerate().map(async |(number, (connection, model))| {
                    let writes = round == 0 || (round + 1 < ROUNDS && port.below(2) == 0);
                    let mut commands = draw(first, writes);
                    let line = |(key, value): &(usize, Option<String>)| {
                        let key = key_of(&name, number, *key);
                        let ttl = TTLS[port.below(TTLS.len() as u64) as usize];
                        value
                            .as_ref()
                            .map_or(format!("GET {key}"), |new| format!("SET {key} {new} {ttl}"))
                    };
                    let mut lines = Vec::from_iter(commands.iter().map(line));
                    if number == 0 && has_rival {
                        lines.push(if writes {
                            format!("SET {name}/a 2")
                        } else {
                            format!("GET {name}/a")
                        });
                    }
                    let replies =
                        connection.pipeline(lines.iter().map(|line| words(line)).collect());
                    for (command, reply) in commands.drain(..).zip(replies.await) {
                        if let Err(expected) = check(model, command, &reply) {
                            first.calls.fail(
                                PIPELINES,
                                format!("{lines:?} got {reply:?}, not {expected:?}"),
                            );
                        }
                    }
                });
            join_all(turns).await;
        };
        join(rival, crowd).await;
    }
    // Each backup and each split of the run would copy them.
    let keys = (0..clients.len()).flat_map(|number| (0..KEYS).map(move |key| (number, key)));
    let deletes = keys.map(|(number, key)| words(&format!("DEL {}", key_of(&name, number, key))));
    let _ = first.run(deletes.collect()).await;
}

/// The keys of all members are in the shards of the rival's keys.
fn key_of(name: &str, member: usize, key: usize) -> String {
    format!("{{{name}/{}}}/{member}/{key}", ["a", "b"][key % 2])
}

/// The key of each command, and the value of a set.
fn draw(client: &Client, writes: bool) -> Vec<(usize, Option<String>)> {
    let port = &client.port;
    let command = |_| {
        let key = port.below(KEYS as u64) as usize;
        (key, writes.then(|| port.below(1 << 20).to_string()))
    };
    (0..=port.below(COMMANDS_MAX)).map(command).collect()
}

/// The error is the right reply.
fn check(
    model: &mut Model,
    (key, new): (usize, Option<String>),
    reply: &Result<Value, Outcome>,
) -> Result<(), Value> {
    let Some(values) = model else { return Ok(()) };
    let reply = match reply {
        Ok(reply) => reply,
        Err(Outcome::NotApplied) => return Ok(()),
        Err(Outcome::Unknown) => {
            // It may be applied at any later time.
            *model = None;
            return Ok(());
        }
    };
    let expected = match new {
        Some(new) => {
            values[key] = Some(new);
            Value::Line("OK".into())
        }
        None => values[key].as_ref().map_or(Value::Null, Value::bulk),
    };
    if *reply == expected { Ok(()) } else { Err(expected) }
}
