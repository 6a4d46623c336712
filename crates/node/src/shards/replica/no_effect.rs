//! A write without an effect is a read (decision 134).
//!
//! The leader evaluates such a write once, when it arrives. The answer then waits for a leadership
//! check, as a get does. In any doubt the write goes to the log at once, so nothing waits here.

use super::Replica;
use crate::shards::replica::clients::Waiting;
use crate::shards::replica::kinds::{FoundReply, ShardRequest};
use crate::shards::requests::scan::ScanParts;
use crate::turn::Context;
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::transaction::ShardWrite;
use flotilla_state_machine::read::chunk_rows::ChunkRows;
use flotilla_state_machine::read::key::decode_stored;
use flotilla_types::{
    BitField, Change, Edit, FieldBytes, Key, KeyHead, KeyUpdate, Mutation, MutationResult,
    Operation, OperationResult, Stored, Tag, Timestamp, TransactionResult, Version, evaluate,
    planted_bug,
};

/// Each may have its own chunk, which the loop must verify.
const BIT_FIELDS_MAX: usize = 8;

/// Whether a look at the key is worth its time. A plain put always has an effect.
fn may_have_no_effect(mutation: &Mutation) -> bool {
    let is_candidate = match (&mutation.change, mutation.as_edit()) {
        (Change::Delete, _) | (_, Some(Edit::SetDeadline { .. })) => true,
        (Change::Put { .. }, _) | (_, Some(Edit::Replace(_))) => !mutation.condition.is_always(),
        _ => false,
    };
    // The shard records the result of a request with an id.
    is_candidate && mutation.request_id.is_none() && !mutation.key.space().is_internal()
}

/// The operations of a transaction without checks.
fn plain_operations(request: &Request) -> Option<&[Operation]> {
    let Request::WriteShard(_, step) = request else { return None };
    let ShardWrite::Run(part) = &**step else { return None };
    let transaction = &part.transaction;
    let is_plain = transaction.checks.is_empty() && transaction.request_id.is_none();
    is_plain.then_some(&transaction.then)
}

fn is_candidate(operation: &Operation) -> bool {
    match operation {
        Operation::Write(mutation) => may_have_no_effect(mutation),
        Operation::Get(_) | Operation::Head(_) => true,
        _ => false,
    }
}

impl Replica {
    /// Turns a write into [`ShardRequest::NoEffect`] if it would change nothing now.
    #[inline]
    pub(crate) fn look_at_write(
        &mut self,
        write: Waiting,
        scans: &mut ScanParts,
        cx: &Context,
    ) -> Waiting {
        match (self.reply_without_effect(&write, scans, cx), write) {
            (Some(reply), Waiting::Request(waiter, ShardRequest::Write(write))) => {
                let found = Box::new(FoundReply { reply, term: self.group.term() });
                Waiting::Request(waiter, ShardRequest::NoEffect(write, found))
            }
            (_, write) => write,
        }
    }

    #[inline]
    fn reply_without_effect(
        &mut self,
        write: &Waiting,
        scans: &mut ScanParts,
        cx: &Context,
    ) -> Option<Reply> {
        let Waiting::Request(waiter, ShardRequest::Write(request)) = write else { return None };
        if waiter.terms.reservation.is_some() {
            return None;
        }
        let reply = match &**request {
            Request::Write(mutation) if may_have_no_effect(mutation) => {
                Reply::Written(self.result_without_effect(mutation, cx)?)
            }
            request => {
                let result_of = |operation: &Operation| match operation {
                    Operation::Write(mutation) => {
                        self.result_without_effect(mutation, cx).map(OperationResult::Written)
                    }
                    read => self.row(read.key(), cx)?.is_none().then_some(OperationResult::Absent),
                };
                let results = match plain_operations(request)? {
                    [ranges @ .., Operation::Write(edit)]
                        if let [Operation::Range(_), ..] = ranges =>
                    {
                        self.bits_without_effect(ranges, edit, cx)?
                    }
                    all if all.iter().all(is_candidate) => {
                        all.iter().map(result_of).collect::<Option<_>>()?
                    }
                    _ => return None,
                };
                Reply::Transaction(TransactionResult { succeeded: true, results })
            }
        };
        if !self.has_applied_writes_of(request, cx) {
            return None;
        }
        let (waiting, shard) = self.split(scans);
        waiting.could_run(write, &shard, cx).then_some(reply)
    }

    fn result_without_effect(&self, mutation: &Mutation, cx: &Context) -> Option<MutationResult> {
        // The log gets another write: see `Serving::adapt_deadlines`.
        if mutation.deadline().is_some() && self.time(cx) != cx.time() {
            return None;
        }
        let (stored, clock) = self.row_that_stays(&mutation.key, cx)?;
        let (result, update) = evaluate(mutation, stored.as_ref(), clock, Version(0));
        matches!(update, KeyUpdate::Keep).then_some(result)
    }

