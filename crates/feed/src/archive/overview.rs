//! Finds the ranges of points from the names of the files, and a limited number of their headers.

use super::inspection::is_gap;
use super::{
    Archive, ArchiveError, BASE_DIRECTORY, FileName, Files, Header, Inspection, LOG_DIRECTORY,
    Point,
};
use flotilla_types::Timestamp;
use futures_util::StreamExt;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// Evenly spaced, and as many again among the newest files. Where two differ, a bisection follows.
const SAMPLES_MAX: usize = 500;
const NEWEST_FILES: usize = 3_000;
const BISECTIONS_MAX: usize = 64;
const ROUNDS_MAX: usize = 16;

struct Samples {
    bases: Vec<FileName>,
    /// The files of the log that are unreadable, or end a run of missing ones.
    lost: BTreeSet<u64>,
    /// By their index in the listing.
    headers: BTreeMap<usize, Result<Header, ArchiveError>>,
}

impl Samples {
    /// The last point up to this file, unless it is known to lack a file.
    fn point(&self, at: usize) -> Option<(Point, u64)> {
        let header = self.headers[&at].as_ref().ok()?;
        let point = header.point?;
        let has_log = self.lost.range(point.base.after + 1..=point.file).next().is_none();
        (has_log && self.missing_part(point).is_none()).then_some((point, header.interval_ms))
    }

    fn missing_part(&self, point: Point) -> Option<FileName> {
        point.base.names().find(|name| self.bases.binary_search(name).is_err())
    }

    /// Lost keys and files go before gaps, and newer ones before older ones.
    fn next_round(&self) -> Vec<usize> {
        let mut changes = Vec::new();
        let mut gaps = Vec::new();
        for (&later, &earlier) in self.headers.keys().rev().zip(self.headers.keys().rev().skip(1)) {
            let middle = earlier.midpoint(later);
            match (self.point(earlier), self.point(later)) {
                _ if middle == earlier => {}
                (None, None) => {}
                (Some((from, interval_ms)), Some((to, _))) if !from.differs_greatly(to) => {
                    // Points come a little later than their interval.
                    let usual_ms = interval_ms.saturating_add(interval_ms / 500);
                    let between_ms = usual_ms.saturating_mul((later - earlier - 1) as u64);
                    let previous = Timestamp(from.time.0.saturating_add(between_ms));
                    gaps.extend(is_gap(previous, to.time, interval_ms).then_some(middle));
                }
                _ => changes.push(middle),
            }
        }
        changes.into_iter().chain(gaps).take(BISECTIONS_MAX).collect()
    }

    fn add_to(&self, found: &mut Inspection) {
        // Whether the files since the last listed point may have further points.
        let mut has_skipped = false;
        let mut is_broken = false;
        for (&at, header) in &self.headers {
            has_skipped |= at > 0 && !self.headers.contains_key(&(at - 1));
            match (self.point(at), header) {
                (Some((point, _)), _) if found.points.last() == Some(&point) => has_skipped = false,
                (Some((point, interval_ms)), _) => {
                    found.add_point(
                        point,
                        if is_broken {
                            0
                        } else if has_skipped {
                            u64::MAX
                        } else {
                            interval_ms
                        },
                    );
                    has_skipped = false;
                    is_broken = false;
                }
                (None, Ok(header)) => {
                    // Retention leaves some points whose base it has deleted.
                    let point =
                        header.point.filter(|point| self.lost.first() <= Some(&point.base.after));
                    found.problems.extend(
                        point.and_then(|point| self.missing_part(point)).map(ArchiveError::Missing),
                    );
                    is_broken = true;
                }
                (None, Err(problem)) => found.problems.push(problem.clone()),
            }
        }
        found.problems.dedup();
    }
}

impl<F: Files> Archive<F> {
    /// It verifies no content, and has only some of the points if there are many.
    pub async fn overview(
        &self,
        times: RangeInclusive<Timestamp>,
    ) -> Result<Inspection, ArchiveError> {
        let listed = self.list(LOG_DIRECTORY, 0).await?;
        let all = Vec::from_iter(listed.iter().map(|(name, _)| *name));
        let start = self.files_until(&all, *times.start()).await?.saturating_sub(1);
        let names = &all[start..self.files_until(&all, *times.end()).await?.max(start)];
        let mut samples = Samples {
            bases: self.names(BASE_DIRECTORY).await?,
            lost: lost_files(&all),
            headers: BTreeMap::new(),
        };
        let cold = (0..names.len()).rev().filter(|at| listed[start + at].1.is_cold);
        let mut round = first_round(names, cold);
        for _ in 0..ROUNDS_MAX {
            let chosen = Vec::from_iter(round.iter().map(|at| names[*at]));
            let mut headers = self.headers(&chosen);
            for at in round {
                let header = headers.next().await.expect("one for each name");
                match header {
                    Err(error @ ArchiveError::Unavailable(_)) => return Err(error),
                    Err(_) => _ = samples.lost.insert(names[at].number()),
                    Ok(_) => {}
                }
                samples.headers.insert(at, header);
            }
            round = samples.next_round();
        }
        let mut found = Inspection::of_log(names);
        samples.add_to(&mut found);
        let last = samples.headers.values().rev().find_map(|header| header.as_ref().ok()?.point);
        found.check_start(last, &all);
        found.files = samples.headers.len() as u64;
        found.unread_files = names.len() as u64 - found.files;
        Ok(found)
    }

    async fn files_until(
        &self,
        names: &[FileName],
        time: Timestamp,
    ) -> Result<usize, ArchiveError> {
        let last = match time.0 {
            0 => None,
            u64::MAX => names.last().copied(),
            _ => self.bisect(names, time).await?.map(|header| header.name),
        };
        Ok(names.partition_point(|name| Some(*name) <= last))
    }
}

fn lost_files(names: &[FileName]) -> BTreeSet<u64> {
    names.chunk_by(|name, next| name.next() == *next).map(|run| run[0].number() - 1).collect()
}

/// `cold` has the files whose storage class may lock them, the newest first.
fn first_round(names: &[FileName], cold: impl Iterator<Item = usize>) -> Vec<usize> {
    let spaced = (0..names.len()).step_by(names.len().div_ceil(SAMPLES_MAX).max(1));
    let newest = (0..names.len()).rev().take(NEWEST_FILES).step_by(NEWEST_FILES / SAMPLES_MAX);
    let after_holes = (1..names.len()).rev().filter(|at| names[at - 1].next() != names[*at]);
    Vec::from_iter(BTreeSet::from_iter(
        spaced.chain(newest).chain(after_holes.take(BISECTIONS_MAX)).chain(cold.take(SAMPLES_MAX)),
    ))
}
