//! Downloads the stored rows of a collection that keeps changing (decision 54).

use super::page_file::PageFile;
use super::{Progress, SPOOL_ERROR};
use anyhow::{Context, anyhow, bail};
use bytes::Bytes;
use flotilla_api::http::encode_key;
use flotilla_api::printable::escape;
use flotilla_client::{Client, Method, Request};
use flotilla_commands::transfer::{Item, RowReader};
use flotilla_commands::{Found, Source};
use flotilla_feed::{BlockError, BlockReader};
use flotilla_protocol::watch::KeyChange;
use flotilla_types::{Key, KeyHead, Pages, Stored};
use std::cell::Cell;
use std::io;
use std::rc::Rc;

/// A collection as of one moment.
pub(super) struct Rows {
    head: KeyChange,
    pages: Rc<PageFile>,
    /// [`Source`] can only report that a page is missing.
    read_error: Cell<Option<io::Error>>,
}

/// Distinguishes the pages of several collections in one file. Their checksums settle collisions.
pub(super) fn page_number(key: &Key) -> Option<u64> {
    Pages::of_key(key)
        .map(|(pages, number)| number.wrapping_add((pages.id ^ pages.id >> 64) as u64))
}

impl Rows {
    pub(super) fn new(head: KeyChange, pages: Rc<PageFile>) -> Rows {
        Rows { head, pages, read_error: Cell::new(None) }
    }

    pub(super) async fn download(
        client: &Client,
        key: &Key,
        progress: &mut Progress,
    ) -> anyhow::Result<Rows> {
        let mut pages = PageFile::new().context(SPOOL_ERROR)?;
        let path = format!("/v1/kv/{}?rows=true", encode_key(key.as_bytes()));
        let request = Request::new(Method::GET, path).in_database(key.space()).endless();
        let mut response = client.stream(&request).await?;
        let mut blocks = BlockReader::default();
        while let Some(bytes) = response.next().await? {
            blocks.push(&bytes);
            while let Some((block, _)) = blocks.next_block().map_err(describe)? {
                for row in block.changes {
                    if row.key == *key {
                        return Ok(Rows::new(row, Rc::new(pages)));
                    }
                    let number = page_number(&row.key).context("invalid response")?;
                    pages.add(number, &row.value).context(SPOOL_ERROR)?;
                }
            }
            progress.bytes += bytes.len() as u64;
            progress.show();
        }
        bail!("the response is incomplete")
    }

    pub(super) fn head(&self) -> &KeyChange {
        &self.head
    }

    /// Yields some items at a time.
    pub(super) fn items(&self) -> impl Iterator<Item = anyhow::Result<Vec<Item>>> {
        RowReader::new(self, &self.head.key).map(|items| match self.read_error.take() {
            Some(error) => Err(error).context("cannot read a temporary file"),
            None => Ok(items?),
        })
    }
}

/// The texts of [`BlockError`] are about backups.
fn describe(error: BlockError) -> anyhow::Error {
    match error {
        BlockError::Failed(reason) => anyhow!("{}", escape(reason.as_bytes())),
        _ => anyhow!("the response is damaged, or in the format of a newer release"),
    }
}

impl Source for Rows {
    fn row(&self, _key: &Key) -> Found {
        let KeyChange { version, tag, value, .. } = self.head.clone();
        Found::Present(Stored::new(KeyHead::of_value(version, tag, &value, None), value))
    }

    fn page(&self, key: &Key, is_valid: &dyn Fn(&[u8]) -> bool) -> Option<Bytes> {
        let number = page_number(key)?;
        self.pages.find(number, is_valid).unwrap_or_else(|error| {
            self.read_error.set(Some(error));
            None
        })
    }
}
