//! The difference between two versions of a value, which may have changed in many places.
//!
//! It is a list of edits. Each has the number of old bytes to copy, the number and the content of
//! new bytes, and the number of old bytes to skip. The rest of the old value follows.

use flotilla_types::page::{read_bytes, read_number, write_bytes, write_number};

/// A shorter match is probably chance, and saves little.
const MATCH_BYTES: usize = 12;
const TABLE_BITS: u32 = 12;

fn shared_start(old: &[u8], new: &[u8]) -> usize {
    old.iter().zip(new).take_while(|(left, right)| left == right).count()
}

fn table_index(bytes: &[u8]) -> usize {
    (xxhash_rust::xxh3::xxh3_64(bytes) >> (u64::BITS - TABLE_BITS)) as usize
}

/// The numbers of new and old bytes after which both agree again. It prefers the closest place,
/// because the entries of a page resemble each other.
fn next_match(old: &[u8], new: &[u8]) -> (usize, usize) {
    let mut old_places = [0u16; 1 << TABLE_BITS];
    let mut new_places = [0u16; 1 << TABLE_BITS];
    for at in 0..old.len().max(new.len()) {
        if let Some(bytes) = old.get(at..at + MATCH_BYTES) {
            let index = table_index(bytes);
            old_places[index] = at as u16;
            if new[new_places[index].into()..].starts_with(bytes) {
                return (new_places[index].into(), at);
            }
        }
        if let Some(bytes) = new.get(at..at + MATCH_BYTES) {
            let index = table_index(bytes);
            new_places[index] = at as u16;
            if old[old_places[index].into()..].starts_with(bytes) {
                return (at, old_places[index].into());
            }
        }
    }
    (new.len(), old.len())
}

pub(super) fn between(old: &[u8], new: &[u8]) -> Vec<u8> {
    let ends = old.iter().rev().zip(new.iter().rev());
    let shared_end = ends.take_while(|(left, right)| left == right).count();
    let mut old = &old[..old.len() - shared_end];
    let mut new = &new[..new.len() - shared_end];
    let mut edits = Vec::new();
    while !old.is_empty() || !new.is_empty() {
        let copied = shared_start(old, new);
        let (added, skipped) = next_match(&old[copied..], &new[copied..]);
        write_number(copied as u64, &mut edits);
        write_bytes(&new[copied..copied + added], &mut edits);
        write_number(skipped as u64, &mut edits);
        old = &old[copied + skipped..];
        new = &new[copied + added..];
    }
    edits
}

/// `None` if the edits do not fit.
pub(super) fn apply(mut old: &[u8], mut edits: &[u8]) -> Option<Vec<u8>> {
    let mut new = Vec::with_capacity(old.len() + edits.len());
    while !edits.is_empty() {
        new.extend_from_slice(old.split_off(..read_number(&mut edits)? as usize)?);
        new.extend_from_slice(read_bytes(&mut edits)?);
        old.split_off(..read_number(&mut edits)? as usize)?;
    }
    new.extend_from_slice(old);
    Some(new)
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::Rng;

    #[test]
    fn difference_restores_the_value_and_grows_with_the_edits() {
        let mut rng = Rng::new(1);
        for round in 0..600 {
            let letters = [1, 2, 256][round % 3];
            let old = Vec::from_iter((0..rng.below(2_000)).map(|_| rng.below(letters) as u8));
            let mut new = old.clone();
            let count = rng.below(8) as usize;
            for _ in 0..count {
                let start = rng.below(new.len() as u64 + 1) as usize;
                let end = new.len().min(start + rng.below(30) as usize);
                new.splice(start..end, (0..rng.below(20)).map(|_| rng.below(letters) as u8));
            }
            let edits = between(&old, &new);
            assert_eq!(apply(&old, &edits), Some(new));
            assert!(letters < 256 || edits.len() <= 32 * count, "{} for {count}", edits.len());
        }
    }
}
