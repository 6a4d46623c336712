//! Scans of clients, and the reads that follow from a page.
//!
//! A page is a read of each key in its range: the key has a value, or it does not exist. So the
//! checkers of reads also verify scans. The order and the limits of a page are verified here.

use crate::clients::history::{Answer, Call, KeyNumber, Moment, Operation};
use crate::clients::workload::Workload;
use flotilla_protocol::request::Request;
use flotilla_protocol::scan::{PageFill, ScanPage, ScanRequest};
use flotilla_types::{KeyRange, Rng};
use std::collections::BTreeMap;

/// One of so many requests is a scan.
const ONE_IN: u64 = 40;

/// A scan that has no answer yet.
#[derive(Clone, Debug)]
pub struct PendingScan {
    pub(crate) client: u32,
    pub(crate) request: ScanRequest,
    pub(crate) invoked: Moment,
}

/// Returns a random scan, but for most calls `None`.
pub(crate) fn choose(rng: &mut Rng) -> Option<ScanRequest> {
    if !rng.chance(1, ONE_IN) {
        return None;
    }
    let prefix = match rng.below(4) {
        0 => format!("k{}", rng.below(10)),
        1 => format!("k{}", rng.below(200)),
        _ => "k".to_owned(),
    };
    Some(ScanRequest {
        range: KeyRange::of_prefix(prefix.as_bytes()),
        reverse: rng.chance(1, 2),
        keys_only: false,
        items_max: if rng.chance(1, 2) { rng.between(1, 30) as u32 } else { 1_000 },
        bytes_max: if rng.chance(1, 4) { rng.between(1, 5_000) as u32 } else { 1 << 20 },
        fill: if rng.chance(1, 2) { PageFill::Whole } else { PageFill::Shares },
    })
}

impl PendingScan {
    pub(crate) fn request(&self) -> Request {
        Request::Scan(self.request.clone())
    }

    /// The reads of single keys that follow from the page.
    ///
    /// # Errors
    /// If the page is invalid.
    pub(crate) fn reads(
        &self,
        page: &ScanPage,
        workload: &Workload,
        now: Moment,
    ) -> Result<Vec<Operation>, String> {
        let PendingScan { client, request, invoked } = self;
        let in_order = |pair: &[flotilla_protocol::scan::ScanItem]| {
            if request.reverse { pair[0].key > pair[1].key } else { pair[0].key < pair[1].key }
        };
        if !page.items.windows(2).all(in_order) {
            return Err(format!("{request:?} returned keys out of order: {:?}", page.items));
        }
        let bytes: usize = page.items.iter().map(flotilla_protocol::scan::ScanItem::bytes).sum();
        if page.items.len() > request.items_max as usize
            || (bytes > request.bytes_max as usize && page.items.len() > 1)
        {
            return Err(format!(
                "{request:?} returned {} items of {bytes} bytes",
                page.items.len()
            ));
        }
        let mut found = BTreeMap::new();
        for item in &page.items {
            let name = std::str::from_utf8(item.key.as_bytes())
                .ok()
                .and_then(|name| name.strip_prefix('k')?.parse().ok());
            let (Some(number), Some(bytes)) = (name, &item.value) else {
                return Err(format!("{request:?} found {item:?}"));
            };
            // Counters have other checks.
            if Workload::is_counter(KeyNumber(number)) {
                continue;
            }
            let Some(value) = workload.value(bytes) else {
                return Err(format!("a scan found bytes at {} that no client wrote", item.key));
            };
            if !request.range.contains(item.key.as_bytes())
                || page.rest.as_ref().is_some_and(|rest| rest.contains(item.key.as_bytes()))
            {
                return Err(format!(
                    "{request:?} found {} and continues with {:?}",
                    item.key, page.rest
                ));
            }
            found.insert(KeyNumber(number), Answer::Value { version: item.version.0, value });
        }
        let covers = |key: &KeyNumber| {
            let key = Workload::key(*key);
            request.range.contains(key.as_bytes())
                && page.rest.as_ref().is_none_or(|rest| !rest.contains(key.as_bytes()))
        };
        let absent = (0..workload.key_count())
            .map(KeyNumber)
            .filter(|key| covers(key) && !found.contains_key(key));
        let absent: Vec<_> = absent.map(|key| (key, Answer::Absent)).collect();
        let read = |(key, answer)| Operation {
            client: *client,
            key,
            call: Call::Get,
            invoked: *invoked,
            returned: Some(now),
            answer,
        };
        Ok(found.into_iter().chain(absent).map(read).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::history::{Guard, ValueNumber};
    use crate::clients::workload::WorkloadConfig;
    use flotilla_protocol::scan::ScanItem;
    use flotilla_types::{Tag, Version};

    #[test]
    fn page_is_read_of_each_key_in_its_range() {
        let config = WorkloadConfig {
            clients: 1,
            hot_keys: 4,
            cold_keys: 0,
            hot_percent: 100,
            get_percent: 0,
            delete_percent: 0,
            guard_percent: 0,
            increment_percent: 0,
            ttl_percent: 0,
            think_ms_max: 1,
            timeout_ms: (1, 1),
            value_bytes_max: 9,
        };
        let mut workload = Workload::new(config);
        let Call::Put { value, .. } = workload.put(Guard::Always, &mut Rng::new(1)) else {
            panic!("it is a put")
        };
        let item = |number| ScanItem {
            key: Workload::key(KeyNumber(number)),
            version: Version(7),
            tag: Tag::STRING,
            value: Some(workload.bytes(value)),
            expires_at: None,
        };
        let fill = PageFill::Whole;
        let request = ScanRequest {
            range: KeyRange::of_prefix(b"k"),
            reverse: false,
            keys_only: false,
            items_max: 2,
            bytes_max: 9_999,
            fill,
        };
        let scan = PendingScan { client: 0, request, invoked: Moment(1) };
        let reads = |items: Vec<ScanItem>, rest| {
            let reads = scan.reads(&ScanPage { items, rest }, &workload, Moment(2))?;
            Ok::<_, String>(
                reads.into_iter().map(|read| (read.key.0, read.answer)).collect::<Vec<_>>(),
            )
        };
        let found = Answer::Value { version: 7, value: ValueNumber(1) };
        let rest = scan.request.range.behind(b"k2");
        assert_eq!(
            reads(vec![item(2)], Some(rest.clone())),
            Ok(vec![(2, found), (0, Answer::Absent), (1, Answer::Absent)])
        );
        assert_eq!(reads(vec![item(2)], None).map(|reads| reads.len()), Ok(4));
        assert!(reads(vec![item(2), item(1)], None).is_err(), "out of order");
        assert!(reads(vec![item(1), item(2), item(3)], None).is_err(), "too many");
        assert!(reads(vec![item(3)], Some(rest)).is_err(), "beyond the end of the page");
    }
}
