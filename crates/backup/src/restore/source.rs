//! Reads and verifies a single backup.

use crate::backup::progress_bar;
use crate::store::{S3, s3_path};
use anyhow::Context;
use bytes::Bytes;
use flotilla_client::{Client, Method, Request};
use flotilla_feed::Block;
use flotilla_feed::{BlockReader, End, Limits};
use flotilla_input::{decompress, refuse_redis_dump};
use indicatif::ProgressBar;
use std::cell::Cell;
use std::fs::File;
use std::io::{Read, stdin};
use std::os::fd::AsFd;
use std::path::Path;

const PIECE_BYTES: u64 = 256 << 10;

/// What a single backup has besides its keys. Those of earlier releases have neither part.
#[derive(Default)]
pub(super) struct StoredSettings {
    pub(super) limits: Option<Limits>,
    /// As JSON.
    pub(super) users: Option<Vec<u8>>,
}

pub(crate) struct Source {
    bytes: Box<dyn Read>,
    reader: BlockReader,
    pub(super) bar: ProgressBar,
    /// Of the blocks so far.
    pub(super) settings: StoredSettings,
}

impl Source {
    pub(crate) fn open(path: &Path, message: &'static str) -> anyhow::Result<Source> {
        if let Ok(Some(path)) = s3_path(path) {
            let (object, length) = S3::download(path)?;
            return Source::new(object, progress_bar(Some(length), message));
        }
        let file = if path == Path::new("-") {
            stdin().as_fd().try_clone_to_owned().map(File::from)
        } else {
            File::open(path)
        };
        let file = file.with_context(|| format!("cannot read {}", path.display()))?;
        let length = file
            .metadata()
            .ok()
            .filter(|metadata| metadata.is_file())
            .map(|metadata| metadata.len());
        Source::new(file, progress_bar(length, message))
    }

    fn new(input: impl Read + Send + 'static, bar: ProgressBar) -> anyhow::Result<Source> {
        let bytes = decompress(Box::new(bar.wrap_read(input))).context("cannot read the backup")?;
        let bytes = refuse_redis_dump(bytes)?;
        Ok(Source {
            bytes,
            reader: BlockReader::default(),
            bar,
            settings: StoredSettings::default(),
        })
    }

    fn next_piece(
        &mut self,
        take: &mut dyn FnMut(Block) -> anyhow::Result<()>,
    ) -> anyhow::Result<Option<Bytes>> {
        let mut piece = Vec::with_capacity(PIECE_BYTES as usize);
        if self
            .bytes
            .by_ref()
            .take(PIECE_BYTES)
            .read_to_end(&mut piece)
            .context("cannot read the backup")?
            == 0
        {
            return Ok(self.reader.finish().map(|_| None)?);
        }
        self.reader.push(&piece);
        while let Some((block, _)) = self.reader.next_block()? {
            if let Some(limits) = block.limits() {
                self.settings = StoredSettings { limits: Some(limits), users: block.users() };
            }
            take(block)?;
        }
        Ok(Some(piece.into()))
    }

    /// Reads the rest. Returns the end of the backup, and its size.
    pub(super) fn verify(&mut self) -> anyhow::Result<(End, u64)> {
        self.read(&mut |_| Ok(()))
    }

    /// The same, and passes each block on.
    pub(crate) fn read(
        &mut self,
        take: &mut dyn FnMut(Block) -> anyhow::Result<()>,
    ) -> anyhow::Result<(End, u64)> {
        while self.next_piece(take)?.is_some() {}
        Ok((self.reader.finish()?, self.bar.position()))
    }

    pub(super) async fn send(
        &mut self,
        client: &Client,
        has_sent: &Cell<bool>,
    ) -> anyhow::Result<(End, u64)> {
        let mut failure = None;
        let next = async || {
            self.next_piece(&mut |_| Ok(()))
                .map_err(|error| failure = Some(error))
                .unwrap_or_default()
                .inspect(|_| has_sent.set(true))
        };
        let response =
            client.upload(&Request::new(Method::POST, "/v1/restore").endless(), next).await;
        failure.map_or_else(|| response.map_err(anyhow::Error::from), Err)?;
        self.verify()
    }
}
