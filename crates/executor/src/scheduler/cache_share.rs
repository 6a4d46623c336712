//! The commits of cache databases may wait for seconds at their shards. So their calls and commits
//! get only a share of the executors' memory. Further calls wait at their clients' nodes.

use super::Scheduler;
use super::batch::CommitBatch;
use flotilla_commands::CallRequest;
use flotilla_protocol::request::Failure;
use flotilla_types::Permit;

impl Scheduler {
    /// `None` unless the call writes to a cache.
    pub(super) fn share_for_call(
        &self,
        call: &CallRequest,
        bytes: usize,
    ) -> Result<Option<Permit>, Failure> {
        if !self.host.limit_of(call.space).is_some_and(|limit| limit.is_cache)
            || call.is_read_only()
        {
            return Ok(None);
        }
        self.charge_share(bytes, self.options.waiting_bytes_max / 2).map(Some)
    }

    /// A commit can be much larger than its calls.
    pub(super) fn add_to_share(&self, batch: &mut CommitBatch) -> Result<(), Failure> {
        if batch.members.iter().any(|member| member.call.share.is_some()) {
            let used_max = self.options.waiting_bytes_max / 4 * 3 + batch.load().call_bytes;
            batch.share = Some(self.charge_share(batch.bytes, used_max)?);
        }
        Ok(())
    }

    /// As elsewhere, commits that wait for an unavailable shard do not count.
    fn charge_share(&self, bytes: usize, used_max: usize) -> Result<Permit, Failure> {
        let stalled = self.flights.stalled();
        let pool = self.flights.of_caches();
        if pool.used() > used_max + stalled.call_bytes + stalled.commit_bytes + stalled.large_bytes
        {
            return Err(Failure::executor_is_full());
        }
        Ok(pool.charge(bytes))
    }
}
