//! Reads entries on another thread, so that no sync waits for that.
//!
//! The log may remove or reuse a segment meanwhile. The read then fails: each batch has a checksum
//! and the number of its segment.

use super::format::Format;
use super::read::Window;
use super::segment::segment_name;
use super::state::Extent;
use super::{LogError, RaftLog, Segment};
use crate::disk::Disk;
use flotilla_types::{Entry, LogIndex, ReplicaKey};
use std::collections::BTreeMap;
use std::ops::Range;

/// Where some entries of one replica were.
#[derive(Debug)]
pub struct LocatedEntries {
    range: Range<LogIndex>,
    /// Each with the size and the format of its segment.
    extents: Vec<(Extent, u32, Format)>,
}

impl<D: Disk> RaftLog<D> {
    /// Finds none if the first one is purged.
    pub fn locate(&self, key: ReplicaKey, range: Range<LogIndex>) -> LocatedEntries {
        let mut extents = Vec::new();
        if let Some(replica) = self.state.replicas.get(&key)
            && replica.start.0 < range.start
        {
            let begin = replica.extents.partition_point(|extent| extent.end() <= range.start.0);
            for extent in replica.extents.range(begin..).take_while(|one| one.first < range.end.0) {
                let Some(segment) = self.segments.get(&extent.place.segment) else { break };
                extents.push((*extent, segment.size, segment.format));
            }
        }
        LocatedEntries { range, extents }
    }
}

impl LocatedEntries {
    /// `disk` is the directory of the log.
    pub fn read(&self, disk: &impl Disk) -> Result<Vec<Entry>, LogError> {
        let Range { start, end } = self.range;
        let mut entries = Vec::new();
        let mut window = Window::narrow();
        let same_segment =
            |a: &(Extent, _, _), b: &(Extent, _, _)| a.0.place.segment == b.0.place.segment;
        for run in self.extents.chunk_by(same_segment) {
            let (Extent { place, .. }, size, format) = run[0];
            let file = disk.open(&segment_name(place.segment)).map_err(LogError::Disk)?;
            let segment = Segment { file, size, format, has_bad_sector: false };
            let segments = BTreeMap::from([(place.segment, segment)]);
            for (extent, ..) in run {
                window.entries(disk, &segments, extent, start.0, &mut entries, |entry| {
                    entry.index < end
                })?;
            }
        }
        Ok(entries)
    }
}
