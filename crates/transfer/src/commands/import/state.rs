//! `FILE.import`, the state of an interrupted import.
//!
//! It counts records instead of bytes, so it works for every format, encoding and compression. Its
//! checksum covers the records as they were read, so it also detects a change of flags.

use anyhow::bail;
use flotilla_console::output::warn;
use flotilla_console::resume::{load, remove, save, with_suffix};
use flotilla_input::{Record, Records};
use flotilla_types::{ClusterId, ValueType};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::path::{Path, PathBuf};

const FORMAT: u32 = 2;

#[derive(Serialize, Deserialize)]
struct Saved {
    cluster_id: ClusterId,
    format: u32,
    records: u64,
    checksum: u32,
}

/// The first records of the input.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Position {
    records: u64,
    checksum: u32,
}

pub(super) struct StateFile {
    path: PathBuf,
    cluster_id: ClusterId,
    acknowledged: Position,
    /// The position after each later record that was read.
    pending: VecDeque<Position>,
    has_warned: bool,
}

impl StateFile {
    /// Skips the records that an interrupted import of `input` has written.
    pub(super) fn resume(
        input: &Path,
        cluster_id: ClusterId,
        records: &mut Records,
    ) -> anyhow::Result<StateFile> {
        let path = with_suffix(input, ".import");
        let next_step = format!("delete {} to start again", path.display());
        let acknowledged = match load::<Saved>(&path)? {
            None => Some(Position::default()),
            Some(saved) if saved.cluster_id != cluster_id => bail!(
                "an import of {} into another cluster ({}) was interrupted: {next_step}",
                input.display(),
                saved.cluster_id
            ),
            Some(saved) => saved.skip(records)?,
        };
        let Some(acknowledged) = acknowledged else {
            bail!(
                "{} has changed since its import was interrupted, or the flags have: {next_step}",
                input.display()
            );
        };
        let pending = VecDeque::new();
        Ok(StateFile { path, cluster_id, acknowledged, pending, has_warned: false })
    }

    pub(super) fn acknowledged_records(&self) -> u64 {
        self.acknowledged.records
    }

    pub(super) fn start_again(&mut self) -> anyhow::Result<()> {
        self.acknowledged = Position::default();
        self.remove()
    }

    pub(super) fn add(&mut self, record: &Record) {
        let last = self.pending.back().unwrap_or(&self.acknowledged);
        self.pending.push_back(last.after(record));
    }

    /// A failure is only a warning, because the input may be in a read-only directory.
    pub(super) fn save(&mut self, acknowledged_records: u64) {
        let is_acknowledged = |position: &mut Position| position.records <= acknowledged_records;
        while let Some(position) = self.pending.pop_front_if(is_acknowledged) {
            self.acknowledged = position;
        }
        let Position { records, checksum } = self.acknowledged;
        if records == 0 {
            return;
        }
        let saved = Saved { cluster_id: self.cluster_id, format: FORMAT, records, checksum };
        if let Err(error) = save(&self.path, &saved)
            && !self.has_warned
        {
            self.has_warned = true;
            warn(format!("{error:#}; if this import is interrupted, it must start again"));
        }
    }

    pub(super) fn remove(&self) -> anyhow::Result<()> {
        if self.path.exists() { remove(&self.path) } else { Ok(()) }
    }
}

impl Saved {
    /// Reads the acknowledged records. `None` if they are not the same as before.
    fn skip(&self, input: &mut Records) -> anyhow::Result<Option<Position>> {
        let Saved { format, records, checksum, .. } = *self;
        let mut position = Position::default();
        while position.records < records {
            let Some(record) = input.read()? else { break };
            position = position.after(&record);
        }
        let is_same = format == FORMAT && position == Position { records, checksum };
        Ok(is_same.then_some(position))
    }
}

impl Position {
    fn after(&self, record: &Record) -> Position {
        let expiry = record.expires_at_ms.or(record.ttl_ms).unwrap_or(u64::MAX);
        let numbers = [record.key.len() as u64, record.value.len() as u64, expiry];
        let numbers = numbers.map(u64::to_le_bytes);
        let value_type = match record.part {
            Some(part) => part.value_type as u8,
            None if record.is_document => ValueType::Json as u8,
            None => 0,
        };
        // The stored checksum omits the place of a string in database 0.
        let place = [record.space.number(), value_type];
        let place = if place == [0, 0] { &[][..] } else { &place };
        let parts = [numbers.as_flattened(), &record.key, &record.value, place];
        let checksum = parts.into_iter().fold(self.checksum, crc32c::crc32c_append);
        Position { records: self.records + 1, checksum }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_input::InputOptions;
    use std::fs::File;

    const LINES: &str = "{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\",\"value\":\"2\"}\n";
    /// It has acknowledged the first of these lines.
    const SAVED: &str = r#"{"cluster_id":"1","format":2,"records":1,"checksum":386966672}"#;

    fn resume(path: &Path, content: &str, cluster: u128) -> anyhow::Result<(StateFile, Records)> {
        std::fs::write(path, content)?;
        let mut records = Records::open(Box::new(File::open(path)?), &InputOptions::default())?;
        Ok((StateFile::resume(path, ClusterId(cluster), &mut records)?, records))
    }

    #[test]
    fn import_continues_after_the_acknowledged_records() -> anyhow::Result<()> {
        let array = r#"[{"key":"a","value":"1"},{"key":"b","value":"2"}]"#;
        for content in [&format!("\u{feff}{LINES}"), array, "key;value;ttl\r\na;1;9\r\nb;2"] {
            let dir = tempfile::tempdir()?;
            let path = dir.path().join("keys");
            let (mut state, mut records) = resume(&path, content, 1)?;
            while let Some(record) = records.read()? {
                state.add(&record);
            }
            state.save(1);
            let (_, mut records) = resume(&path, content, 1)?;
            assert_eq!(records.read()?.expect("a record").key, b"b");
        }
        Ok(())
    }

    #[test]
    fn import_of_strings_does_not_continue_as_one_of_documents() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("keys");
        std::fs::write(with_suffix(&path, ".import"), SAVED)?;
        let documents = LINES.replace("\"value\"", "\"type\":\"json\",\"value\"");
        let error = resume(&path, &documents, 1).err().expect("refused");
        assert!(error.to_string().contains("has changed"), "{error}");
        Ok(())
    }

    #[test]
    fn import_continues_only_with_same_file_and_cluster() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("keys");
        std::fs::write(with_suffix(&path, ".import"), SAVED)?;
        let (state, mut records) = resume(&path, LINES, 1)?;
        assert_eq!(state.acknowledged_records(), 1);
        assert_eq!(records.read()?.expect("a record").key, b"b");
        let error = |content: &str, cluster| {
            resume(&path, content, cluster).err().expect("refused").to_string()
        };
        assert!(error(LINES, 2).contains("another cluster"));
        assert!(error(&LINES.replace('1', "9"), 1).contains("has changed"));
        assert!(error("", 1).contains("has changed"));
        Ok(())
    }

    #[test]
    fn state_of_another_layout_is_refused() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("keys");
        let saved = r#"{"cluster_id":"1","offset":24,"lines":1,"sample":3620062353}"#;
        std::fs::write(with_suffix(&path, ".import"), saved)?;
        let error = resume(&path, LINES, 1).err().expect("refused");
        assert!(error.to_string().contains("delete it to start again"), "{error}");
        Ok(())
    }
}
