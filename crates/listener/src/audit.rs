//! The audit log: a JSON line for each administrative request, and for requests without sufficient
//! rights.
//!
//! A thread writes the file, so a slow disk delays no request. If it falls behind or the disk is
//! full, lines are dropped and counted.

use flotilla_config::AuditTarget;
use serde::Serialize;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};

const WAITING_LINES_MAX: usize = 1_024;
/// At this size, the file is renamed and a new one begins.
const FILE_BYTES_MAX: u64 = 64 << 20;
const OLD_FILES: usize = 3;
/// Equal refusals in this time are one line.
const REPEATED_MS: u64 = 60_000;
/// Further refusals are counted without their address.
const REFUSALS_MAX: usize = 128;
/// Of the method and the path of a refused request.
const REFUSED_BYTES_MAX: usize = 128;

/// One line. Refused requests for keys contain the key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct AuditLine {
    /// Unix time.
    pub at_ms: u64,
    /// Null without valid credentials.
    pub user: Option<String>,
    pub address: Option<IpAddr>,
    pub method: String,
    pub path: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    pub status: u16,
    /// Further refusals of the same user, address and status in the minute after it.
    #[serde(skip_serializing_if = "is_zero")]
    pub repeated: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Clones share the log.
#[derive(Clone, Debug)]
pub struct AuditLog {
    lines: SyncSender<AuditLine>,
    dropped: Arc<AtomicU64>,
    /// The first recent refusal of each kind, which counts its repetitions.
    refusals: Arc<Mutex<BTreeMap<Refused, AuditLine>>>,
}

type Refused = (Option<String>, Option<IpAddr>, u16);

impl AuditLog {
    /// Starts the thread. It ends with the last clone.
    ///
    /// # Errors
    /// If the system refuses a thread.
    pub fn start(target: AuditTarget) -> io::Result<AuditLog> {
        let (lines, received) = sync_channel(WAITING_LINES_MAX);
        let dropped = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&dropped);
        std::thread::Builder::new()
            .name("audit".to_owned())
            .spawn(move || write_lines(&received, &target, &counter))?;
        Ok(AuditLog { lines, dropped, refusals: Arc::default() })
    }

    /// Anyone can cause refusals, so they must not push other lines out of the log.
    pub fn add_refusal(&self, mut line: AuditLine) {
        for text in [&mut line.method, &mut line.path] {
            *text = text[..text.floor_char_boundary(REFUSED_BYTES_MAX)].to_owned();
        }
        let mut refusals = self.refusals.lock().expect("no thread panics with this lock");
        if refusals.len() >= REFUSALS_MAX {
            line.address = None;
        }
        match refusals.entry((line.user.clone(), line.address, line.status)) {
            Entry::Occupied(mut first) => first.get_mut().repeated += 1,
            Entry::Vacant(first) => self.add(first.insert(line).clone()),
        }
    }

    /// Writes how often refusals were repeated. Call this regularly.
    pub fn sweep(&self, now_ms: u64) {
        let mut refusals = self.refusals.lock().expect("no thread panics with this lock");
        for (_, first) in
            refusals.extract_if(.., |_, first| now_ms.saturating_sub(first.at_ms) >= REPEATED_MS)
        {
            if first.repeated > 0 {
                self.add(first);
            }
        }
    }

    /// Lines that were not written.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    pub fn add(&self, line: AuditLine) {
        if self.lines.try_send(line).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn write_lines(lines: &Receiver<AuditLine>, target: &AuditTarget, dropped: &AtomicU64) {
    for line in lines {
        let mut text = serde_json::to_vec(&line).expect("text and numbers are JSON");
        text.push(b'\n');
        let written = match target {
            AuditTarget::StandardOutput => io::stdout().lock().write_all(&text),
            AuditTarget::File(path) => append(path, &text, FILE_BYTES_MAX),
        };
        if let Err(error) = written
            && dropped.fetch_add(1, Ordering::Relaxed) == 0
        {
            tracing::error!("cannot write the audit log: {error}");
        }
    }
}

/// Appends to the file. There are few lines, so it is opened each time, and may be renamed or
/// deleted meanwhile.
fn append(path: &Path, text: &[u8], bytes_max: u64) -> io::Result<()> {
    let open = || -> io::Result<File> {
        OpenOptions::new().create(true).append(true).mode(0o600).open(path)
    };
    let mut file = open()?;
    if file.metadata()?.len() + text.len() as u64 > bytes_max {
        let old = |number: usize| path.with_extension(format!("log.{number}"));
        for number in (1..OLD_FILES).rev() {
            match std::fs::rename(old(number), old(number + 1)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        std::fs::rename(path, old(1))?;
        file = open()?;
    }
    file.write_all(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_refusals_are_counted() {
        let (lines, received) = sync_channel(9);
        let log = AuditLog { lines, dropped: Arc::default(), refusals: Arc::default() };
        let line = |at_ms, status| AuditLine {
            at_ms,
            user: Some("shop".to_owned()),
            address: None,
            method: "PUT".to_owned(),
            path: "/v1/kv/a".to_owned(),
            detail: None,
            status,
            repeated: 0,
        };
        for at_ms in 1..=5 {
            log.add_refusal(line(at_ms, 403));
        }
        log.add(line(6, 200));
        log.sweep(REPEATED_MS);
        log.sweep(REPEATED_MS + 1);
        log.add_refusal(line(REPEATED_MS + 2, 403));
        let found: Vec<AuditLine> = received.try_iter().collect();
        let expected = [
            line(1, 403),
            line(6, 200),
            AuditLine { repeated: 4, ..line(1, 403) },
            line(REPEATED_MS + 2, 403),
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn old_files_are_kept_up_to_a_number() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("audit.log");
        for number in 0..9 {
            append(&path, format!("{number}\n").as_bytes(), 2).expect("there is space");
        }
        let read =
            |name: &str| std::fs::read_to_string(directory.path().join(name)).expect("a file");
        assert_eq!(
            [read("audit.log"), read("audit.log.1"), read("audit.log.3")],
            ["8\n", "7\n", "5\n"]
        );
        assert_eq!(std::fs::read_dir(directory.path()).expect("a directory").count(), 4);
    }
}
