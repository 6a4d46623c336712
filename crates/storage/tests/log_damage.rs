//! Damaged, missing and foreign segments, and old formats.

#![expect(clippy::disallowed_methods, reason = "the fixture is in real files")]

use crate::log_model::{append, created, entries, entry, key, open, options, sealed_log};
use bytes::Bytes;
use flotilla_storage::disk::{Disk, SimulatedDisk};
use flotilla_storage::log::{LogError, LogOptions, LogRecord, RaftLog, Recovered};
use flotilla_types::{ReplicaKey, Rng};

#[test]
fn flipped_bits_are_reported_and_change_no_other_replica() {
    let mut rng = Rng::new(7);
    let mut reported_count = 0;
    for round in 0..600 {
        let (disk, sealed) = sealed_log(round % 20);
        let (file, offset) = disk.flip_bit(&mut rng).expect("the disk has files");
        let recovered = match RaftLog::open(disk.clone(), options()) {
            Ok((_, recovered)) => recovered,
            Err(LogError::Unrecoverable { .. } | LogError::NewerFormat { .. }) => {
                reported_count += 1;
                continue;
            }
            Err(other) => panic!("{other}"),
        };
        if recovered.damage.is_empty() {
            assert_eq!(recovered, sealed, "round {round}: no report for {file} at {offset}");
            continue;
        }
        reported_count += 1;
        assert!(
            recovered.damage.iter().any(|d| d.file == file && d.offset <= offset),
            "{:?}, flipped {file} {offset}",
            recovered.damage
        );
        let affected: Vec<ReplicaKey> =
            recovered.damage.iter().flat_map(|d| d.replicas.clone()).collect();
        for (key, replica) in &recovered.replicas {
            assert_eq!(replica.is_lost, affected.contains(key), "{key}");
            if !replica.is_lost {
                assert_eq!(
                    Some(replica),
                    sealed.replicas.get(key),
                    "round {round}: {file} at {offset} changed {key}"
                );
            }
        }
        let hidden = sealed.replicas.keys().any(|key| !recovered.replicas.contains_key(key));
        assert!(
            !hidden || recovered.may_hide_replicas,
            "round {round}: {file} at {offset} hid a replica"
        );
        // The damaged segment may have been removed since.
        let (_, again) = open(&disk);
        assert_eq!(
            (again.may_hide_replicas, again.replicas),
            (recovered.may_hide_replicas, recovered.replicas),
            "round {round}"
        );
    }
    assert!(reported_count > 150, "{reported_count}");
}

/// Lost blocks may read as zeros.
#[test]
fn zeros_at_the_start_of_a_segment_are_damage() {
    for bytes in [4096, 8192] {
        for newest in [false, true] {
            let (disk, model) = sealed_log(3);
            let names: Vec<String> = disk
                .list()
                .expect("the disk works")
                .into_iter()
                .filter(|name| name.ends_with(".log"))
                .collect();
            let name =
                if newest { names.last() } else { names.first() }.expect("the log has segments");
            let mut content = disk.content(name).expect("an existing file");
            let length = bytes.min(content.len());
            content[..length].fill(0);
            disk.put(name, &content);
            let (_, recovered) = open(&disk);
            assert!(!recovered.damage.is_empty(), "{name}, {length} bytes");
            let is_known = |key| {
                recovered
                    .replicas
                    .get(key)
                    .is_some_and(|replica| replica.is_lost || *replica == model.replicas[key])
            };
            assert!(
                recovered.may_hide_replicas || model.replicas.keys().all(is_known),
                "{name}, {length} bytes"
            );
        }
    }
}

