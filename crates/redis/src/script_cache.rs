//! The texts of scripts, by their SHA-1.
//!
//! `SCRIPT LOAD` stores a text as an internal row, so that every node finds it. Each node keeps
//! recently used texts in memory. Those of `EVAL`, and of users who may not write, are only there.

use crate::{Service, User, keyspace};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::{
    CallRequest, ErrorKind, Invocation, ScriptCacheCommand, ScriptId, ScriptUse,
};
use flotilla_gateway::requests;
use flotilla_protocol::call::{Question, Topic};
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_protocol::scan::{PageFill, ScanRequest};
use flotilla_protocol::terms::Relief;
use flotilla_types::{
    Change, Key, KeyRange, Mutation, Operation, OperationResult, Purpose, Rights, Slot, Space,
};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Mutex, MutexGuard};

/// The memory of a cached script, besides its text.
const ENTRY_BYTES: usize = 128;
/// Limits the scripts of an application that generates their texts. Unlike a limit for the whole
/// cluster, it needs only one shard.
const SLOT_SCRIPTS_MAX: usize = 8;
/// Some clients compare the whole text.
const NO_SCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";

pub struct ScriptCache {
    texts: Mutex<Generations>,
    bytes_max: usize,
}

/// A text that is used moves to `recent`. When that has half of the memory, it replaces `old`.
#[derive(Default)]
struct Generations {
    recent: BTreeMap<ScriptId, Bytes>,
    recent_bytes: usize,
    old: BTreeMap<ScriptId, Bytes>,
    old_bytes: usize,
}

/// The scripts of one call. Numbers are indexes of its commands.
#[derive(Default)]
pub(crate) struct CallScripts {
    /// `None` if the script is unknown.
    texts: BTreeMap<ScriptId, Option<Bytes>>,
    /// The commands that bring a text.
    brought: Vec<(usize, ScriptUse)>,
    /// The commands that name an unknown script, which are kept here while the call runs.
    unknown: Vec<(usize, Invocation)>,
    /// Likewise, the units of all commands.
    units: Vec<u32>,
}

impl ScriptCache {
    pub(crate) fn new(bytes_max: usize) -> ScriptCache {
        ScriptCache { texts: Mutex::default(), bytes_max }
    }

    /// For `SCRIPT FLUSH`, which asks all nodes with `Topic::Scripts`.
    pub fn clear(&self) {
        *self.lock() = Generations::default();
    }

    pub fn count(&self) -> usize {
        let texts = self.lock();
        texts.recent.len() + texts.old.len()
    }

    pub fn bytes(&self) -> usize {
        let texts = self.lock();
        texts.recent_bytes + texts.old_bytes
    }

    fn get(&self, id: ScriptId) -> Option<Bytes> {
        let mut texts = self.lock();
        if let Some(text) = texts.recent.get(&id) {
            return Some(text.clone());
        }
        let text = texts.old.get(&id)?.clone();
        texts.insert(id, text.clone(), self.bytes_max);
        Some(text)
    }

    fn insert(&self, id: ScriptId, text: Bytes) {
        self.lock().insert(id, text, self.bytes_max);
    }

    fn lock(&self) -> MutexGuard<'_, Generations> {
        self.texts.lock().expect("no thread panics with this lock")
    }
}

impl Generations {
    fn insert(&mut self, id: ScriptId, text: Bytes, bytes_max: usize) {
        if self.recent.contains_key(&id) {
            return;
        }
        if let Some(old) = self.old.remove(&id) {
            self.old_bytes -= ENTRY_BYTES + old.len();
        }
        let bytes = ENTRY_BYTES + text.len();
        if self.recent_bytes + bytes > bytes_max / 2 {
            self.old = std::mem::take(&mut self.recent);
            self.old_bytes = std::mem::take(&mut self.recent_bytes);
        }
        self.recent.insert(id, text);
        self.recent_bytes += bytes;
    }
}

impl CallScripts {
    /// A command also finds the scripts that earlier ones bring.
    pub(crate) async fn resolve(
        commands: &[Invocation],
        service: &Service,
    ) -> Result<CallScripts, Failure> {
        let mut scripts = CallScripts::default();
        let mut bytes = 0;
        for (at, invocation) in commands.iter().enumerate() {
            let Some(used) = ScriptUse::of(invocation) else { continue };
            match &used {
                ScriptUse::Evaluates(id, text) | ScriptUse::Loads(id, text) => {
                    scripts.texts.insert(*id, Some(text.clone()));
                    scripts.brought.push((at, used));
                }
                ScriptUse::Names(id) => {
                    if let Entry::Vacant(entry) = scripts.texts.entry(*id) {
                        let text = entry.insert(find(*id, service).await?);
                        bytes += text.as_ref().map_or(0, Bytes::len);
                        check_size(bytes, service)?;
                    }
                    if scripts.texts[id].is_none() {
                        scripts.unknown.push((at, Invocation::default()));
                    }
                }
            }
        }
        Ok(scripts)
    }

    pub(crate) fn texts(&self) -> Vec<(ScriptId, Bytes)> {
        self.texts.iter().filter_map(|(id, text)| Some((*id, text.clone()?))).collect()
    }

    /// An executor may still have a script that was flushed, so it must not see these commands.
    pub(crate) fn take_unknown(&mut self, call: &mut CallRequest) {
        self.units.clone_from(&call.units);
        for (at, invocation) in self.unknown.iter_mut().rev() {
            *invocation = call.commands.remove(*at);
            if !call.units.is_empty() {
                call.units.remove(*at);
            }
        }
    }