    /// For a `SETBIT` or a `BITFIELD`, which reads the range of each field before its edit.
    fn bits_without_effect(
        &self,
        ranges: &[Operation],
        edit: &Mutation,
        cx: &Context,
    ) -> Option<Vec<OperationResult>> {
        let Some(Edit::Bits { fields, value_bytes_max }) = edit.as_edit() else { return None };
        let is_plain = edit.condition.is_always() && edit.request_id.is_none();
        if !is_plain || ranges.len() != fields.len() || fields.len() > BIT_FIELDS_MAX {
            return None;
        }
        let key = &edit.key;
        let Stored { head, value, .. } = self.row_that_stays(key, cx)?.0?;
        let KeyHead { version, tag, value_bytes, deadline, .. } = head;
        let fits = BitField::length_for(fields) <= value_bytes.min(*value_bytes_max) as usize;
        if tag != Tag::STRING || !fits {
            return None;
        }
        // A chunk that is not in memory counts as missing, and so the write goes to the log.
        let get = |row: &[u8]| Ok((cx.quick_read)(row).flatten());
        let chunks = ChunkRows { get, row_prefix: self.row_prefix, key, head };
        let mut old = FieldBytes::new();
        let mut results = Vec::new();
        for (field, read) in fields.iter().zip(ranges) {
            let Operation::Range(range) = read else { return None };
            let bytes = range.within(value_bytes as usize);
            if range.key != *key || bytes != field.bytes() {
                return None;
            }
            let value = match head.chunks {
                0 => range.of(&value),
                _ => chunks.read_range(bytes).ok()?,
            };
            old.extend(field.bytes().zip(value.iter().copied()));
            results.push(OperationResult::Value { version, tag, value, expires_at: deadline });
        }
        let unchanged = MutationResult::ConditionFailed { present: Some(version) };
        results.push(OperationResult::Written(unchanged));
        BitField::changes(fields, &old).is_empty().then_some(results)
    }

    /// The row with the shard's time. `None` also if an entry would end the key.
    fn row_that_stays(&self, key: &Key, cx: &Context) -> Option<(Option<Stored>, Timestamp)> {
        let stored = self.row(key, cx)?;
        let mut clock = self.applied.clock();
        if let Some(end) = stored.as_ref().and_then(|stored| stored.head.end()) {
            // The shard's clock lags. An entry would advance it, and so end a key that is due.
            let time = self.time(cx);
            clock = clock.max(time);
            if time == Timestamp(0) || end <= clock {
                return None;
            }
        }
        Some((stored, clock))
    }

    /// The outer `None`: the row is damaged, or reading it would wait for the disk.
    fn row(&self, key: &Key, cx: &Context) -> Option<Option<Stored>> {
        let row_key = self.row_prefix.key_row(key.space(), key.as_bytes());
        let Some(row) = (cx.quick_read)(&row_key)? else { return Some(None) };
        decode_stored(&row_key, row).ok().map(Some)
    }

    /// Whether the store has the effects of all writes of these keys that the leader has accepted.
    fn has_applied_writes_of(&self, request: &Request, cx: &Context) -> bool {
        planted_bug!(cx, NoEffectIgnoresUnapplied, return true);
        let keys: Vec<Key> = request.keys().cloned().collect();
        let needed =
            self.clients.index_needed_by(&keys, self.group.last_index(), self.group.term());
        needed <= self.applied.index() && !self.clients.may_have_pending(&keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::context;
    use flotilla_types::{Match, Ttl};

    #[test]
    fn a_lock_with_an_absolute_deadline_has_an_effect_while_its_shard_is_ahead() {
        const NOW: u64 = 1_000_000;
        let mut cx = context();
        cx.now.wall = Timestamp(NOW);
        cx.quick_read = Box::new(|_| Some(None));
        let mut replica = Replica::lone_leader(&cx);
        replica.fake_applied(|result| result.clock = Timestamp(NOW + 3_600_000));
        assert_eq!(cx.time(), Timestamp(NOW));

        let key = Key::new("lock").expect("short");
        let delete = Mutation::new(key.clone(), Change::Delete);
        assert!(replica.result_without_effect(&delete, &cx).is_some());
        let mut lock = Mutation::put_with_ttl(key, "me", Ttl::Until(Timestamp(NOW + 60_000)));
        lock.condition.if_none_match = Some(Match::Any);
        assert_eq!(replica.result_without_effect(&lock, &cx), None);
    }
}
