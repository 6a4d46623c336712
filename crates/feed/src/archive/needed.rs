//! A writer's watch over the files that its last point needs.

use super::{Archive, ArchiveError, BASE_DIRECTORY, FileName, Files, Header, LOG_DIRECTORY, Point};
use futures_util::{StreamExt, TryStreamExt};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The log has outgrown its base at this many times its size.
const GROWTH_MAX: u64 = 3;
/// Differences are small, but a restore rebuilds their rows: at most this many times the base.
const EDITED_MAX: u64 = 52;
const LOG_BYTES_MIN: u64 = 4 << 20;
/// Of the files of earlier processes, one check reads about this much.
const CHECK_BYTES_MAX: u64 = 128 << 20;
/// It also reads all files again, in turn, with this much on average.
const REREAD_BYTES: u64 = 1 << 20;

#[derive(Default)]
pub struct NeededFiles {
    known: RefCell<BTreeMap<FileName, Known>>,
    /// The next check continues with the header after this one.
    last_probed: Cell<Option<FileName>>,
    last_reread: Cell<Option<FileName>>,
    reread_credit: Cell<u64>,
}

#[derive(Clone, Copy, Default)]
struct Known {
    bytes: u64,
    /// Set if this process has written the file, or has read all of it.
    checksum: Option<u64>,
}

impl Point {
    /// The files that restore it.
    pub fn files(self) -> impl Iterator<Item = FileName> {
        self.base.names().chain((self.base.after + 1..=self.file).map(FileName::Log))
    }
}

impl NeededFiles {
    /// S3 charges for each request, so a check there opens only this many files.
    pub const REMOTE_READS: usize = 16;
    /// The longest time between two checks there. Their listings cost more than their reads.
    pub const REMOTE_INTERVAL: Duration = Duration::from_secs(60);

    pub fn note_intact(&self, header: &Header, bytes: u64) {
        self.known
            .borrow_mut()
            .insert(header.name, Known { bytes, checksum: Some(header.checksum) });
    }

    fn get(&self, name: FileName) -> Known {
        self.known.borrow().get(&name).copied().unwrap_or_default()
    }

    pub fn has_outgrown_base(&self, point: Point, edited_bytes: u64) -> bool {
        let known = self.known.borrow();
        let log_bytes = |after: u64, last: u64| -> u64 {
            known
                .range(FileName::Log(after + 1)..FileName::Log(last + 1))
                .map(|(_, file)| file.bytes)
                .sum()
        };
        let base = point.base;
        let base_bytes = match base.parts {
            0 => log_bytes(0, base.first_point),
            _ => base.names().map(|name| self.get(name).bytes).sum(),
        };
        // Without the files up to the first point: a new base would have as many beside it.
        let bytes = log_bytes(base.first_point, point.file);
        bytes >= LOG_BYTES_MIN
            && (bytes >= GROWTH_MAX * base_bytes || edited_bytes >= EDITED_MAX * base_bytes)
    }

    /// Lists all files of a stored point, and opens `reads_max` of them in turn. It also opens some
    /// of those whose storage class may lock them.
    ///
    /// # Errors
    /// With the first file that is missing, changed or unreadable, or if the store fails.
    pub async fn check(
        &self,
        archive: &Archive<impl Files>,
        point: Point,
        reads_max: usize,
    ) -> Result<(), ArchiveError> {
        let mut listed = archive.list(LOG_DIRECTORY, point.base.after + 1).await?;
        if point.base.parts > 0 {
            listed.extend(archive.list(BASE_DIRECTORY, point.base.after).await?);
        }
        self.compare_sizes(
            point,
            &listed.iter().map(|(name, file)| (*name, file.bytes)).collect(),
        )?;

        let mut unread = self.next_unread(point, reads_max);
        if unread.is_empty() {
            unread = self.next_rereads(point, reads_max.div_ceil(4));
        }
        let mut files = archive.read_all(&unread);
        for name in &unread {
            let file = files.next().await.expect("one for each name");
            // The next check must not pass without this file.
            let file = file.inspect_err(|_| _ = self.known.borrow_mut().remove(name))?;
            self.compare_checksums(&file.header)?;
            self.note_intact(&file.header, file.bytes);
            self.last_reread.set(Some(file.header.name));
        }
        let cold = listed.iter().filter(|(_, file)| file.is_cold).map(|(name, _)| *name).collect();
        let probes = self.next_probes(point, &cold, reads_max);
        let mut headers = archive.headers(&probes);
        while let Some(header) = headers.try_next().await? {
            self.compare_checksums(&header)?;
        }
        self.last_probed.set(probes.last().copied());
        Ok(())
    }

    fn compare_sizes(
        &self,
        point: Point,
        sizes: &BTreeMap<FileName, u64>,
    ) -> Result<(), ArchiveError> {
        let mut known = self.known.borrow_mut();
        known.retain(|name, _| !name.is_replaced_by(point.base));
        for name in point.files() {
            let bytes = *sizes.get(&name).ok_or(ArchiveError::Missing(name))?;
            let file = known.entry(name).or_default();
            if file.checksum.is_some() && file.bytes != bytes {
                return Err(ArchiveError::Damaged(name));
            }
            file.bytes = bytes;
        }
        Ok(())
    }

    fn compare_checksums(&self, header: &Header) -> Result<(), ArchiveError> {
        let differs = |name, checksum| self.get(name).checksum.is_some_and(|own| own != checksum);
        match header.name {
            name if differs(name, header.checksum) => Err(ArchiveError::Damaged(name)),
            FileName::Log(number) if differs(FileName::Log(number - 1), header.previous) => {
                Err(ArchiveError::Forked(number))
            }
            _ => Ok(()),
        }
    }

    fn next_unread(&self, point: Point, count: usize) -> Vec<FileName> {
        let mut bytes = 0;
        let has_room = |name: &FileName| {
            let before = bytes;
            bytes += self.get(*name).bytes;
            before < CHECK_BYTES_MAX
        };
        point
            .files()
            .filter(|name| self.get(*name).checksum.is_none())
            .take(count)
            .take_while(has_room)
            .collect()
    }

    fn next_rereads(&self, point: Point, count: usize) -> Vec<FileName> {
        self.reread_credit.update(|credit| (credit + REREAD_BYTES).min(CHECK_BYTES_MAX));
        let pay = |name: &FileName| {
            self.reread_credit
                .get()
                .checked_sub(self.get(*name).bytes)
                .map(|rest| self.reread_credit.set(rest))
                .is_some()
        };
        in_turn(point, self.last_reread.get()).into_iter().take(count).take_while(pay).collect()
    }

    /// Always has the oldest files, which an encryption key that was replaced and then lost would
    /// lock, and cold ones.
    fn next_probes(&self, point: Point, cold: &BTreeSet<FileName>, count: usize) -> Vec<FileName> {
        let names = in_turn(point, self.last_probed.get());
        if names.len() <= count {
            return names;
        }
        let oldest = point.base.names().take(1).chain([FileName::Log(point.base.after + 1)]);
        let (next, later) = names.split_at(count);
        let cold = later.iter().filter(|name| cold.contains(name));
        let cold = cold.take(count.max(NeededFiles::REMOTE_READS));
        oldest.chain(cold.chain(next).copied()).collect()
    }
}

/// All files of the point, beginning after `last`.
fn in_turn(point: Point, last: Option<FileName>) -> Vec<FileName> {
    let mut names = Vec::from_iter(point.files());
    let start = names.iter().position(|name| Some(*name) == last).map_or(0, |at| at + 1);
    names.rotate_left(start);
    names
}
