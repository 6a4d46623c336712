//! A leader gives a home to the keys that executors reserve (docs/internals/busy-keys.md).

use crate::turn::Context;
use flotilla_protocol::home::{HomeOfKeys, HomeTable};
use flotilla_types::Timestamp;
use std::time::Duration;

/// Finding a home again takes some commits. Its end parts the keys that have met by chance.
const LIFE: Duration = Duration::from_secs(2);
const LIFE_ROUND_TRIPS: u32 = 1000;

pub(super) fn merge(table: &mut HomeTable, mut offer: HomeOfKeys, cx: &Context) -> HomeOfKeys {
    let now = cx.time();
    let life_ms = cx.plus_round_trips(LIFE, LIFE_ROUND_TRIPS).as_millis() as u64;
    offer.home.until = offer.home.until.min(Timestamp(now.0.saturating_add(life_ms)));
    table.merge(&offer, now)
}
