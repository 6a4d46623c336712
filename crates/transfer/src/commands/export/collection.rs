//! Exports a collection whose items are not in the scan.
//!
//! Its lines wait in a temporary file until the last page is read. So an export has all items of
//! one version, or none. If the key changes meanwhile, the export downloads its stored rows
//! instead, and reads the items from these.

use super::rows::Rows;
use super::{Progress, RETRY_FOR, SPOOL_ERROR, write_line};
use crate::collection::{KeyReader, Page, collection_type_of, item_of, write_whole};
use anyhow::Context;
use flotilla_api::http::{Item, write_item_with};
use flotilla_api::printable::describe_key;
use flotilla_client::{Client, Retry};
use flotilla_commands::collections::summarize;
use flotilla_commands::transfer::{self, write_items};
use flotilla_input::part::{Part, Splitter};
use flotilla_types::Key;
use std::io::{Seek, Write};
use std::ops::Range;
use tempfile::SpooledTempFile;

const MEMORY_BYTES_MAX: usize = 32 << 20;

pub(super) async fn write(
    client: &Client,
    key: &Key,
    out: &mut impl Write,
    progress: &mut Progress,
) -> anyhow::Result<()> {
    let reader = KeyReader { client, key, limit: None, retry_for: RETRY_FOR };
    let context = || format!("cannot export {}", describe_key(key.space(), key.as_bytes()));
    let bytes_before = progress.bytes;
    let mut retry = None;
    loop {
        if let Some(mut lines) = read_lines(&reader, progress).await? {
            lines.rewind()?;
            progress.bytes =
                bytes_before + std::io::copy(&mut lines, out).context("cannot write")?;
            return Ok(());
        }
        let downloaded = Rows::download(client, key, progress).await;
        progress.bytes = bytes_before;
        match downloaded {
            Ok(rows) => {
                return write_rows(&rows, &(0..0), out, progress).await.with_context(context);
            }
            Err(error) => {
                // Even a refusal is temporary here: the key may have been replaced or deleted.
                let retry = retry.get_or_insert_with(|| Retry::new(RETRY_FOR));
                let is_local = error.is::<std::io::Error>();
                if is_local || !retry.pause().await {
                    return Err(error.context(context()));
                }
            }
        }
    }
}

/// Omits the deadlines of fields that are in `revived`.
pub(super) async fn write_rows(
    rows: &Rows,
    revived: &Range<u64>,
    out: &mut impl Write,
    progress: &mut Progress,
) -> anyhow::Result<()> {
    let head = rows.head();
    let item =
        Item { key: &head.key, version: head.version, value: None, expires_at: head.deadline };
    let length = summarize(head.tag, &head.value)?.length;
    let mut write_part = |(part, items): (Part, Vec<u8>)| {
        let line = line_of(&item, length, part, &items);
        progress.bytes += line.len() as u64 + 1;
        progress.show();
        write_line(out, head.key.space(), &line).context("cannot write")
    };
    let mut splitter = Splitter::new(head.tag.value_type);
    let mut json = b"[".to_vec();
    for items in rows.items() {
        for mut item in items? {
            if let transfer::Item::Hash { expires_at_ms, .. } = &mut item {
                expires_at_ms.take_if(|ms| revived.contains(ms));
            }
            json.truncate(1);
            write_items(&mut json, &[item]);
            if let Some(part) = splitter.push(&json[1..]) {
                write_part(part)?;
            }
        }
        // Lets Ctrl-C interrupt a large key.
        tokio::task::yield_now().await;
    }
    write_part(splitter.finish())
}

/// `None` if the key has changed meanwhile. Since the scan, it may be absent or have any type.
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
    let Some(value_type) = collection_type_of(&response) else {
        let mut line = Vec::new();
        write_whole(&mut line, item, &response);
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
