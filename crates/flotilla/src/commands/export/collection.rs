//! Exports a collection whose items are not in the scan.
//!
//! Its lines wait in a temporary file until the last page is read. So an export has all items of
//! one version, or none.

use super::{Progress, RETRY_FOR, write_line};
use anyhow::{Context, bail};
use flotilla::collection::{KeyReader, Page, item_of, type_of};
use flotilla::import::describe_key;
use flotilla::part::{Part, Splitter};
use flotilla_api::http::{Item, write_item, write_item_with};
use flotilla_client::Client;
use flotilla_types::Key;
use std::io::{Seek, Write};
use tempfile::SpooledTempFile;

const REPETITIONS_MAX: usize = 3;
const MEMORY_BYTES_MAX: usize = 32 << 20;
const SPOOL_ERROR: &str = "cannot write a temporary file: set TMPDIR to a directory with space";

pub(super) async fn write(
    client: &Client,
    key: &Key,
    out: &mut impl Write,
    progress: &mut Progress,
) -> anyhow::Result<()> {
    let reader = KeyReader { client, key, limit: None, retry_for: RETRY_FOR };
    let bytes_before = progress.bytes;
    for _ in 0..=REPETITIONS_MAX {
        progress.bytes = bytes_before;
        if let Some(mut lines) = read_lines(&reader, progress).await? {
            lines.rewind()?;
            progress.bytes =
                bytes_before + std::io::copy(&mut lines, out).context("cannot write")?;
            return Ok(());
        }
    }
    bail!(
        "{} keeps changing while it is read: stop its writers, or use `flotilla backup`",
        describe_key(key.space(), key.as_bytes())
    )
}

/// `None` if the key has changed meanwhile. Since the scan, it may have become a string or absent.
async fn read_lines(
    reader: &KeyReader<'_>,
    progress: &mut Progress,
) -> anyhow::Result<Option<SpooledTempFile>> {
    let key = reader.key;
    let mut lines = SpooledTempFile::new(MEMORY_BYTES_MAX);
    let mut response = reader.get("").await?;
    if !response.is_success() {
        return Ok((response.status == 404).then_some(lines));
    }
    let item = item_of(key, &response)?;
    let Some(value_type) = type_of(&response) else {
        let mut line = Vec::new();
        write_item(&mut line, &Item { value: Some(&response.body), ..item });
        write_line(&mut lines, key.space(), &line).context(SPOOL_ERROR)?;
        return Ok(Some(lines));
    };
    let mut splitter = Splitter::new(value_type);
    while response.is_success() {
        let page = Page::of(&response)?;
        let mut write_part = |(part, items): (Part, Vec<u8>)| {
            let line = line_of(&item, page.length, part, &items);
            write_line(&mut lines, key.space(), &line).context(SPOOL_ERROR)
        };
        for json in &page.items {
            if let Some(part) = splitter.push(json.get().as_bytes()) {
                write_part(part)?;
            }
        }
        let Some(cursor) = page.cursor else {
            write_part(splitter.finish())?;
            return Ok(Some(lines));
        };
        progress.bytes += response.body.len() as u64;
        progress.show();
        response = reader.get(&cursor).await?;
    }
    Ok(None)
}

fn line_of(item: &Item<'_>, length: u64, part: Part, items: &[u8]) -> Vec<u8> {
    let mut fields = format!("\"type\":\"{}\",\"length\":{length}", part.value_type.name());
    if !part.is_whole() {
        fields += &format!(",\"part\":{},\"more\":{}", part.number, !part.is_last);
    }
    let mut line = Vec::new();
    write_item_with(&mut line, item, |out| {
        out.extend_from_slice(fields.as_bytes());
        out.extend_from_slice(b",\"items\":");
        out.extend_from_slice(items);
    });
    line
}
