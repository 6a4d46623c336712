//! Deletes the files that no kept point needs. Each decision stays right, however late it takes
//! effect.

use super::Base;
use super::{
    Archive, ArchiveError, BASE_DIRECTORY, FileName, Files, Header, LOG_DIRECTORY, Point,
    SMALL_READS_MAX,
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
        names.retain(|name| name.is_replaced_by(oldest.base));
        if !names.is_empty() {
            self.verify(&self.plan(None, oldest).await?, async |_| Ok::<_, ArchiveError>(()))
                .await?;
        }
        self.delete_own(&names, stored).await
    }

    /// Deletes the parts of interrupted bases between `previous` and the base of `stored`, which
    /// must have followed it directly. No point can come to name those.
    pub async fn delete_unfinished(
        &self,
        previous: Base,
        stored: &Header,
    ) -> Result<u64, ArchiveError> {
        let Some(Point { base, .. }) = stored.point else { return Ok(0) };
        let listed = self.list(BASE_DIRECTORY, previous.after + 1).await?;
        let names =
            listed.into_iter().map(|(name, _)| name).filter(|name| name.is_replaced_by(base));
        self.delete_own(&Vec::from_iter(names), stored).await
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
            stream::iter(log).map(|name| self.own_header(*name, stored)).buffered(SMALL_READS_MAX);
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
