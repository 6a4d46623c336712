//! Verifies the invariant of index rows. It keeps them all in memory, so only tests use it.

use super::IndexRows;
use super::indexer::terms_of;
use super::terms::{self, List, Terms};
use crate::Rows;
use crate::rows::Stop;
use flotilla_types::index::{IndexCounts, IndexPart, IndexStage};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// Describes the first fault in the rows of any index. The view must hide no key.
///
/// # Errors
/// If the rows cannot be read.
pub fn audit<R: Rows>(rows: &R) -> Result<Option<String>, R::Error> {
    for (number, index) in rows.indexes().live() {
        let fault = match find_fault(&IndexRows { rows, number, index }) {
            Ok(fault) => fault,
            Err(Stop::Rows(error)) => return Err(error),
            Err(_) => Some("a row is invalid".to_owned()),
        };
        if let Some(fault) = fault {
            return Ok(Some(format!("index {}: {fault}", index.scope.name.escape_ascii())));
        }
    }
    Ok(None)
}

fn find_fault<R: Rows>(index: &IndexRows<R>) -> Result<Option<String>, Stop<R::Error>> {
    let progress = &index.index.state.progress;
    let mut lists = BTreeMap::new();
    let mut stored: BTreeMap<Vec<u8>, Terms> = BTreeMap::new();
    let mut counts = IndexCounts::default();
    index.scan(&[IndexPart::Lists as u8]..&[u8::MAX], &mut |name, value| {
        counts.bytes += IndexPart::counted_bytes(name, value);
        if name[0] == IndexPart::Lists as u8 {
            let list = List(value.to_vec().into());
            *list.count_in(&mut counts) += 1;
            lists.insert(name[1..].to_vec(), list);
            stored.entry(name[1..].to_vec()).or_default();
        } else if let Some((term, key)) = terms::split_row(name) {
            stored.entry(key.to_vec()).or_default().0.insert(term.to_vec(), value.to_vec());
        }
        ControlFlow::Continue(())
    })?;
    if let Some((key, _)) = stored.iter().find(|(key, all)| lists.get(*key) != Some(&all.list())) {
        return Ok(Some(format!("the terms of {} differ from its list", key.escape_ascii())));
    }
    if counts != progress.counts {
        return Ok(Some(format!("the rows have {counts:?}, the state {:?}", progress.counts)));
    }

    let schema = index.schema()?;
    let marked = index.marked_keys()?;
    let ranges = schema.ranges_after(index.index.scope.database, None);
    let listing = index.rows.list(&ranges, schema.value_type, usize::MAX).map_err(Stop::Rows)?;
    for (key, value) in listing.rows {
        let found = stored.remove(key.as_bytes());
        let awaits_backfill = matches!(
            &progress.stage,
            IndexStage::Backfill { after, .. } if found.is_none() && after.as_ref() < Some(&key)
        );
        if awaits_backfill || marked.contains(key.as_bytes()) {
            continue;
        }
        // The pages of a hash may have come or gone since it was indexed.
        let is_right = match (terms_of(index.rows, &schema, &key, &value)?, &found) {
            (_, None) => false,
            (None, Some(_)) => true,
            (Some(expected), Some(found)) => {
                expected == *found || value.head.tag.has_pages && *found == Terms::unlisted()
            }
        };
        if !is_right {
            return Ok(Some(format!("{key} is not marked, and has the terms {found:?}")));
        }
    }
    let gone = stored.into_keys().find(|key| !marked.contains(&key[..]));
    Ok(gone.map(|key| format!("{} is gone and not marked, but has rows", key.escape_ascii())))
}