#[test]
fn lost_replicas_stay_known_after_the_damaged_segment_is_removed() {
    let (disk, sealed) = sealed_log(3);
    let mut rng = Rng::new(1);
    let (copy, first) = loop {
        let (file, offset) = disk.flip_bit(&mut rng).expect("the disk has files");
        let copy = SimulatedDisk::new();
        disk.list()
            .expect("the disk works")
            .iter()
            .for_each(|name| copy.put(name, &disk.content(name).expect("an existing file")));
        let opened = RaftLog::open(copy.clone(), options());
        if let Ok((_, recovered)) = opened
            && recovered.replicas.values().any(|replica| replica.is_lost)
        {
            break (copy, recovered);
        }
        // Undo the flip.
        let bit = (0..8).find(|bit| {
            disk.flip_bit_at(&file, offset, *bit);
            let is_restored = RaftLog::open(disk.clone(), options())
                .is_ok_and(|(_, r)| r.damage.is_empty() && r == sealed);
            if !is_restored {
                disk.flip_bit_at(&file, offset, *bit);
            }
            is_restored
        });
        assert!(bit.is_some(), "the log must be valid again");
    };
    let lost: Vec<ReplicaKey> =
        first.replicas.iter().filter(|(_, r)| r.is_lost).map(|(key, _)| *key).collect();
    for _ in 0..3 {
        let (mut log, again) = open(&copy);
        let lost_again: Vec<ReplicaKey> =
            again.replicas.iter().filter(|(_, r)| r.is_lost).map(|(key, _)| *key).collect();
        assert_eq!(lost, lost_again, "{:?}", again.damage);
        assert!(!again.damage.is_empty());
        for (key, replica) in again.replicas.iter().filter(|(_, r)| !r.is_lost) {
            if let Some(entry) = replica.entries.last() {
                let purge =
                    LogRecord::Purge { replica: *key, through: entry.index, term: entry.term };
                append(&mut log, vec![purge]);
            }
        }
        log.sync().expect("the disk works");
    }
    let (mut log, _) = open(&copy);
    let tombstones = lost.iter().map(|replica| LogRecord::Tombstone { replica: *replica });
    append(&mut log, tombstones.chain([LogRecord::HiddenReplicas(false)]).collect());
    log.sync().expect("the disk works");
    drop(log);
    let (_, last) = open(&copy);
    assert!(last.replicas.values().all(|replica| !replica.is_lost), "{:?}", last.damage);
    assert!(!last.may_hide_replicas);
}

#[test]
fn missing_segment_is_damage() {
    let write = || {
        let disk = SimulatedDisk::new();
        let (mut log, _) = open(&disk);
        append(&mut log, vec![LogRecord::Identity(Bytes::from_static(b"n")), created(1)]);
        (1..=60).for_each(|index| append(&mut log, vec![entries(1, vec![entry(index, 1, 500)])]));
        log.sync().expect("the disk works");
        assert!(log.stats().segment_count >= 4);
        drop(log);
        disk
    };
    for number in 1..=3 {
        let disk = write();
        disk.remove(&format!("{number:016x}.log")).expect("an existing file");
        let (_, recovered) = open(&disk);
        assert!(recovered.replicas[&key(1)].is_lost, "segment {number}");
        assert!(
            recovered.damage.iter().any(|damage| damage.replicas == [key(1)]),
            "{:?}",
            recovered.damage
        );
    }
}

/// A reused file has old values after the end of the log. A client can write one that looks like a
/// batch with a high sync mark.
#[test]
fn value_poses_as_a_batch_only_if_it_has_the_segment_number() {
    for (first_segment, is_fooled) in [(1, true), (0x5ec2_e700_0001, false)] {
        let (disk, options) = (SimulatedDisk::new(), LogOptions { first_segment, ..options() });
        drop(RaftLog::open(disk.clone(), options.clone()).expect("a new log"));
        // Length, offset, segment in two halves, sync mark and run.
        let fields = [32_u32, 2048, 1, 0, 2048, 1].map(u32::to_le_bytes).concat();
        let forged =
            [&0xF107_B47C_u32.to_le_bytes()[..], &crc32c::crc32c(&fields).to_le_bytes(), &fields]
                .concat();
        let name = format!("{first_segment:016x}.log");
        let mut content = disk.content(&name).expect("an existing file");
        content[2048..][..forged.len()].copy_from_slice(&forged);
        disk.put(&name, &content);
        assert_eq!(
            !RaftLog::open(disk, options).is_ok_and(|(_, recovered)| recovered.damage.is_empty()),
            is_fooled
        );
    }
}

#[test]
fn newer_formats_and_foreign_files_are_rejected() {
    let disk = SimulatedDisk::new();
    drop(open(&disk));
    let name = "0000000000000001.log";
    let mut newer = disk.content(name).expect("an existing file");
    newer[8..12].copy_from_slice(&3u32.to_le_bytes());
    let crc = crc32c::crc32c_append(crc32c::crc32c(&newer[..12]), &newer[16..64]);
    newer[12..16].copy_from_slice(&crc.to_le_bytes());
    disk.put(name, &newer);
    assert!(matches!(
        RaftLog::open(disk.clone(), options()),
        Err(LogError::NewerFormat { found: 3, known: 2, .. })
    ));
    disk.put(name, b"something else");
    assert!(matches!(RaftLog::open(disk, options()), Err(LogError::Foreign { .. })));
}

#[test]
fn format_1_can_be_read() {
    let disk = SimulatedDisk::new();
    let dir = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/v1/log");
    for file in std::fs::read_dir(&dir).expect("the fixture exists") {
        let file = file.expect("a directory entry");
        disk.put(
            &file.file_name().to_string_lossy(),
            &std::fs::read(file.path()).expect("a readable file"),
        );
    }
    let (_, recovered) = open(&disk);
    assert_eq!(recovered, fixture().1);
}

fn fixture() -> (SimulatedDisk, Recovered) {
    sealed_log(11)
}
