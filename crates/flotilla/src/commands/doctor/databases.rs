//! Names the databases that fill a disk or their quota, their halted indexes, and data without a
//! backup.

use super::facts::Facts;
use super::findings::Finding;
use crate::commands::cluster::indexes::halts;
use flotilla_types::{ByteSize, Space};
use indicatif::HumanBytes;

fn figure(facts: &Facts, name: &str, db: u8) -> u64 {
    let series = format!("flotilla_database_{name}{{db=\"{db}\"}}");
    facts
        .responses()
        .find_map(|(_, node)| node.metrics.get(&series))
        .map_or(0, |value| *value as u64)
}

/// Caches give way by themselves.
fn lasting(facts: &Facts) -> impl Iterator<Item = (u64, u8)> {
    (0..Space::DATABASES)
        .filter(|db| figure(facts, "is_cache", *db) == 0)
        .map(|db| (figure(facts, "bytes", db), db))
        .filter(|(bytes, _)| *bytes > 0)
}

pub(super) fn advice_for_disk(facts: &Facts) -> Option<String> {
    let (bytes, db) = lasting(facts).max()?;
    Some(format!(
        "; database {db} is the largest, with {}: delete keys there, or limit it with `flotilla db \
         set {db} --bytes-max SIZE`, and add --cache if it may lose keys",
        HumanBytes(bytes)
    ))
}

/// A standby has the archive that it follows.
pub(super) fn missing_backup(facts: &Facts) -> Option<Finding> {
    let status = &facts.status;
    let bytes: u64 = lasting(facts).map(|(bytes, _)| bytes).sum();
    if bytes == 0 || status.last_backup_ms.is_some() || status.standby.is_some() {
        return None;
    }
    let text = format!(
        "the cluster has {} of data and has never had a backup; replicas cannot undo a FLUSHALL",
        HumanBytes(bytes)
    );
    let fix =
        "run `flotilla backup FILE` regularly, or keep `flotilla backup --follow DIR` running";
    Some(Finding { check: "backups", text, fix: Some(fix.to_owned()) })
}

pub(super) fn warnings(facts: &Facts) -> impl Iterator<Item = Finding> {
    lasting(facts).filter_map(|(bytes, db)| {
        let quota = figure(facts, "max_bytes", db);
        let effect = if bytes >= quota { ", and refuses new data" } else { "" };
        (quota > 0 && bytes >= quota - quota / 10).then(|| Finding {
            check: "databases",
            text: format!(
                "database {db} has {} of its quota of {}{effect}",
                HumanBytes(bytes),
                ByteSize(quota)
            ),
            fix: Some(format!(
                "delete data, or raise it with `flotilla db set {db} --bytes-max SIZE`"
            )),
        })
    })
}

pub(super) fn halted_indexes(facts: &Facts) -> impl Iterator<Item = Finding> {
    let finding =
        |(text, fix): (_, &str)| Finding { check: "databases", text, fix: Some(fix.into()) };
    halts(&facts.status.indexes).map(finding)
}
