//! A single backup as one object, which can be much larger than memory.

use super::{S3, explain};
use crate::store::location::display;
use anyhow::{Context, ensure};
use bytes::{Buf, Bytes};
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;
use object_store::{Error, GetOptions, ObjectStore, ObjectStoreExt};
use std::io::{self, Read};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

/// The limit of S3.
const PARTS_MAX: usize = 10_000;
const PART_TRIES_MAX: usize = 5;
/// The start of a backup has its random number.
const START_BYTES: usize = 32;
const RANGE_BYTES: u64 = 8 << 20;
const ABORT_TIME_MAX: Duration = Duration::from_secs(5);

/// The object appears only when it is complete.
pub(crate) struct Upload<'a> {
    s3: &'a S3,
    id: String,
    parts: Vec<PartId>,
    expected_bytes: u64,
    start: Vec<u8>,
    buffer: Vec<u8>,
}

/// A range of an object, and the size of that object.
type Piece = anyhow::Result<(Bytes, u64)>;

/// Reads what another thread downloads.
pub(crate) struct Download {
    pieces: Receiver<Piece>,
    unread: Bytes,
}

/// Some stores require parts of equal size. So they grow only after 78 GiB, and after twice the
/// expected size.
fn part_bytes(parts_sent: usize, expected_bytes: u64) -> usize {
    let usual = (expected_bytes as usize / 2_500).max(16 << 20);
    (usual << (parts_sent / 1_000).saturating_sub(4)).min(512 << 20)
}

impl S3 {
    /// `None` if there is no such object.
    pub(crate) async fn size(&self) -> anyhow::Result<Option<u64>> {
        if self.key.as_ref().is_empty() {
            return Ok(None);
        }
        self.head(&self.key).await
    }

    /// The same for a file of an archive.
    pub(crate) async fn size_of(&self, path: &str) -> anyhow::Result<Option<u64>> {
        self.head(&self.key_of(path)).await
    }

    async fn head(&self, key: &Path) -> anyhow::Result<Option<u64>> {
        match self.client.head(key).await {
            Ok(object) => Ok(Some(object.size)),
            // A policy may allow only the keys below a prefix, or only writes.
            Err(Error::NotFound { .. } | Error::PermissionDenied { .. }) => Ok(None),
            // Only the response to a GET has the reason.
            Err(error) if error.to_string().contains("status code: 400") => {
                Err(explain(self.client.get_range(key, 0..1).await.err().unwrap_or(error)))
            }
            Err(error) => Err(explain(error)),
        }
    }

    pub(crate) async fn upload(&self, expected_bytes: u64) -> anyhow::Result<Upload<'_>> {
        ensure!(!self.key.as_ref().is_empty(), "expected s3://BUCKET/NAME");
        Ok(Upload {
            s3: self,
            id: self.begin_upload().await?,
            parts: Vec::new(),
            expected_bytes,
            start: Vec::new(),
            buffer: Vec::new(),
        })
    }

    async fn begin_upload(&self) -> anyhow::Result<String> {
        let begin = async || self.writer().create_multipart(&self.key).await;
        match begin().await {
            Err(error) if self.learn_from(&error) => begin().await.map_err(explain),
            result => result.map_err(explain),
        }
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
        let (unread, size) = pieces
            .recv()?
            .with_context(|| format!("cannot read {}", display(format!("s3://{path}").as_ref())))?;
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

impl Upload<'_> {
    fn part_bytes(&self) -> usize {
        part_bytes(self.parts.len(), self.expected_bytes)
    }

    pub(crate) async fn write(&mut self, bytes: Bytes) -> anyhow::Result<()> {
        self.start.extend(bytes.iter().take(START_BYTES - self.start.len()));
        self.buffer.extend_from_slice(&bytes);
        while self.buffer.len() > self.part_bytes() {
            self.send_part(self.part_bytes()).await?;
        }
        Ok(())
    }

    async fn send_part(&mut self, length: usize) -> anyhow::Result<()> {
        let s3 = self.s3;
        let index = self.parts.len();
        ensure!(index < PARTS_MAX, "one object takes up to 1 TiB: use --follow");
        let rest = self.buffer.split_off(length);
        let bytes = Bytes::from(std::mem::replace(&mut self.buffer, rest));
        let mut tries = 1;
        loop {
            match s3.writer().put_part(&s3.key, &self.id, index, bytes.clone().into()).await {
                Ok(part) => {
                    self.parts.push(part);
                    return Ok(());
                }
                // An upload announces its checksums at its start.
                Err(error) if index == 0 && s3.learn_from(&error) => {
                    self.abort().await;
                    self.id = s3.begin_upload().await?;
                }
                Err(Error::Generic { .. }) if tries < PART_TRIES_MAX => tries += 1,
                Err(error) => return Err(explain(error)),
            }
        }
    }

    pub(crate) async fn complete(&mut self) -> anyhow::Result<()> {
        self.send_part(self.buffer.len()).await?;
        let S3 { client, key, .. } = self.s3;
        let Err(error) =
            self.s3.writer().complete_multipart(key, &self.id, self.parts.clone()).await
        else {
            return Ok(());
        };
        // Perhaps only the response was lost.
        match client.get_range(key, 0..START_BYTES as u64).await {
            Ok(start) if start == self.start => Ok(()),
            _ => Err(explain(error)),
        }
    }

    /// Otherwise the bucket keeps the parts.
    pub(crate) async fn abort(&self) {
        let _ = tokio::time::timeout(
            ABORT_TIME_MAX,
            self.s3.client.abort_multipart(&self.s3.key, &self.id),
        )
        .await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_within_the_limits_of_s3_and_take_a_tebibyte() {
        let sizes = (0..PARTS_MAX).map(|sent| part_bytes(sent, 0));
        assert!(sizes.clone().all(|size| (5 << 20..=5 << 30).contains(&size)));
        assert!(sizes.sum::<usize>() > 1 << 40);
        let part = |sent| part_bytes(sent, 1 << 40);
        assert_eq!(part((1 << 40) / part(0)), part(0));
    }
}
