//! Runs gets, scans and reads of pages. They do not need the apply thread.

use super::{REPLACED, describe};
use crate::protocol::request::{Failure, FailureReason, Reply};
use crate::state_machine::read::key;
use crate::state_machine::run_scan;
use crate::turn::effect::{RangeJob, ReadJob};
use crate::turn::event::{Event, StoreEvent};
use flotilla_storage::store::{StateStore, StoreError};

/// Runs a scan or reads a page. Returns the events for the node.
pub fn run_range(job: RangeJob) -> Vec<Event> {
    let (to, replica, result) = match job {
        RangeJob::Scan(job) => {
            return vec![Event::Scanned { part: job.part, scanned: run_scan(&job) }];
        }
        RangeJob::Page(to, read) => (to, read.replica, read.run()),
    };
    let mut events = Vec::new();
    if let Err(StoreError::Damaged(detail)) = &result {
        events.push(Event::Store(StoreEvent::Damaged { replica, detail: detail.clone() }));
    }
    let reply = result.unwrap_or_else(|error| {
        Reply::Failed(Failure::not_applied(FailureReason::Damaged, error.to_string()))
    });
    events.push(Event::Store(StoreEvent::PartRead { to, reply }));
    events
}

/// Reads a key, on any thread. The event reports damaged rows.
pub fn run_read<S: StateStore>(store: &S, job: &ReadJob) -> (Reply, Option<StoreEvent>) {
    let mut damage = None;
    let reply = read_reply(store, job, &mut damage);
    (reply, damage)
}

fn read_reply<S: StateStore>(store: &S, job: &ReadJob, damage: &mut Option<StoreEvent>) -> Reply {
    let found = key::get_at(store, job.filing, &job.key, job.clock);
    // The rows may have been deleted meanwhile, after a snapshot or a move.
    if !matches!(found, Ok(Some(_)))
        && matches!(key::is_current(store, job.replica, job.filing.generation, &job.key), Ok(false))
    {
        return Reply::Failed(Failure::not_applied(FailureReason::NoQuorum, REPLACED));
    }
    let reply = match found {
        Ok(Some((head, value))) => {
            Reply::Value { version: head.version, value, expires_at: head.deadline }
        }
        Ok(None) => Reply::Absent,
        Err(error) => {
            let detail = format!("reading {} from {}: {}", job.key, job.replica, describe(&error));
            if let StoreError::Damaged(_) = error {
                *damage =
                    Some(StoreEvent::Damaged { replica: job.replica, detail: detail.clone() });
            }
            return Reply::Failed(Failure::not_applied(FailureReason::Damaged, detail));
        }
    };
    match job.lag_ms {
        Some(lag_ms) => Reply::Stale { lag_ms, reply: Box::new(reply) },
        None => reply,
    }
}
