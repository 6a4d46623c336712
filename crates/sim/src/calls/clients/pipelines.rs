//! Sends pipelines on keys that no other client uses. Each reply must be what it would be if the
//! commands ran one after the other, without those that were refused.

use super::{Client, words};
use crate::calls::PIPELINES;
use crate::coverage::Capability;
use flotilla_api::redis::Value;
use flotilla_types::Outcome;
use std::collections::VecDeque;

pub(in crate::calls) const PREFIX: &str = "pipeline";
/// The detail of an injected refusal. No client may see it, because its commands succeed alone.
pub(in crate::calls) const BATCH_REFUSAL: &str = "the batch is too large";
/// Of each type.
const KEYS: usize = 3;
const FIELDS: usize = 8;
const PIPELINES_PER_STEP: usize = 2;
const COMMANDS_MAX: u64 = 10;
/// Makes a string long enough for several amendments.
const FIRST_BIT: usize = 3_000;

#[derive(Clone, Copy)]
enum Kind {
    Append,
    SetBit,
    Get,
    GetTwo,
    Delete,
    Push,
    Move,
    Range,
    SetFields,
    GetFields,
}

/// Each mix is divided into batches in its own way.
const MIXES: [&[Kind]; 7] = {
    use Kind::*;
    [
        &[Append, Append, Get, Get, GetTwo, Delete],
        &[SetBit],
        &[SetBit, SetBit, SetBit, Append, Get, Delete, SetFields],
        &[Push],
        &[Get, Range],
        &[Push, Move],
        &[Append, Get, GetTwo, Delete, Push, Push, Move, Range, SetFields],
    ]
};

struct Command {
    kind: Kind,
    key: usize,
    other: usize,
    item: usize,
    is_in_multi: bool,
}

#[derive(Default)]
struct Model {
    strings: [Option<Vec<u8>>; KEYS],
    lists: [VecDeque<String>; KEYS],
    /// The last item of each hash.
    hashes: [Option<usize>; KEYS],
}

/// Only every third field depends on the item, so a page changes in distant places, and is patched.
fn field_value(field: usize, item: usize) -> String {
    let digit = if field.is_multiple_of(3) { item % 10 } else { 0 };
    format!("{digit}{}", "-".repeat(20))
}

impl Command {
    fn draw(mix: &[Kind], has_multis: bool, client: &Client) -> Command {
        let below = |end: usize| client.port.below(end as u64) as usize;
        let kind = mix[below(mix.len())];
        let (key, other, item) = (below(KEYS), below(KEYS), below(1_000));
        Command { kind, key, other, item, is_in_multi: has_multis && item % 2 == 0 }
    }

    fn lines(&self, name: &str) -> Vec<String> {
        let line = self.line(name);
        if self.is_in_multi {
            vec!["MULTI".to_owned(), line, "EXEC".to_owned()]
        } else {
            vec![line]
        }
    }

    fn line(&self, name: &str) -> String {
        let Command { kind, key, other, item, .. } = self;
        match kind {
            Kind::Append => format!("APPEND {name}/{key}/string {item}"),
            Kind::SetBit => format!("SETBIT {name}/{key}/string {} 1", FIRST_BIT + item),
            Kind::Get => format!("GET {name}/{key}/string"),
            Kind::GetTwo => format!("MGET {name}/{key}/string {name}/{other}/string"),
            Kind::Delete => format!("DEL {name}/{key}/string"),
            Kind::Push => format!("RPUSH {name}/{key}/list {item}"),
            Kind::Move => format!("LMOVE {name}/{key}/list {name}/{other}/list LEFT RIGHT"),
            Kind::Range => format!("LRANGE {name}/{key}/list 0 -1"),
            Kind::SetFields => {
                let pairs = (0..FIELDS).map(|at| format!(" f{at} {}", field_value(at, *item)));
                format!("HSET {name}/{key}/hash{}", String::from_iter(pairs))
            }
            Kind::GetFields => {
                let fields = (0..FIELDS).map(|at| format!(" f{at}"));
                format!("HMGET {name}/{key}/hash{}", String::from_iter(fields))
            }
        }
    }
}

