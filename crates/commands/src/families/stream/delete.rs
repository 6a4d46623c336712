//! Commands that remove entries by their ids: `XDEL`, `XDELEX` and `XACKDEL`.

use super::references::Policy;
use super::{ENTRIES, Stream, StreamId, number};
use crate::arguments::{Arguments, is, syntax_error};
use crate::events::EventRule;
use crate::tree::gather;
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::parse_integer;
use std::collections::BTreeSet;

/// The replies of `XDELEX` and `XACKDEL` for one id.
const NOT_FOUND: Value = Value::Integer(-1);
const DELETED: Value = Value::Integer(1);
const STILL_REFERENCED: Value = Value::Integer(2);
/// The memory of an id in the sets of a command, beyond that of any argument.
const ID_BYTES: usize = 96;

pub(super) fn xdel(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let Some(mut stream) = Stream::open(cx, &arguments.key()?)? else { return Ok(number(0)) };
    let length = stream.len();
    gather(&arguments.words[1..], |word| stream.delete(cx, StreamId::argument(word)?))?;
    let removed = length.saturating_sub(stream.len());
    stream.save(cx)?;
    Ok(number(removed))
}

pub(super) fn xdelex(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let stream = Stream::open(cx, &arguments.key()?)?;
    let (policy, words) = parse_options(&arguments.words[1..])?;
    let Some(mut stream) = stream else { return Ok(Value::Array(vec![NOT_FOUND; words.len()])) };
    let ids = parse_ids(cx, words)?;
    let kept = stream.apply_policy(cx, policy, &ids)?;
    let replies = gather(ids, |id| {
        if kept.contains(&id) {
            return Ok(STILL_REFERENCED);
        }
        Ok(if stream.delete(cx, id)? { DELETED } else { NOT_FOUND })
    })?;
    stream.save(cx)?;
    Ok(Value::Array(replies))
}

pub(super) fn xackdel(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let stream = Stream::open(cx, &arguments.key()?)?;
    let (policy, words) = parse_options(&arguments.words[2..])?;
    let none_found = || Ok(Value::Array(vec![NOT_FOUND; words.len()]));
    let Some(mut stream) = stream else { return none_found() };
    let Some(group) = stream.group(cx, &arguments.words[1])? else { return none_found() };
    let ids = parse_ids(cx, words)?;
    let acknowledged = gather(ids, |id| Ok(stream.remove_pending(cx, &group, id)?.then_some(id)))?;
    let kept = stream.apply_policy(cx, policy, acknowledged.iter().flatten())?;
    let replies = gather(acknowledged, |id| match id {
        None => Ok(NOT_FOUND),
        Some(id) if kept.contains(&id) => Ok(STILL_REFERENCED),
        // The reply is the same if the entry was deleted earlier.
        Some(id) => stream.delete(cx, id).map(|_| DELETED),
    })?;
    stream.save(cx)?;
    Ok(Value::Array(replies))
}

/// Returns the policy, and the words after the last `IDS` and its number.
fn parse_options(mut words: &[Bytes]) -> Result<(Policy, &[Bytes]), Value> {
    let mut policy = None;
    let mut ids = None;
    while let [option, rest @ ..] = words {
        words = match (Policy::of_option(option), rest) {
            (Some(given), _) if policy.is_none() => {
                policy = Some(given);
                rest
            }
            (None, [count, rest @ ..]) if is(option, "ids") => {
                let count = parse_integer(count).filter(|count| *count > 0);
                let count = count
                    .ok_or_else(|| Value::error("Number of IDs must be a positive integer"))?;
                let (listed, rest) = rest.split_at_checked(count as usize).ok_or_else(|| {
                    Value::error("The `numids` parameter must match the number of arguments")
                })?;
                ids = Some(listed);
                rest
            }
            _ => return Err(syntax_error()),
        };
    }
    Ok((policy.unwrap_or_default(), ids.ok_or_else(syntax_error)?))
}

fn parse_ids(cx: &mut Context, words: &[Bytes]) -> Result<Vec<StreamId>, Stop> {
    cx.hold(words.len() * ID_BYTES)?;
    Ok(words.iter().map(|word| StreamId::argument(word)).collect::<Result<_, _>>()?)
}

impl Stream {
    /// Prepares the removal of these entries. Returns the ids that must stay.
    fn apply_policy<'a>(
        &mut self,
        cx: &mut Context,
        policy: Policy,
        ids: impl IntoIterator<Item = &'a StreamId>,
    ) -> Result<BTreeSet<StreamId>, Stop> {
        let ids: BTreeSet<StreamId> = ids.into_iter().copied().collect();
        match policy {
            Policy::KeepReferences => {}
            Policy::DeleteReferences => self.remove_references(cx, &ids)?,
            Policy::OnlyAcknowledged => return self.referenced(cx, &ids),
        }
        Ok(BTreeSet::new())
    }

    /// Returns whether the entry existed. Only then does the command have a keyspace event.
    fn delete(&mut self, cx: &mut Context, id: StreamId) -> Result<bool, Stop> {
        if !self.trees.remove(cx, ENTRIES, &id.to_key())? {
            return Ok(false);
        }
        cx.set_event(EventRule::Edits("xdel"));
        self.state.max_deleted_id = self.state.max_deleted_id.max(id);
        if id == self.state.first_id {
            self.update_first_id(cx)?;
        }
        Ok(true)
    }
}
