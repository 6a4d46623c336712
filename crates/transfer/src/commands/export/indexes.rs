//! The indexes, which end an export of whole databases.

use super::{RETRY_FOR, Selection};
use crate::indexes::ClusterIndexes;
use anyhow::Context;
use bytes::Bytes;
use flotilla_client::Client;
use flotilla_input::Index;
use flotilla_search::{Alias, Definition};
use flotilla_types::{Key, Purpose, Space};
use std::io::Write;

pub(super) async fn write_those_of_cluster(
    client: &Client,
    space: Space,
    selection: &Selection,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let cluster = ClusterIndexes { client: client.clone(), retry_for: RETRY_FOR };
    for listed in cluster.list(space).await? {
        match listed {
            Ok(index) => write_line(out, &index)?,
            Err(line) => selection.tolerance.report(&[line])?,
        }
    }
    Ok(())
}

pub(super) fn is_definition(key: &Key) -> bool {
    key.internal_name(Purpose::Index).is_some()
}

pub(super) fn write_one_of_backup(
    key: &Key,
    row: Bytes,
    selection: &Selection,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    // The row of its index lists it too.
    if Alias::decode(&row).is_some() {
        return Ok(());
    }
    match Definition::decode(key, row) {
        Ok(Definition { database, name, words, aliases, .. })
            if selection.databases.contains(&database) =>
        {
            let aliases = aliases.into_iter().collect();
            write_line(out, &Index { space: database, name, arguments: words, aliases })
        }
        Ok(_) => Ok(()),
        Err(error) => selection
            .tolerance
            .report(&[format!("an index that this release cannot read: {error}")]),
    }
}

fn write_line(out: &mut impl Write, index: &Index) -> anyhow::Result<()> {
    let mut line = index.to_json();
    line.push(b'\n');
    out.write_all(&line).context("cannot write")
}
