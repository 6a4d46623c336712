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
use flotilla_state_machine::read::key::decode_stored;
use flotilla_types::{
    Change, Edit, Key, KeyUpdate, Mutation, MutationResult, Operation, OperationResult, Stored,
    Timestamp, TransactionResult, Version, evaluate, planted_bug,
};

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

/// The operations of a transaction that may have no effect.
fn candidates_of(request: &Request) -> Option<&[Operation]> {
    let Request::WriteShard(_, step) = request else { return None };
    let ShardWrite::Run(part) = &**step else { return None };
    let transaction = &part.transaction;
    let is_candidate = |operation: &Operation| match operation {
        Operation::Write(mutation) => may_have_no_effect(mutation),
        Operation::Get(_) | Operation::Head(_) => true,
        _ => false,
    };
    let is_plain = transaction.checks.is_empty() && transaction.request_id.is_none();
    (is_plain && transaction.then.iter().all(is_candidate)).then_some(&transaction.then)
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
                let results = candidates_of(request)?.iter().map(result_of);
                let results = results.collect::<Option<_>>()?;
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
        let stored = self.row(&mutation.key, cx)?;
        let mut clock = self.applied.clock();
        if let Some(end) = stored.as_ref().and_then(|stored| stored.head.end()) {
            // The shard's clock lags. An entry would advance it, and so end a key that is due.
            let time = self.time(cx);
            clock = clock.max(time);
            if time == Timestamp(0) || end <= clock {
                return None;
            }
        }
        let (result, update) = evaluate(mutation, stored.as_ref(), clock, Version(0));
        matches!(update, KeyUpdate::Keep).then_some(result)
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
