//! A single backup as one object, which can be much larger than memory.

use super::{S3, explain};
use anyhow::{Context, ensure};
use bytes::{Buf, Bytes};
use object_store::{Error, GetOptions, MultipartUpload, ObjectStore, ObjectStoreExt};
use std::io::{self, Read};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

/// The limit of S3.
const PARTS_MAX: usize = 10_000;
const RANGE_BYTES: u64 = 8 << 20;
const ABORT_TIME_MAX: Duration = Duration::from_secs(5);

/// The object appears only when it is complete.
pub(crate) struct Upload {
    parts: Box<dyn MultipartUpload>,
    parts_sent: usize,
    buffer: Vec<u8>,
}

/// A range of an object, and the size of that object.
type Piece = anyhow::Result<(Bytes, u64)>;

/// Reads what another thread downloads.
pub(crate) struct Download {
    pieces: Receiver<Piece>,
    unread: Bytes,
}

/// Some stores require parts of equal size, so they grow only after 78 GiB.
fn part_bytes(parts_sent: usize) -> usize {
    (16 << 20) << (parts_sent / 1_000).saturating_sub(4)
}

impl S3 {
    /// `None` if there is no such object.
    pub(crate) async fn size(&self) -> anyhow::Result<Option<u64>> {
        if self.key.as_ref().is_empty() {
            return Ok(None);
        }
        match self.client.head(&self.key).await {
            Ok(object) => Ok(Some(object.size)),
            // A policy may allow only the keys below a prefix, or only writes.
            Err(Error::NotFound { .. } | Error::PermissionDenied { .. }) => Ok(None),
            Err(error) => Err(explain(error)),
        }
    }

    pub(crate) async fn upload(&self) -> anyhow::Result<Upload> {
        ensure!(!self.key.as_ref().is_empty(), "expected s3://BUCKET/NAME");
        let parts = self.client.put_multipart(&self.key).await.map_err(explain)?;
        Ok(Upload { parts, parts_sent: 0, buffer: Vec::new() })
    }

    /// Also returns the size. The thread has its own client, because a read blocks the caller's
    /// runtime.
    pub(crate) fn download(path: &str) -> anyhow::Result<(Download, u64)> {
        let s3 = S3::open(path)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (sender, pieces) = sync_channel(1);
        std::thread::spawn(move || {
            if let Err(error) = runtime.block_on(s3.send_pieces(&sender)) {
                let _ = sender.send(Err(explain(error)));
            }
        });
        let (unread, size) = pieces.recv()?.with_context(|| format!("cannot read s3://{path}"))?;
        Ok((Download { pieces, unread }, size))
    }

    /// Each range is a request with its own timeout and retries.
    async fn send_pieces(&self, sender: &SyncSender<Piece>) -> Result<(), Error> {
        let mut options = GetOptions::default();
        let mut start = 0;
        loop {
            options.range = Some((start..start + RANGE_BYTES).into());
            let piece = self.client.get_opts(&self.key, options.clone()).await?;
            options.if_match = piece.meta.e_tag.clone();
            let size = piece.meta.size;
            start += RANGE_BYTES;
            if sender.send(Ok((piece.bytes().await?, size))).is_err() || start >= size {
                return Ok(());
            }
        }
    }
}

impl Read for Download {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.unread.is_empty()
            && let Ok(piece) = self.pieces.recv()
        {
            self.unread = piece.map_err(io::Error::other)?.0;
        }
        (&mut self.unread).reader().read(out)
    }
}

impl Upload {
    pub(crate) async fn write(&mut self, bytes: Bytes) -> anyhow::Result<()> {
        self.buffer.extend_from_slice(&bytes);
        while self.buffer.len() > part_bytes(self.parts_sent) {
            self.send_part(part_bytes(self.parts_sent)).await?;
        }
        Ok(())
    }

    async fn send_part(&mut self, length: usize) -> anyhow::Result<()> {
        ensure!(self.parts_sent < PARTS_MAX, "one object takes up to 1 TiB: use --follow");
        let rest = self.buffer.split_off(length);
        let part = std::mem::replace(&mut self.buffer, rest);
        self.parts_sent += 1;
        self.parts.put_part(part.into()).await.map_err(explain)
    }

    pub(crate) async fn complete(&mut self) -> anyhow::Result<()> {
        self.send_part(self.buffer.len()).await?;
        self.parts.complete().await.map(drop).map_err(explain)
    }

    /// Otherwise the bucket keeps the parts.
    pub(crate) async fn abort(mut self) {
        let _ = tokio::time::timeout(ABORT_TIME_MAX, self.parts.abort()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_within_the_limits_of_s3_and_take_a_tebibyte() {
        let sizes = (0..PARTS_MAX).map(part_bytes);
        assert!(sizes.clone().all(|size| (5 << 20..=5 << 30).contains(&size)));
        assert!(sizes.sum::<usize>() > 1 << 40);
    }
}
