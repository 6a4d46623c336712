//! How far a reader has come in each shard, and the id from which any node can continue (docs/formats.md, "Watch ids").

use flotilla_node::protocol::watch::Position;
use flotilla_types::{Key, ShardId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

const FORMAT: u8 = 1;

/// The client has exactly the listed keys of the shard, as of the position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    pub shard: ShardId,
    pub position: Position,
    pub listed: Listed,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Listed {
    /// The position has no meaning yet.
    None,
    /// At most one shard is in this state.
    Through(Key),
    All,
}

impl Listed {
    pub fn contains(&self, key: &Key) -> bool {
        match self {
            Listed::None => false,
            Listed::Through(last) => key <= last,
            Listed::All => true,
        }
    }
}

/// `seed` stands for the cluster and the parameters.
pub(crate) fn encode(places: &[Place], seed: u64) -> Vec<u8> {
    let lowest = places.iter().filter(|place| place.listed != Listed::None).map(|place| place.position.0).min().unwrap_or(0);
    let (mut id, mut cursor) = (Vec::with_capacity(20 + 3 * places.len()), &[][..]);
    id.push(FORMAT);
    put_number(&mut id, lowest);
    for Place { position, listed, .. } in places {
        if let Listed::Through(key) = listed {
            cursor = key.as_bytes();
        }
        put_number(&mut id, if *listed == Listed::None { 0 } else { 2 * (position.0 - lowest + 1) + u64::from(*listed != Listed::All) });
    }
    id.extend(cursor);
    id.extend(xxh3_64_with_seed(&id, seed).to_le_bytes());
    id
}

pub(crate) fn decode(id: &[u8], shards: impl Iterator<Item = ShardId>, seed: u64) -> Option<Vec<Place>> {
    let (body, _) = id.split_last_chunk().filter(|(body, sum)| xxh3_64_with_seed(body, seed).to_le_bytes() == **sum)?;
    let mut rest = body.strip_prefix(&[FORMAT])?;
    let lowest = take_number(&mut rest)?;
    let numbers: Vec<(ShardId, u64)> = shards.map(|shard| Some((shard, take_number(&mut rest)?))).collect::<Option<_>>()?;
    let mut cursor = Key::new(rest.to_vec()).ok();
    let place = |(shard, number): (ShardId, u64)| {
        let listed = match number {
            0 => Listed::None,
            _ if number % 2 == 1 => Listed::Through(cursor.take()?),
            _ => Listed::All,
        };
        Some(Place { shard, position: Position(lowest + (number / 2).saturating_sub(1)), listed })
    };
    numbers.into_iter().map(place).collect()
}

fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Positions have 54 bits, so 8 bytes are enough.
fn take_number(rest: &mut &[u8]) -> Option<u64> {
    let last = rest.iter().take(8).position(|byte| *byte < 0x80)?;
    Some(rest.split_off(..=last)?.iter().rfold(0, |number, byte| number << 7 | u64::from(byte & 0x7F)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_intact_id_with_the_same_seed_decodes() {
        let place = |shard, position, listed| Place { shard: ShardId(shard), position: Position(position), listed };
        let cursor = Listed::Through(Key::new("k").expect("a key"));
        let places = vec![place(0, 7, Listed::All), place(1, (1 << 54) - 1, cursor), place(2, 7, Listed::None)];
        let (id, read) = (encode(&places, 1), |id: &[u8], seed| decode(id, (0..3).map(ShardId), seed));
        assert_eq!((read(&id, 1), read(&id, 2)), (Some(places), None));
        assert!((0..id.len()).all(|length| read(&id[..length], 1).is_none()));
    }
}
