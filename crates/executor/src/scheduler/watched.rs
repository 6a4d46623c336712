//! Finds the calls whose watched keys have changed. Only the shards know whether an absent key was
//! written, because its row does not show it.

use super::batch::{CommitBatch, Member};
use super::call::RunEffect;
use super::{Event, PendingCall, Scheduler};
use flotilla_commands::{CallReply, Found, LocalStore};
use flotilla_gateway::requests;
use flotilla_types::{Check, Expected, Transaction};

/// The run of a call finds the changes of further keys.
const EARLY_KEYS_MAX: usize = 8;
/// After that, a watcher of absent keys shares no commit with others, who could keep failing it.
const SHARED_CONFLICTS_MAX: u32 = 2;

impl Member {
    /// The checks that its reply depends on, beyond those of the rows.
    pub(super) fn watch_checks(&self) -> impl Iterator<Item = Check> {
        let absent = self.call.request.absent_since.iter();
        let needed = absent.filter(|_| !matches!(self.reply, CallReply::WatchFailed));
        needed.map(|(key, version)| Check {
            key: key.clone(),
            expected: Expected::AbsentSince(*version),
        })
    }
}

impl Scheduler {
    /// Replicas and the cache have only committed rows, and versions only rise. So a higher version
    /// needs no check, and the call delays nobody.
    pub(super) fn has_changed_watch(
        &self,
        call: &PendingCall,
        local_store: &dyn LocalStore,
    ) -> bool {
        let present =
            call.request.watched.iter().filter_map(|(key, version)| Some((key, (*version)?)));
        let absent = call.request.absent_since.iter().map(|(key, version)| (key, *version));
        present.chain(absent).take(EARLY_KEYS_MAX).any(|(key, watched)| {
            let found = self.cache.choose(key, local_store.row(key));
            matches!(found, Found::Present(row) if row.head.version > watched)
        })
    }

    /// Confirms the reply `WatchFailed` for each call whose own checks fail.
    pub(super) fn check_watches(&mut self, mut batch: Box<CommitBatch>) {
        let timeout = batch.deadline - self.host.now();
        let mut reads = Vec::new();
        for (at, member) in batch.members.iter().enumerate() {
            let checks: Vec<Check> = member.watch_checks().collect();
            if !checks.is_empty() {
                let read = requests::transact(Transaction { checks, ..Transaction::default() });
                reads.push((at, read.send(&*self.host, timeout)));
            }
        }
        if reads.is_empty() {
            return self.fetch_conflict(batch);
        }
        self.spawn(async move {
            for (at, read) in reads {
                let member = &mut batch.members[at];
                if read.await.is_ok_and(|result| !result.succeeded) {
                    member.reply = CallReply::WatchFailed;
                    member.call.effect = RunEffect::Confirmed;
                } else if member.call.conflicts >= SHARED_CONFLICTS_MAX {
                    member.call.is_alone = true;
                }
            }
            Event::WatchesChecked(batch)
        });
    }
}