    pub(crate) fn put_unknown_back(&mut self, call: &mut CallRequest) {
        call.units = std::mem::take(&mut self.units);
        for (at, invocation) in &mut self.unknown {
            call.commands.insert(*at, std::mem::take(invocation));
        }
    }

    /// Completes the executor's replies, and keeps the texts that have compiled.
    pub(crate) async fn finish(
        self,
        mut replies: Vec<Value>,
        rights: &Rights,
        service: &Service,
    ) -> Vec<Value> {
        for (at, _) in self.unknown {
            replies.insert(at, Value::Error(NO_SCRIPT.to_owned()));
        }
        let may_store = rights.is_admin || !rights.write.is_empty();
        for (at, used) in self.brought {
            match (used, &replies[at]) {
                (_, reply) if ErrorKind::of(reply) == Some(ErrorKind::Compilation) => {}
                (ScriptUse::Loads(..), Value::Error(_)) | (ScriptUse::Names(_), _) => {}
                (ScriptUse::Loads(id, text), _) if may_store => {
                    if let Err(error) = store(id, text, service).await {
                        replies[at] = error;
                    }
                }
                (ScriptUse::Loads(id, text) | ScriptUse::Evaluates(id, text), _) => {
                    service.shared.scripts.insert(id, text)
                }
            }
        }
        replies
    }
}

pub(crate) async fn run(
    call: ScriptCacheCommand,
    user: &dyn User,
    service: &Service,
) -> Result<Value, Value> {
    let ScriptCacheCommand::Exists(ids) = call else {
        let reply = flush(service).await;
        user.audit("script|flush", if reply.is_ok() { 200 } else { 503 });
        return reply;
    };
    let mut replies = Vec::with_capacity(ids.len());
    for id in ids {
        let text = match id {
            Some(id) => {
                find(id, service).await.map_err(|failure| service.failure_reply(failure))?
            }
            None => None,
        };
        replies.push(Value::Integer(text.is_some().into()));
    }
    Ok(Value::Array(replies))
}

/// A node that is cut off keeps its texts. That is harmless: a SHA-1 always names the same text.
async fn flush(service: &Service) -> Result<Value, Value> {
    keyspace::flush([KeyRange::of_purpose(Purpose::Script)], service).await?;
    service
        .request(requests::ask_all_nodes(Question { topic: Topic::Scripts, body: Bytes::new() }))
        .await?;
    Ok(Value::OK)
}

fn check_size(bytes: usize, service: &Service) -> Result<(), Failure> {
    let limit = service.command_bytes_max();
    if bytes <= limit {
        return Ok(());
    }
    let detail = format!(
        "the scripts of the transaction exceed the limit of {limit} bytes (--memory-bytes)"
    );
    Err(Failure::not_applied(FailureReason::TooLarge, detail))
}

fn key_of(id: ScriptId) -> Key {
    Key::internal(Purpose::Script, Slot::of(&id), &id)
}

async fn find(id: ScriptId, service: &Service) -> Result<Option<Bytes>, Failure> {
    if let Some(text) = service.shared.scripts.get(id) {
        return Ok(Some(text));
    }
    let mut read = service.send(requests::run(vec![Operation::Get(key_of(id))])).await?;
    let Some(OperationResult::Value { value, .. }) = read.results.pop() else {
        return Ok(None);
    };
    // A copy, because the value counts as an unread reply.
    let text = Bytes::copy_from_slice(&value);
    service.shared.scripts.insert(id, text.clone());
    Ok(Some(text))
}

/// Each new client loads its scripts, so most of them are stored already.
async fn store(id: ScriptId, text: Bytes, service: &Service) -> Result<(), Value> {
    let key = key_of(id);
    let read = service.run_alone(vec![Operation::Get(key.clone())], Relief::None).await;
    if read.map_err(|failure| service.failure_reply(failure))?.results == [OperationResult::Absent]
    {
        let stored = stored_in(key.slot(), service).await?;
        let oldest = stored.into_iter().skip(SLOT_SCRIPTS_MAX - 1);
        let deletes = oldest.map(|key| Mutation::new(key, Change::Delete));
        let writes = deletes.chain([Mutation::put(key, text.clone())]);
        service.request(requests::run(writes.map(Operation::Write).collect())).await?;
    }
    service.shared.scripts.insert(id, text);
    Ok(())
}

/// The keys of a slot's scripts, newest first. Concurrent loads can leave more than the limit.
async fn stored_in(slot: Slot, service: &Service) -> Result<Vec<Key>, Value> {
    let prefix = Key::internal(Purpose::Script, slot, &[]);
    let scan = ScanRequest {
        range: KeyRange::of_prefix(prefix.as_bytes()).in_space(Space::INTERNAL),
        reverse: false,
        keys_only: true,
        items_max: 100,
        bytes_max: 64 << 10,
        fill: PageFill::Whole,
    };
    let mut page = service.request(requests::scan(scan)).await?;
    page.items.sort_by_key(|item| Reverse(item.version));
    Ok(page.items.into_iter().map(|item| item.key).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_in_use_survives_a_flood_of_others() {
        let text = Bytes::from(vec![b' '; 1_000 - ENTRY_BYTES]);
        let cache = ScriptCache::new(10_000);
        for number in 0..100 {
            cache.insert([number; 20], text.clone());
            assert!(cache.get([0; 20]).is_some() && cache.count() <= 10);
        }
        assert_eq!(cache.get([1; 20]), None);
    }
}
