//! `--delay` counts from the arrival of a file, so that the primary's clocks cannot shorten it.

use crate::store::Store;
use flotilla_console::clock;
use flotilla_feed::archive::{Archive, ArchiveError, LOG_DIRECTORY};
use flotilla_types::Timestamp;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

const LIST_INTERVAL_MAX: Duration = Duration::from_secs(10);

pub(super) struct Delay {
    time: Duration,
    start: Instant,
    last_listing: Option<Instant>,
    /// Files, and how long after the start each is due.
    waiting: VecDeque<(u64, Duration)>,
    last_due: u64,
}

impl Delay {
    pub(super) fn new(time: Duration) -> Delay {
        Delay {
            time,
            start: Instant::now(),
            last_listing: None,
            waiting: VecDeque::new(),
            last_due: 0,
        }
    }

    /// The last file and the latest time that may be loaded. For the files from before its start,
    /// the clocks of the store and of the primary must agree.
    pub(super) async fn limits(
        &mut self,
        archive: &Archive<Store>,
    ) -> Result<(u64, Timestamp), ArchiveError> {
        if self.time.is_zero() {
            return Ok((u64::MAX, Timestamp(u64::MAX)));
        }
        if self
            .last_listing
            .is_none_or(|last| last.elapsed() >= LIST_INTERVAL_MAX.min(self.time / 20))
        {
            self.list(archive).await?;
        }
        let elapsed = self.start.elapsed();
        while let Some((file, _)) = self.waiting.pop_front_if(|(_, due)| *due <= elapsed) {
            self.last_due = file;
        }
        Ok((
            self.last_due,
            if elapsed < self.time { clock::ago(self.time) } else { Timestamp(u64::MAX) },
        ))
    }

    async fn list(&mut self, archive: &Archive<Store>) -> Result<(), ArchiveError> {
        let known = self.waiting.back().map_or(self.last_due, |(file, _)| *file);
        let files = archive.list(LOG_DIRECTORY, known + 1).await?;
        // A file was not there at the last listing, whatever its time says.
        let is_first = self.last_listing.replace(Instant::now()).is_none();
        if is_first {
            self.start = Instant::now();
        }
        for (name, file) in files {
            let age_ms = if is_first { clock::now().0.saturating_sub(file.stored_at.0) } else { 0 };
            let rest = self.time.saturating_sub(Duration::from_millis(age_ms));
            self.waiting.push_back((name.number(), self.start.elapsed() + rest));
        }
        Ok(())
    }
}
