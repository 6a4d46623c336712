//! The queue of files that wait for a slow target, so that the backup keeps up with the cluster.
//!
//! It need not survive a crash: the backup then continues after the last stored file.

use anyhow::Context;
use bytes::Bytes;
use flotilla_console::output::warn;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use tokio::sync::Notify;

/// While the target keeps up, nothing is written to the disk.
const IN_MEMORY_MAX: usize = 2;

pub(super) struct Spool<T> {
    queue: RefCell<VecDeque<(T, Content)>>,
    changed: Notify,
    /// Has no name. It grows until no file waits in it.
    file: Option<File>,
    file_bytes: Cell<u64>,
    file_bytes_max: u64,
}

#[derive(Clone)]
enum Content {
    Memory(Bytes),
    Disk { offset: u64, length: usize },
}

impl<T: Clone> Spool<T> {
    pub(super) fn new(directory: &Path, file_bytes_max: u64) -> anyhow::Result<Spool<T>> {
        let file = (file_bytes_max > 0).then(|| tempfile::tempfile_in(directory)).transpose();
        let file =
            file.with_context(|| format!("cannot write to --spool-dir {}", directory.display()))?;
        Ok(Spool {
            queue: RefCell::default(),
            changed: Notify::new(),
            file,
            file_bytes: Cell::new(0),
            file_bytes_max,
        })
    }

    /// Waits if the spool is full.
    pub(super) async fn push(&self, label: T, bytes: Bytes) {
        let has_memory = self.queue.borrow().len() < IN_MEMORY_MAX;
        let written = if has_memory { None } else { self.write(&bytes) };
        if written.is_none() {
            self.wait_for(|files| files < IN_MEMORY_MAX).await;
        }
        self.queue.borrow_mut().push_back((label, written.unwrap_or(Content::Memory(bytes))));
        self.changed.notify_waiters();
    }

    fn write(&self, bytes: &[u8]) -> Option<Content> {
        let file = self.file.as_ref()?;
        let offset = self.file_bytes.get();
        let end = offset + bytes.len() as u64;
        let result = if end <= self.file_bytes_max {
            file.write_all_at(bytes, offset)
        } else {
            Err(io::Error::other("--spool-bytes is reached"))
        };
        if let Err(error) = result {
            warn(format!("the spool is full, so restore points wait for the target: {error}"));
            return None;
        }
        self.file_bytes.set(end);
        Some(Content::Disk { offset, length: bytes.len() })
    }

    /// Waits for the oldest file, which stays in the queue.
    pub(super) async fn first(&self) -> anyhow::Result<(T, Bytes)> {
        self.wait_for(|files| files > 0).await;
        match self.queue.borrow()[0].clone() {
            (label, Content::Memory(bytes)) => Ok((label, bytes)),
            (label, Content::Disk { offset, length }) => {
                let mut bytes = vec![0; length];
                let file = self.file.as_ref().expect("it was written");
                file.read_exact_at(&mut bytes, offset).context("cannot read the spool")?;
                Ok((label, bytes.into()))
            }
        }
    }

    pub(super) fn remove_first(&self) {
        let mut queue = self.queue.borrow_mut();
        queue.pop_front();
        if let Some(file) = &self.file
            && queue.iter().all(|(_, content)| matches!(content, Content::Memory(_)))
        {
            self.file_bytes.set(0);
            // If this fails, the space is still reused.
            let _ = file.set_len(0);
        }
        self.changed.notify_waiters();
    }

    /// Waits until the number of files in the queue meets the condition.
    pub(super) async fn wait_for(&self, condition: impl Fn(usize) -> bool) {
        while !condition(self.queue.borrow().len()) {
            self.changed.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn spool_keeps_the_order_waits_at_its_limit_and_reuses_its_space() {
        let spool = Spool::new(&std::env::temp_dir(), 30).unwrap();
        let content = |number: u8| Bytes::from(vec![number; 10]);
        for _ in 0..2 {
            for number in 0..6 {
                let is_taken = spool.push(number, content(number)).now_or_never().is_some();
                assert_eq!(is_taken, number < 5);
            }
            for number in 0..5 {
                assert_eq!(
                    spool.first().now_or_never().unwrap().unwrap(),
                    (number, content(number))
                );
                spool.remove_first();
            }
        }
    }
}
