//! Verifies a whole archive, and finds the points that can be restored.

use super::{
    Archive, ArchiveError, ArchiveFile, Base, FileName, Files, Header, LOG_DIRECTORY, Point,
};
use flotilla_types::Timestamp;
use futures_util::StreamExt;

#[derive(Debug, Default)]
pub struct Inspection {
    /// Only those that can be restored.
    pub points: Vec<Point>,
    /// The times of neighbors that are much further apart than the interval.
    pub gaps: Vec<[Timestamp; 2]>,
    /// Of consecutive missing files of the log, it has only the first.
    pub problems: Vec<ArchiveError>,
    pub files: u64,
    /// Those that an overview has skipped.
    pub unread_files: u64,
    pub bytes: u64,
}

pub(super) fn is_gap(from: Timestamp, to: Timestamp, interval_ms: u64) -> bool {
    to.0.saturating_sub(from.0) > interval_ms.saturating_mul(3).saturating_add(1_000)
}

impl Inspection {
    pub(super) fn of_log(names: &[FileName]) -> Inspection {
        let holes = names.windows(2).filter(|pair| pair[0].next() != pair[1]);
        let problems = holes.map(|pair| ArchiveError::Missing(pair[0].next())).collect();
        Inspection { problems, ..Inspection::default() }
    }

    /// Retention deletes the start of the log, but never a file that the last point needs.
    pub(super) fn check_start(&mut self, last: Option<Point>, names: &[FileName]) {
        let first_needed = last.map(|last| FileName::Log(last.base.after + 1));
        self.problems
            .extend(first_needed.filter(|name| *name < names[0]).map(ArchiveError::Missing));
    }

    /// Returns the header if the file is intact.
    fn add_file(
        &mut self,
        file: Result<ArchiveFile, ArchiveError>,
        on_file: &mut impl FnMut(u64),
    ) -> Result<Option<Header>, ArchiveError> {
        match file {
            Ok(file) => {
                self.files += 1;
                self.bytes += file.bytes;
                on_file(file.bytes);
                Ok(Some(file.header))
            }
            Err(error @ ArchiveError::Unavailable(_)) => Err(error),
            Err(problem) => {
                self.problems.push(problem);
                Ok(None)
            }
        }
    }

    pub(super) fn add_point(&mut self, point: Point, interval_ms: u64) {
        if let Some(last) = self.points.last()
            && is_gap(last.time, point.time, interval_ms)
        {
            self.gaps.push([last.time, point.time]);
        }
        self.points.push(point);
    }
}

impl<F: Files> Archive<F> {
    /// Reports the size of each file that it has read. Fails only if the store does.
    pub async fn inspect(&self, mut on_file: impl FnMut(u64)) -> Result<Inspection, ArchiveError> {
        let names = self.names(LOG_DIRECTORY).await?;
        let mut found = Inspection::of_log(&names);
        let mut previous: Option<Header> = None;
        // The log is complete from the file after this one up to the current file.
        let mut intact_after = 0;
        let mut base = None;
        let mut is_base_intact = false;
        let mut files = self.read_all(&names);
        while let Some(file) = files.next().await {
            let Some(header) = found.add_file(file, &mut on_file)? else { continue };
            let neighbor = previous.replace(header).filter(|last| last.name.next() == header.name);
            let link = neighbor.map(|neighbor| header.check_follows(&neighbor));
            if link != Some(Ok(())) {
                intact_after = header.name.number() - 1;
                found.problems.extend(link.and_then(Result::err));
            }
            let Some(point) = header.own_point() else { continue };
            if point.base.after < intact_after {
                continue;
            }
            if base != Some(point.base) {
                base = Some(point.base);
                is_base_intact = self.inspect_base(point.base, &mut found, &mut on_file).await?;
            }
            if is_base_intact {
                found.add_point(point, header.interval_ms);
            }
        }
        found.check_start(previous.and_then(|header| header.point), &names);
        Ok(found)
    }

    async fn inspect_base(
        &self,
        base: Base,
        found: &mut Inspection,
        on_file: &mut impl FnMut(u64),
    ) -> Result<bool, ArchiveError> {
        let mut is_intact = true;
        for name in base.names() {
            is_intact &= found.add_file(self.read(name).await, on_file)?.is_some();
        }
        Ok(is_intact)
    }
}
