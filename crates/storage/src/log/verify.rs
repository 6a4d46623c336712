//! Checks the log of a stopped node. It reads the log as recovery would, but changes nothing.
//!
//! The log ends at the position that the next segment states, or, in the newest segment, after the
//! last valid batch. The rest of the file is empty or has leftovers from earlier use, like a spare
//! file. An incomplete batch at the end of the log was being written when the node crashed. It is
//! reported as a note. A bad sector there is damage.

use super::format::Format;
use super::recovery::{self, Recovered};
use super::replay::Replay;
use super::segment_reader::SegmentReader;
use super::{Damage, LogError, RecordLayout, Tail, segment};
use crate::disk::{Disk, SECTOR_BYTES};
use crate::verify::{Audience, FileUse, Finding};
use flotilla_types::IdMap;
use std::collections::BTreeMap;

const RESEED: &str = "start the node: it re-seeds the affected replicas from other nodes";
const REJOIN: &str = "the node cannot start with this log: put the file back, or start an empty \
                      data directory under the node's name with --join and --replace";
const CATCH_UP: &str = "check the disk, then start the node: its replicas vote again when they \
                        have caught up with the other nodes";
const PUT_BACK: &str = "put the file back before the next start; otherwise the node's replicas \
                        vote again when they have caught up with the other nodes";
const TRUNCATED: &str = "nothing to do: recovery removes it, and it has no acknowledged data";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogReport {
    /// The result of recovery; `None` if it fails.
    pub recovered: Option<Recovered>,
    /// Valid batches.
    pub batches: u64,
    /// Records in valid batches.
    pub records: u64,
}

/// Reads the whole log. No process may write to it.
pub fn verify<D: Disk>(disk: &D, audience: &mut dyn Audience) -> LogReport {
    verify_as(disk, RecordLayout::Current, audience)
}

/// Like [`verify`], for a log of any release.
pub fn verify_as<D: Disk>(
    disk: &D,
    layout: RecordLayout,
    audience: &mut dyn Audience,
) -> LogReport {
    let mut report = LogReport::default();
    let names = match disk.list() {
        Ok(names) => names,
        Err(error) => {
            audience.finding(Finding::unreadable(disk.path(""), &error));
            return report;
        }
    };
    for name in names.iter().filter(|name| segment::segment_number(name).is_none()) {
        other_file(disk, name, audience);
    }
    if let Err(error) = segments(disk, &names, layout, &mut report, audience) {
        audience.finding(fatal(disk, &error));
    }
    report
}

fn segments<D: Disk>(
    disk: &D,
    names: &[String],
    layout: RecordLayout,
    report: &mut LogReport,
    audience: &mut dyn Audience,
) -> Result<(), LogError> {
    let numbers = &recovery::segment_numbers(disk, names, layout)?;
    if numbers.is_empty() {
        // The node was killed before it created its first segment.
        report.recovered = Some(Recovered::default());
        return Ok(());
    }
    let mut files = BTreeMap::new();
    let mut replay = Replay::default();
    replay.layout = layout;
    let end = recovery::replay_all(disk, &mut files, &mut replay, numbers, &mut |segment, end| {
        let bytes = u64::from(segment.size);
        audience.progress(bytes);
        audience.file(FileUse {
            file: segment.path.clone(),
            bytes,
            bytes_used: u64::from(end.position).min(bytes),
        });
    })?;
    let mut newest = SegmentReader::open(disk, numbers[numbers.len() - 1])?;
    let torn = match &replay.tail {
        Tail::Clean if newest.format == Format::Plain => newest.torn_batch(end.position)?,
        Tail::Clean => None,
        Tail::Torn => Some("some of its sectors were not written"),
        Tail::MissingSegment { file } => {
            let what = "the newest file of the log is missing, so its last writes are lost";
            audience.finding(Finding::damage(file, 0..0, what, PUT_BACK));
            None
        }
        Tail::BadSector { file, offset } => {
            let what = "the log ends in a bad sector, so its last writes may be lost";
            let sector = *offset..offset + SECTOR_BYTES as u64;
            audience.finding(Finding::damage(file, sector, what, CATCH_UP));
            None
        }
    };
    if let Some(reason) = torn {
        let at = u64::from(end.position);
        audience.finding(Finding::note(
            &newest.path,
            at..at,
            format!("the last write is incomplete: {reason}"),
            TRUNCATED,
        ));
    }
    report.batches = replay.batches;
    report.records = replay.records;
    let result = replay.finish(disk, numbers[0]);
    let recovered = match result {
        Ok(()) => Some(recovery::read_recovered(disk, &files, &mut replay, &IdMap::new())?),
        Err(_) => None,
    };
    let advice = if recovered.is_some() { RESEED } else { REJOIN };
    for Damage { file, offset, reason, replicas } in &replay.damage {
        let replicas: Vec<String> = replicas.iter().map(ToString::to_string).collect();
        let affected = if replicas.is_empty() {
            String::new()
        } else {
            format!("; affected replicas: {}", replicas.join(", "))
        };
        audience.finding(Finding::damage(
            file,
            *offset..*offset,
            format!("{reason}{affected}"),
            advice,
        ));
    }
    result?;
    report.recovered = recovered;
    Ok(())
}

/// A file that is not a segment.
fn other_file<D: Disk>(disk: &D, name: &str, audience: &mut dyn Audience) {
    let length = disk.open(name).and_then(|file| disk.len(&file));
    match length {
        Ok(bytes) => audience.file(FileUse { file: disk.path(name), bytes, bytes_used: 0 }),
        Err(error) => audience.finding(Finding::unreadable(disk.path(name), &error)),
    }
}

/// An error that prevents recovery.
fn fatal<D: Disk>(disk: &D, error: &LogError) -> Finding {
    let (file, offset) = match error {
        LogError::Unrecoverable { file, offset, .. } | LogError::Damaged { file, offset, .. } => {
            (file.clone(), *offset)
        }
        LogError::NewerFormat { file, .. } | LogError::UnknownRecord { file, .. } => {
            return Finding::other_format(file, error.to_string());
        }
        LogError::Foreign { file } => (file.clone(), 0),
        LogError::Disk(error) | LogError::Full(error) => {
            return Finding::unreadable(disk.path(""), error);
        }
        LogError::Poisoned => (disk.path(""), 0),
    };
    Finding::damage(file, offset..offset, error.to_string(), REJOIN)
}
