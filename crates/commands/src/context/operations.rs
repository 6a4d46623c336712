//! Runs the operations of a [`Plan`] with the state machine's own `evaluate`. So a command on
//! strings has one definition, inside and outside of calls.

use super::{Context, Row, Stop, events};
use crate::events::EventRule;
use crate::{Event, Plan};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::{
    Change, Edit, FieldTimes, Head, Key, KeyAccess, KeyHead, KeyUpdate, Mutation, MutationResult,
    Operation, OperationResult, Stored, Timestamp, Ttl, Version, evaluate,
};

/// Versions are assigned by the commit, and no reply of Redis has one.
const NO_VERSION: Version = Version(0);
/// The work of a sum in software.
const FLOAT_UNITS: usize = 200;
/// Of a value that an operation copies or counts.
const BYTES_PER_UNIT: usize = 32;

impl Context<'_> {
    pub(crate) fn run_plan(&mut self, Plan { operations, shape }: Plan) -> Result<Value, Stop> {
        self.require_operations(&operations)?;
        let reply = match &operations[..] {
            [only] => shape.reply(&[self.operate(only)?]),
            several => {
                let results = several.iter().map(|operation| self.operate(operation));
                shape.reply(&results.collect::<Result<Vec<_>, _>>()?)
            }
        };
        if matches!(reply, Value::Error(_)) { Err(reply.into()) } else { Ok(reply) }
    }

    pub(super) fn set_if_absent(&mut self, puts: &[Operation]) -> Result<Value, Stop> {
        self.require_operations(puts)?;
        for put in puts {
            let id = self.read(put.key())?;
            if self.overlay.entry(id).row.is_some() {
                return Ok(Value::Integer(0));
            }
        }
        for put in puts {
            self.operate(put)?;
        }
        Ok(Value::Integer(1))
    }

    /// Like `SET` with a time, but the event of the new value has this name.
    pub(crate) fn put_expiring(
        &mut self,
        key: &Key,
        value: Bytes,
        ttl: Ttl,
        event: &'static str,
    ) -> Result<(), Stop> {
        self.require(KeyAccess::Write, key)?;
        let put = Mutation::new(key.clone(), Change::Put { value, ttl: Some(ttl) });
        self.mutate(&put, event).map(drop)
    }

    pub(crate) fn require_operations(&mut self, operations: &[Operation]) -> Result<(), Stop> {
        let rights = &self.caller().rights;
        let is_allowed = operations.iter().all(|operation| rights.allows_operation(operation));
        if is_allowed { Ok(()) } else { Err(self.deny("a key")) }
    }

    fn operate(&mut self, operation: &Operation) -> Result<OperationResult, Stop> {
        if let Some(mutation) = operation.mutation() {
            return self.mutate(mutation, "set").map(OperationResult::Written);
        }
        let id = self.read(operation.key())?;
        let Some(Row { tag, value, ttl }) = self.overlay.entry(id).row.clone() else {
            return Ok(OperationResult::Absent);
        };
        let now = self.trusted_time(operation.key());
        let expires_at = ttl.map(|ttl| ttl.deadline(now));
        if let Operation::Range(range) = operation {
            let value = range.of(&value);
            self.charge(value.len() / BYTES_PER_UNIT)?;
            self.overlay.note_returned(id);
            return Ok(OperationResult::Value { version: NO_VERSION, value, expires_at, tag });
        }
        if operation.is_get() {
            self.overlay.note_returned(id);
            return Ok(OperationResult::Value { version: NO_VERSION, value, expires_at, tag });
        }
        Ok(OperationResult::Head(Head {
            version: NO_VERSION,
            value_bytes: value.len() as u32,
            expires_at,
            read_at: now,
            tag,
        }))
    }

    fn mutate(
        &mut self,
        mutation: &Mutation,
        put_event: &'static str,
    ) -> Result<MutationResult, Stop> {
        let relative = self.with_relative_deadline(mutation);
        let mutation = relative.as_ref().unwrap_or(mutation);
        let key = &mutation.key;
        // A plain `SET` needs no check, so it conflicts with no other writer.
        let is_blind = mutation.condition.is_always()
            && matches!(mutation.change, Change::Put { ttl: None | Some(Ttl::For(_)), .. });
        let id = if is_blind { self.touch(key)? } else { self.read(key)? };
        let row = self.overlay.entry(id).row.clone();
        let ttl = match &mutation.change {
            Change::Put { ttl, .. } => *ttl,
            Change::Edit(edit) if let Edit::SetDeadline { ttl, .. } = **edit => ttl,
            _ => row.as_ref().and_then(|row| row.ttl),
        };
        if matches!(mutation.as_edit(), Some(Edit::AddFloat(_))) {
            self.charge(FLOAT_UNITS)?;
        }
        if matches!(mutation.as_edit(), Some(Edit::Splice { .. } | Edit::Bits { .. })) {
            let length = mutation.length_after(row.as_ref().map(|row| row.value.len() as u64));
            self.charge(length.unwrap_or(0) as usize / BYTES_PER_UNIT)?;
        }
        let now = self.trusted_time(key);
        let before = row.map(|row| unexpired(row, now));
        let (result, update) = evaluate(mutation, before.as_ref(), now, NO_VERSION);
        if let KeyUpdate::Set(after) = update {
            let is_removed = after.is_none();
            let rule = events::rule_of(mutation, is_removed);
            self.set_event(rule.unwrap_or(EventRule::Edits(put_event)));
            let row = after.map(|Stored { head, value, .. }| Row { tag: head.tag, value, ttl });
            self.write_as(id, row, mutation.keeps_value() && !is_removed)?;
            if !is_removed && matches!(mutation.change, Change::Put { ttl: Some(_), .. }) {
                self.notify(key, Event::EXPIRE)?;
            }
            // As in a transaction, each write of `MSET k 1 k 2` is a change.
            if self.is_own_unit && !self.is_nested() {
                self.overlay.end_unit(self.limits().new_bytes_max)?;
            }
        }
        Ok(result)
    }

    /// Until the nodes agree on the time, this node's clock may be far ahead, and must not turn a
    /// deadline into a delete. The shard's clock can only lag.
    fn trusted_time(&self, key: &Key) -> Timestamp {
        if self.node_time == Timestamp(0) { self.time_of(key) } else { self.now() }
    }

    /// A clock that is ahead would delete the key early. So a deadline becomes a TTL, as it does at
    /// the leader for a write outside of a call.
    fn with_relative_deadline(&self, mutation: &Mutation) -> Option<Mutation> {
        let is_ahead = self.node_time != Timestamp(0) && self.now().is_ahead_of(self.node_time);
        if !is_ahead || mutation.deadline().is_none() {
            return None;
        }
        let mut relative = mutation.clone();
        relative.make_deadline_relative(self.node_time);
        Some(relative)
    }
}

/// Only the shard's clock ends a key, and it may be behind `now`.
fn unexpired(Row { tag, value, ttl }: Row, now: Timestamp) -> Stored {
    let deadline = ttl.map(|ttl| ttl.deadline(now).max(Timestamp(now.0 + 1)));
    let head = KeyHead::of_value(NO_VERSION, tag, &value, deadline);
    Stored::new(KeyHead { fields: FieldTimes::NONE, ..head }, value)
}
