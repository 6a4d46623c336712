//! Gives reservations random ages and homes. No result may depend on them.

use flotilla_protocol::request::Request;
use flotilla_protocol::transaction::ShardRead;
use flotilla_types::{Key, Rng};
use std::sync::Arc;

pub(super) fn scramble(request: &mut Request, rng: &mut Rng) {
    let Request::ReadShard(_, read) = request else { return };
    match Arc::make_mut(read) {
        ShardRead::Reserve(reserve) => reserve.age.0 = rng.below(reserve.age.0 + 1_000_000_000),
        ShardRead::OfferHome(offer) => {
            offer.home.key = Key::new(format!("home{}", rng.below(100))).expect("short");
            offer.home.until.0 = offer.home.until.0.saturating_sub(rng.below(500));
        }
        _ => {}
    }
}
