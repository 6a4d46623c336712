//! Commits may wait for seconds at their shards if they write to a cache, or under the prefixes of
//! a lagging index. So such calls and commits get only a share of the executors' memory. Further
//! calls wait at their clients' nodes.

use super::Scheduler;
use super::batch::CommitBatch;
use flotilla_commands::CallRequest;
use flotilla_protocol::request::Failure;
use flotilla_types::Permit;
use flotilla_types::index::IndexScope;

/// What slows a writer. Each has its own share, so that an index does not stop a cache.
#[derive(Clone, Copy, Debug)]
pub(super) enum SlowedBy {
    Cache,
    Index,
}

/// What a call has of the share of its kind.
#[derive(Debug)]
pub(super) struct Share {
    cause: SlowedBy,
    _permit: Permit,
}

impl Scheduler {
    /// `None` unless the call is such a writer.
    pub(super) fn share_for_call(
        &self,
        call: &CallRequest,
        bytes: usize,
    ) -> Result<Option<Share>, Failure> {
        let has_key = |scope: &IndexScope| {
            scope.database == call.space && call.keys().any(|key| scope.has_key(&key))
        };
        let cause = if self.host.limit_of(call.space).is_some_and(|limit| limit.is_cache) {
            SlowedBy::Cache
        } else if self.host.has_lagging_index(&has_key) {
            SlowedBy::Index
        } else {
            return Ok(None);
        };
        if call.is_read_only() {
            return Ok(None);
        }
        let permit = self.charge_share(cause, bytes, self.share_bytes(cause))?;
        Ok(Some(Share { cause, _permit: permit }))
    }

    /// A commit can be much larger than its calls.
    pub(super) fn add_to_share(&self, batch: &mut CommitBatch) -> Result<(), Failure> {
        let shares = batch.members.iter().filter_map(|member| member.call.share.as_ref());
        if let Some(cause) = shares.map(|share| share.cause).next() {
            let used_max = self.share_bytes(cause) / 2 * 3 + batch.load().call_bytes;
            batch.share = Some(self.charge_share(cause, batch.bytes, used_max)?);
        }
        Ok(())
    }

    fn share_bytes(&self, cause: SlowedBy) -> usize {
        match cause {
            SlowedBy::Cache => self.options.waiting_bytes_max / 2,
            SlowedBy::Index => self.options.waiting_bytes_max / 4,
        }
    }

    /// As elsewhere, commits that wait for an unavailable shard do not count.
    fn charge_share(
        &self,
        cause: SlowedBy,
        bytes: usize,
        used_max: usize,
    ) -> Result<Permit, Failure> {
        let stalled = self.flights.stalled();
        let pool = self.flights.slowed_by(cause);
        if pool.used() > used_max + stalled.call_bytes + stalled.commit_bytes + stalled.large_bytes
        {
            return Err(Failure::executor_is_full());
        }
        Ok(pool.charge(bytes))
    }
}
