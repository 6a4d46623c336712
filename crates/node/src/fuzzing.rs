//! Private decoders of this crate, only for the fuzz targets in `crates/fuzzing`.

use crate::cluster::recovery::Order;
use bytes::Bytes;
use flotilla_control::Inventory;
use flotilla_protocol::copies::WaitingCopy;
use flotilla_protocol::report::{Figures, Report};
use flotilla_types::{GroupId, IdMap, Instant};

/// Decodes a report, encodes it again, and compares.
pub fn report(bytes: Bytes) {
    let Ok(report) = Report::decode(bytes) else { return };
    let again = Report::decode(report.encode()).map(|again| again.encode());
    assert_eq!(again, Ok(report.encode()));
}

/// Does the same with an inventory, and with an order to recover groups.
pub fn recovery(bytes: Bytes) {
    if let Ok(inventory) = Inventory::decode(bytes.clone()) {
        assert_eq!(Inventory::decode(inventory.encode()), Ok(inventory));
    }
    if let Ok(order) = Order::decode(bytes) {
        assert_eq!(Order::decode(order.encode()), Ok(order));
    }
}

/// An encoded report.
pub fn report_seed() -> Bytes {
    Report {
        at: Instant::ZERO,
        epoch: 3,
        replicas: 4,
        bytes: 5,
        keys: 6,
        shutting_down: false,
        damaged: Vec::new(),
        links: IdMap::new(),
        groups: IdMap::new(),
        figures: Figures::default(),
        unsure: Vec::new(),
        probes: Some(Default::default()),
        usage: Default::default(),
        indexes: [((Default::default(), "index".into()), Default::default())].into(),
        waiting_copies: vec![WaitingCopy { group: GroupId(1), missing_bytes: 7, old_rows: None }],
        has_damaged_table: true,
        sentinel: Some("host:26379".to_owned()),
        hot_keys: Default::default(),
    }
    .encode()
}