impl Model {
    fn run(&mut self, Command { kind, key, other, item, .. }: Command) -> Value {
        let get = |key: usize| {
            self.strings[key].clone().map_or(Value::Null, |string| Value::Bulk(string.into()))
        };
        match kind {
            Kind::Get => get(key),
            Kind::GetTwo => Value::Array(vec![get(key), get(other)]),
            Kind::Append => {
                let string = self.strings[key].get_or_insert_default();
                string.extend(item.to_string().bytes());
                Value::Integer(string.len() as i64)
            }
            Kind::SetBit => {
                let string = self.strings[key].get_or_insert_default();
                let at = (FIRST_BIT + item) / 8;
                let mask = 0x80 >> ((FIRST_BIT + item) % 8);
                string.resize(string.len().max(at + 1), 0);
                let was_set = string[at] & mask != 0;
                string[at] |= mask;
                Value::Integer(was_set.into())
            }
            Kind::Delete => Value::Integer(self.strings[key].take().is_some().into()),
            Kind::Push => {
                self.lists[key].push_back(item.to_string());
                Value::Integer(self.lists[key].len() as i64)
            }
            Kind::Move => {
                let Some(moved) = self.lists[key].pop_front() else { return Value::Null };
                self.lists[other].push_back(moved.clone());
                Value::bulk(moved)
            }
            Kind::Range => Value::Array(self.lists[key].iter().map(Value::bulk).collect()),
            Kind::SetFields => {
                let is_new = self.hashes[key].replace(item).is_none();
                Value::Integer(if is_new { FIELDS as i64 } else { 0 })
            }
            Kind::GetFields => {
                let value_of = |at| match self.hashes[key] {
                    Some(item) => Value::bulk(field_value(at, item)),
                    None => Value::Null,
                };
                Value::Array((0..FIELDS).map(value_of).collect())
            }
        }
    }
}

pub(super) async fn step(client: &Client) {
    let port = &client.port;
    let name = client.new_name(PREFIX);
    let mut model = Model::default();
    let mut connection = client.open();
    // Only a later commit patches the pages of a hash.
    let has_only_hashes = port.below(3) == 0;
    for round in 0..=PIPELINES_PER_STEP {
        // The last one uses the batches that connections share.
        let mix = if round == PIPELINES_PER_STEP {
            &[Kind::Get][..]
        } else if has_only_hashes {
            &[Kind::SetFields, Kind::SetFields, Kind::SetFields, Kind::GetFields]
        } else {
            MIXES[port.below(MIXES.len() as u64) as usize]
        };
        let count = 2 + port.below(COMMANDS_MAX - 1);
        let commands: Vec<_> = (0..count).map(|_| Command::draw(mix, round == 1, client)).collect();
        let lines: Vec<_> = commands.iter().flat_map(|command| command.lines(&name)).collect();
        let replies = connection.pipeline(lines.iter().map(|line| words(line)).collect()).await;
        let mut replies = replies.into_iter();
        for (at, command) in commands.into_iter().enumerate() {
            let is_in_multi = command.is_in_multi;
            let Some(reply) = replies.nth(if is_in_multi { 2 } else { 0 }) else { break };
            let reply = match reply {
                Ok(reply) => reply,
                Err(Outcome::NotApplied) => continue,
                // It may be applied at any later time.
                Err(Outcome::Unknown) => return,
            };
            let expected = model.run(command);
            let expected = if is_in_multi { Value::Array(vec![expected]) } else { expected };
            if reply != expected {
                let detail = format!("command {at} of {lines:?} got {reply:?}, not {expected:?}");
                return client.calls.fail(PIPELINES, detail);
            }
        }
        client.calls.note_use(Capability::Pipeline);
    }
}
