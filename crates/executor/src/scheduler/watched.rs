//! Finds the calls whose absent watched keys have failed a commit. Only the shards know whether
//! such a key was written, so its row does not show it.

use super::batch::{CommitBatch, Member};
use super::call::RunEffect;
use super::{Event, Scheduler};
use flotilla_commands::CallReply;
use flotilla_gateway::requests;
use flotilla_types::{Check, Expected, Transaction};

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
                } else {
                    member.call.is_alone = true;
                }
            }
            Event::WatchesChecked(batch)
        });
    }
}
