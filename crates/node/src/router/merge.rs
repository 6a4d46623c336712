//! Merges the chunks of several nodes into a page.

use flotilla_protocol::scan::{ScanChunk, ScanItem, ScanPage, ScanRequest};
use flotilla_types::Key;

/// Merges sorted chunks, which share no keys, into a page within the limits of `request`.
pub fn merge(chunks: Vec<ScanChunk>, request: &ScanRequest) -> ScanPage {
    let order = |a: &Key, b: &Key| if request.reverse { b.cmp(a) } else { a.cmp(b) };
    // A node that has more keys than its chunk may have them right after the last item, so the page
    // ends there at the latest.
    let ends = chunks
        .iter()
        .filter(|chunk| chunk.more)
        .filter_map(|chunk| Some(chunk.items.last()?.key.clone()));
    let end = ends.min_by(|a, b| order(a, b));
    let mut items: Vec<ScanItem> = chunks.into_iter().flat_map(|chunk| chunk.items).collect();
    items.sort_by(|a, b| order(&a.key, &b.key));
    let mut bytes = 0;
    let fits = |(place, item): &(usize, &ScanItem)| {
        bytes += item.bytes();
        let is_known = end.as_ref().is_none_or(|end| order(&item.key, end).is_le());
        let is_within_limits =
            *place < request.items_max as usize && bytes <= request.bytes_max as usize;
        is_known && (*place == 0 || is_within_limits)
    };
    let count = items.iter().enumerate().take_while(fits).count();
    let is_over = count == items.len() && end.is_none();
    items.truncate(count);
    let rest = match items.last() {
        Some(last) if !is_over => Some(request.rest_after(&last.key)),
        _ => None,
    };
    ScanPage { items, rest }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use flotilla_protocol::scan::PageFill;
    use flotilla_types::{KeyRange, Tag, Version};
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn item(name: u16) -> ScanItem {
        let value = Bytes::from(vec![0; usize::from(name % 7) * 10]);
        ScanItem {
            key: Key::new(format!("{name:05}")).expect("a key"),
            version: Version(u64::from(name)),
            tag: Tag::STRING,
            value: Some(value),
            expires_at: None,
        }
    }

    /// What a node that holds `keys` answers.
    fn chunk(keys: &BTreeSet<u16>, request: &ScanRequest, share: usize) -> ScanChunk {
        let mut items: Vec<ScanItem> = keys
            .iter()
            .map(|name| item(*name))
            .filter(|i| request.range.contains(i.key.as_bytes()))
            .collect();
        if request.reverse {
            items.reverse();
        }
        let mut bytes = 0;
        let fits = |item: &&ScanItem| {
            bytes += item.bytes();
            bytes <= request.bytes_max as usize
        };
        let count = items
            .iter()
            .take((request.items_max as usize).min(share))
            .take_while(fits)
            .count()
            .max(1)
            .min(items.len());
        let more = items.len() > count;
        items.truncate(count);
        ScanChunk { items, more }
    }

    proptest! {
        /// Page after page gives every key once and in order, whoever holds it and wherever pages
        /// end.
        #[test]
        fn pages_have_all_items_in_order(
            nodes in prop::collection::vec(prop::collection::btree_set(0u16..500, 0..40), 1..5),
            items_max in 1u32..30, bytes_max in 1u32..2_000, share in 1usize..40, reverse: bool,
        ) {
            // Nodes share no keys.
            let mut taken = BTreeSet::new();
            let nodes: Vec<BTreeSet<u16>> = nodes
                .into_iter()
                .map(|keys| keys.into_iter().filter(|key| taken.insert(*key)).collect())
                .collect();
            let mut expected: Vec<Key> = taken.iter().map(|name| item(*name).key).collect();
            if reverse {
                expected.reverse();
            }
            let range = KeyRange::default();
            let fill = PageFill::Whole;
            let mut request =
                ScanRequest { range, reverse, keys_only: false, items_max, bytes_max, fill };
            let mut seen = Vec::new();
            loop {
                let chunks = nodes.iter().map(|keys| chunk(keys, &request, share)).collect();
                let page = merge(chunks, &request);
                prop_assert!(page.items.len() <= items_max as usize);
                let bytes: usize = page.items.iter().map(ScanItem::bytes).sum();
                prop_assert!(bytes <= bytes_max as usize || page.items.len() == 1);
                seen.extend(page.items.into_iter().map(|item| item.key));
                match page.rest {
                    Some(rest) => request.range = rest,
                    None => break,
                }
            }
            prop_assert_eq!(seen, expected);
        }
    }

    #[test]
    fn full_page_with_all_items_is_the_last() {
        let request = ScanRequest {
            range: KeyRange::default(),
            reverse: false,
            keys_only: false,
            items_max: 3,
            bytes_max: 9_999,
            fill: PageFill::Whole,
        };
        let holding = |names: &[u16]| ScanChunk {
            items: names.iter().map(|name| item(*name)).collect(),
            more: false,
        };
        assert_eq!(merge(vec![holding(&[1, 3]), holding(&[2])], &request).rest, None);
        assert!(merge(vec![holding(&[1, 3]), holding(&[2, 4])], &request).rest.is_some());
        assert_eq!(merge(vec![], &request), ScanPage { items: Vec::new(), rest: None });
    }
}
