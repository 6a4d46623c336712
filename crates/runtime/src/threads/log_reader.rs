//! Reads old entries of the log for followers that catch up, so that no sync waits for that.

use super::Worker;
use crate::mailbox::{Mailbox, Report};
use flotilla_node::turn::event::Event;
use flotilla_storage::disk::FileDisk;
use flotilla_storage::log::LocatedEntries;
use flotilla_types::ReplicaKey;
use std::path::PathBuf;
use std::sync::Arc;

pub(super) type LogReader = Worker<(ReplicaKey, LocatedEntries), ()>;

impl LogReader {
    pub(super) fn start(directory: PathBuf, mailbox: Arc<Mailbox>) -> LogReader {
        let disk = FileDisk::read_only(directory);
        LogReader::spawn("log-reader", mailbox, (), move |jobs, _, mailbox, _| {
            while let Some((replica, located)) = jobs.take_one() {
                let entries =
                    located.read(&disk).map_err(|error| flotilla_host::error::chain(&error));
                mailbox.post(Report::Event(Event::LogRead { replica, entries }));
            }
        })
    }
}
