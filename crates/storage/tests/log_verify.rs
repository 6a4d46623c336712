//! `verify` reads the log like recovery, changes nothing, and finds each flipped bit before the end
//! of the log.

use bytes::Bytes;
use flotilla_storage::disk::{Disk, SimulatedDisk};
use flotilla_storage::log::{LogBatch, LogOptions, LogRecord, RaftLog, verify};
use flotilla_storage::verify::{Audience, FileUse, Finding, Weight};
use flotilla_types::{Entry, EntryKind, GroupId, HardState, LogIndex, ReplicaId, ReplicaKey, Term};

/// All results of a check.
#[derive(Default)]
struct Results {
    files: Vec<FileUse>,
    findings: Vec<Finding>,
}

impl Audience for Results {
    fn file(&mut self, file: FileUse) {
        self.files.push(file);
    }
    fn finding(&mut self, finding: Finding) {
        self.findings.push(finding);
    }
    fn progress(&mut self, _bytes: u64) {}
}

const KEY: ReplicaKey = ReplicaKey { group: GroupId(3), replica: ReplicaId(7) };

fn options() -> LogOptions {
    LogOptions {
        segment_bytes: 4096,
        segment_count_max: 8,
        spare_count_max: 1,
        ..LogOptions::default()
    }
}

/// Writes at least two segments, and a seal after the last batch.
fn write_log(disk: &SimulatedDisk) {
    let (mut log, _) = RaftLog::open(disk.clone(), options()).expect("the disk works");
    let mut write = |records| {
        log.append(&LogBatch { records })
            .and_then(|()| log.sync())
            .and_then(|()| log.seal())
            .expect("the disk works");
    };
    write(vec![
        LogRecord::Identity(Bytes::from_static(b"me")),
        LogRecord::Created { replica: KEY, start: (LogIndex(1), Term(1)), state: Bytes::new() },
    ]);
    for index in 2..60 {
        let entry = Entry {
            index: LogIndex(index),
            term: Term(1),
            kind: EntryKind::Normal,
            data: Bytes::from(vec![index as u8; 90]),
        };
        let hard_state = HardState { term: Term(1), vote: None, commit: LogIndex(index - 1) };
        write(vec![
            LogRecord::Entries { replica: KEY, entries: vec![entry] },
            LogRecord::HardState { replica: KEY, hard_state },
        ]);
    }
}

fn results(disk: &SimulatedDisk) -> Results {
    let mut results = Results::default();
    let report = verify(disk, &mut results);
    assert_eq!(
        report.recovered.is_none(),
        results.findings.iter().any(|finding| finding.what.contains("cannot be recovered"))
    );
    results
}

#[test]
fn valid_log_has_no_findings_and_is_not_changed() {
    let disk = SimulatedDisk::new();
    write_log(&disk);
    let names = disk.list().expect("the disk works");
    let before: Vec<_> = names.iter().map(|name| disk.content(name)).collect();
    let mut results = Results::default();
    let report = verify(&disk, &mut results);
    assert_eq!(results.findings, []);
    assert_eq!(report.records, 2 + 2 * 58 + opening_records(&results));
    assert_eq!(report.recovered.expect("a valid log").replicas[&KEY].entries.len(), 58);
    assert!(
        results.files.iter().filter(|file| file.bytes_used > 0).count() >= 2,
        "{:?}",
        results.files
    );
    assert_eq!(disk.list().expect("the disk works"), names);
    assert_eq!(names.iter().map(|name| disk.content(name)).collect::<Vec<_>>(), before);
}

/// The first opening has one record. Each later one has three, for the opening, the identity and
/// the replica.
fn opening_records(results: &Results) -> u64 {
    1 + 3 * (results.files.iter().filter(|file| file.bytes_used > 0).count() as u64 - 1)
}

#[test]
fn flipped_bits_are_found_only_in_used_parts() {
    let disk = SimulatedDisk::new();
    write_log(&disk);
    for FileUse { file, bytes, bytes_used } in results(&disk).files {
        let name = file.rsplit('/').next().expect("a path has a name").to_owned();
        // The last batch is a seal. Without it, the previous batch is valid, but not known to be
        // synced.
        let is_newest =
            disk.list().expect("the disk works").iter().rfind(|name| name.ends_with(".log"))
                == Some(&name);
        for offset in 0..bytes {
            assert!(disk.flip_bit_at(&name, offset, (offset % 8) as u8));
            let findings = results(&disk).findings;
            let is_seal = is_newest && offset + 32 >= bytes_used && offset < bytes_used;
            match offset < bytes_used {
                true if is_seal => assert!(
                    findings.iter().all(|finding| finding.weight == Weight::Note),
                    "{name} {offset}: {findings:?}"
                ),
                true => assert!(
                    findings.iter().any(|f| f.weight == Weight::Damage && f.file == file),
                    "{name} {offset}: {findings:?}"
                ),
                false => assert_eq!(findings, [], "{name} {offset}"),
            }
            assert!(disk.flip_bit_at(&name, offset, (offset % 8) as u8));
        }
    }
}

#[test]
fn with_sector_checksums_all_flipped_bits_in_used_parts_are_damage() {
    let disk = crate::log_sectors::small_log();
    let Results { files, findings } = results(&disk);
    assert_eq!(findings, []);
    assert!(files.iter().any(|file| file.bytes_used > 0));
    for FileUse { file, bytes_used, .. } in files {
        for offset in (0..bytes_used).step_by(7) {
            assert!(disk.flip_bit_at(&file, offset, 0));
            let findings = results(&disk).findings;
            assert!(findings.iter().any(|f| f.weight == Weight::Damage), "{offset}: {findings:?}");
            assert!(disk.flip_bit_at(&file, offset, 0));
        }
    }
}

#[test]
fn torn_batch_of_valid_sectors_is_only_a_note() {
    let disk = crate::log_sectors::small_log();
    let (mut log, _) = RaftLog::open(disk.clone(), options()).expect("the disk works");
    disk.fail_call(Some(disk.calls()));
    log.append(&LogBatch { records: vec![LogRecord::Identity(vec![1; 3000].into())] }).unwrap_err();
    let weights: Vec<Weight> = results(&disk).findings.iter().map(|found| found.weight).collect();
    assert_eq!(weights, [Weight::Note]);
}
