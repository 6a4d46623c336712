//! A leader gives a home to the keys that executors reserve (docs/internals/busy-keys.md).

use crate::turn::Context;
use flotilla_protocol::home::{HomeOfKeys, HomeTable};
use flotilla_types::Timestamp;
use std::time::Duration;

/// Finding a home again takes some commits. Its end parts the keys that have met by chance.
const LIFE: Duration = Duration::from_secs(2);
const LIFE_ROUND_TRIPS: u32 = 1000;

#[derive(Debug, Default)]
pub(crate) struct Homes {
    /// The keys that have been reserved lately. Their homes only say when they are forgotten.
    reserved: HomeTable,
    named: HomeTable,
}

impl Homes {
    /// Returns the keys that have been reserved before, with their home.
    pub(super) fn handle_offer(&mut self, mut offer: HomeOfKeys, cx: &Context) -> HomeOfKeys {
        let now = cx.time();
        let life_ms = cx.plus_round_trips(LIFE, LIFE_ROUND_TRIPS).as_millis() as u64;
        offer.home.until = offer.home.until.min(Timestamp(now.0.saturating_add(life_ms)));
        self.merge(offer, now)
    }

    /// A key gets its home at its second reservation. So the busiest key has the oldest home, to
    /// which the others move.
    fn merge(&mut self, mut offer: HomeOfKeys, now: Timestamp) -> HomeOfKeys {
        offer.keys = self.reserved.merge(&offer, now).keys;
        HomeOfKeys { home: self.named.merge(&offer, now).home, keys: offer.keys }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_protocol::home::{Home, KeyHash};
    use flotilla_types::Key;

    fn home(name: &'static str, until: u64, keys: &[&'static str]) -> HomeOfKeys {
        let key = |name: &'static str| Key::new(name).unwrap();
        let keys = keys.iter().map(|name| KeyHash::of(&key(name))).collect();
        HomeOfKeys { home: Home { key: key(name), until: Timestamp(until) }, keys }
    }

    #[test]
    fn key_that_is_reserved_again_first_has_the_oldest_home() {
        let mut homes = Homes::default();
        let mut merge = |name, now, keys| homes.merge(home(name, now + 100, keys), Timestamp(now));
        assert_eq!(merge("own1", 0, &["own1", "shared"]).keys, []);
        assert_eq!(merge("shared", 1, &["own2", "shared"]), home("shared", 101, &["shared"]));
        let both = &["own1", "shared"];
        assert_eq!(merge("own1", 2, both), home("shared", 101, both));
        assert_eq!(merge("own1", 200, both).keys, []);
    }
}
