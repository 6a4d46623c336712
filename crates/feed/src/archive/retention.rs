//! Deletes the files that no kept point needs. Only the writer of the archive may do this.

use super::{
    Archive, ArchiveError, BASE_DIRECTORY, FileName, Files, Header, LOG_DIRECTORY, Point, READS_MAX,
};
use flotilla_types::Timestamp;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::ops::RangeInclusive;

impl<F: Files> Archive<F> {
    /// Keeps all that is needed to restore any time in `kept`, which ends now. Returns the number
    /// of deleted files. It deletes nothing unless the oldest kept point is intact.
    pub async fn delete_expired(
        &self,
        stored: &Header,
        kept: RangeInclusive<Timestamp>,
    ) -> Result<u64, ArchiveError> {
        let mut names = self.names(LOG_DIRECTORY).await?;
        let Some(oldest) = self.oldest_kept(&names, stored, kept).await? else { return Ok(0) };
        names.extend(self.names(BASE_DIRECTORY).await?);
        // The log goes first. After an interruption, its start shows which bases have expired.
        names.retain(|name| match *name {
            FileName::Log(number) => number <= oldest.base.after,
            FileName::Base { after, .. } => after < oldest.base.after,
        });
        if !names.is_empty() {
            self.verify(&self.plan(None, oldest).await?, |_| ()).await?;
        }
        self.delete_own(&names, stored).await
    }

    /// Deletes the parts of interrupted bases. `stored` must name the last complete base.
    pub async fn delete_unfinished(&self, stored: &Header) -> Result<u64, ArchiveError> {
        let Some(Point { base, .. }) = stored.point else { return Ok(0) };
        let mut names = self.names(BASE_DIRECTORY).await?;
        names.retain(|name| matches!(*name, FileName::Base { after, .. } if after > base.after));
        self.delete_own(&names, stored).await
    }

    /// Searches from the oldest file on, so that a clock that jumps back expires nothing early.
    async fn oldest_kept(
        &self,
        log: &[FileName],
        stored: &Header,
        kept: RangeInclusive<Timestamp>,
    ) -> Result<Option<Point>, ArchiveError> {
        let mut oldest = None;
        let mut headers =
            stream::iter(log).map(|name| self.own_header(*name, stored)).buffered(READS_MAX);
        while let Some(header) = headers.try_next().await? {
            match header.and_then(|header| header.own_point()) {
                Some(point) if point.time <= *kept.start() => oldest = Some(point),
                Some(point) if point.time <= *kept.end() => break,
                // A point from the future must not stop retention until then.
                _ => {}
            }
        }
        Ok(oldest)
    }

    /// `None` unless the file proves that it belongs to this archive.
    async fn own_header(
        &self,
        name: FileName,
        stored: &Header,
    ) -> Result<Option<Header>, ArchiveError> {
        match self.header(name).await {
            Err(error @ ArchiveError::Unavailable(_)) => Err(error),
            result => Ok(result.ok().filter(|header| header.archive == stored.archive)),
        }
    }

    async fn delete_own(&self, names: &[FileName], stored: &Header) -> Result<u64, ArchiveError> {
        let mut deleted = 0;
        for name in names {
            if self.own_header(*name, stored).await?.is_some() {
                self.0.delete(&name.to_string()).await?;
                deleted += 1;
            }
        }
        Ok(deleted)
    }
}
