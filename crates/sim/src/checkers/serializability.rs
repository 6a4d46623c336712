//! Strict serializability of transactions over lists.
//!
//! Each value is a list to which transactions append their number. So the final lists show which
//! transactions took effect, and in which order for each key. A read comes after the last item that
//! it saw, and before the next one. A transaction comes after all that ended before it began. The
//! history is strictly serializable exactly if these constraints have no cycle.

use super::Violation;
use crate::clients::history::Moment;
use bytes::Bytes;
use flotilla_types::Key;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};

pub(crate) const PROPERTY: &str = "serializability";
const ITEM_BYTES: usize = 16;

/// A transaction. Its number is its position in the history.
#[derive(Clone, Debug, Default)]
pub struct Record {
    pub invoked: Moment,
    /// When the client got its results.
    pub returned: Option<Moment>,
    /// What it saw before its own appends, if it has results or took effect.
    pub reads: Vec<(Key, Seen)>,
    pub appends: Vec<Key>,
    /// Whether the appends happened, as far as the client knows.
    pub has_appended: Option<bool>,
}

/// A list that was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seen {
    items: usize,
    hash: u64,
}

impl Seen {
    pub fn of(list: &[u8]) -> Seen {
        let mut hasher = DefaultHasher::new();
        hasher.write(list);
        Seen { items: list.len() / ITEM_BYTES, hash: hasher.finish() }
    }
}

/// An item with the number of a transaction, and the amount that it adds to an account.
pub fn item(number: usize, amount: i64) -> String {
    format!("{number:08}{amount:+07};")
}

pub(crate) fn items(list: &[u8]) -> impl Iterator<Item = (usize, i64)> {
    let parse = |item: &[u8]| {
        let (number, amount) =
            std::str::from_utf8(item).ok()?.strip_suffix(';')?.split_at_checked(8)?;
        number.parse().ok().zip(amount.parse().ok())
    };
    list.chunks(ITEM_BYTES).map(move |item| parse(item).unwrap_or((usize::MAX, 0)))
}

pub fn balance(list: &[u8]) -> i64 {
    items(list).map(|(_, amount)| amount).sum()
}

/// `lists` has the final value of each key.
///
/// # Errors
/// If a transaction took effect partly, twice or against its answer, or if no serial order exists.
pub fn check(records: &[Record], lists: &BTreeMap<Key, Bytes>) -> Result<(), Violation> {
    let wrong = |detail: String| Violation::new(PROPERTY, detail);
    let writers: BTreeMap<&Key, Vec<usize>> = lists
        .iter()
        .map(|(key, list)| (key, items(list).map(|(number, _)| number).collect()))
        .collect();
    let (mut before, mut found) =
        (vec![Vec::new(); records.len()], vec![Vec::new(); records.len()]);
    for (key, writers) in &writers {
        for (at, writer) in writers.iter().enumerate() {
            found
                .get_mut(*writer)
                .ok_or_else(|| wrong(format!("{key} has an item that no client wrote")))?
                .push((*key).clone());
            before[*writer].extend(writers[..at].last());
        }
    }
    for (number, (record, found)) in records.iter().zip(&found).enumerate() {
        let mut expected = if record.has_appended.unwrap_or(!found.is_empty()) {
            record.appends.clone()
        } else {
            Vec::new()
        };
        expected.sort();
        if *found != expected {
            return Err(wrong(format!("transaction {number} appended to {found:?}: {record:?}")));
        }
        for (key, seen) in
            record.reads.iter().filter(|_| record.returned.is_some() || !found.is_empty())
        {
            if lists[key].get(..seen.items * ITEM_BYTES).map(Seen::of) != Some(*seen) {
                return Err(wrong(format!(
                    "transaction {number} read items of {key} that were lost: {record:?}"
                )));
            }
            before[number].extend(writers[key][..seen.items].last());
            if let Some(next) = writers[key].get(seen.items).filter(|next| **next != number) {
                before[*next].push(number);
            }
        }
    }
    add_real_time(records, &mut before);
    let Some(cycle) = find_cycle(&before) else { return Ok(()) };
    let lines: String = cycle
        .into_iter()
        .filter_map(|number| Some(format!("\n    {number}: {:?}", records.get(number)?)))
        .take(8)
        .collect();
    Err(wrong(format!("each of these transactions must come after the next one:{lines}")))
}

/// Adds a chain of the moments at which transactions ended. That needs fewer edges than all pairs.
fn add_real_time(records: &[Record], before: &mut Vec<Vec<usize>>) {
    let mut ends: Vec<(Moment, usize)> = records
        .iter()
        .enumerate()
        .filter_map(|(number, record)| Some((record.returned?, number)))
        .collect();
    ends.sort_unstable();
    let last_of = |count: usize| count.checked_sub(1).map(|at| records.len() + at);
    before.extend(
        ends.iter()
            .enumerate()
            .map(|(at, (_, number))| last_of(at).into_iter().chain([*number]).collect()),
    );
    for (number, record) in records.iter().enumerate() {
        before[number].extend(last_of(ends.partition_point(|(end, _)| *end < record.invoked)));
    }
}

/// A depth-first search without recursion.
fn find_cycle(edges: &[Vec<usize>]) -> Option<Vec<usize>> {
    let (mut unvisited, mut is_on_path): (Vec<_>, _) =
        (edges.iter().map(|edges| edges.iter()).collect(), vec![false; edges.len()]);
    for start in 0..edges.len() {
        let mut path = vec![start];
        while let Some(&last) = path.last() {
            is_on_path[last] = true;
            match unvisited[last].next() {
                Some(next) if is_on_path[*next] => {
                    return Some(path.into_iter().skip_while(|node| node != next).collect());
                }
                Some(next) => path.push(*next),
                None => is_on_path[path.pop()?] = false,
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_skew_and_stale_reads_are_cycles() {
        let [a, b] = ["a", "b"].map(|name| Key::new(name).expect("a key"));
        let lists =
            BTreeMap::from([(a.clone(), item(0, 0).into()), (b.clone(), item(1, 0).into())]);
        // It appends to one key, and sees the others empty.
        let record = |key: &Key, empty: &[&Key], invoked| Record {
            invoked: Moment(invoked),
            returned: Some(Moment(invoked + 10)),
            reads: empty.iter().map(|key| ((*key).clone(), Seen::of(b""))).collect(),
            appends: vec![key.clone()],
            has_appended: Some(true),
        };
        assert_eq!(check(&[record(&a, &[], 0), record(&b, &[&a], 5)], &lists), Ok(()));
        assert!(check(&[record(&a, &[&b], 0), record(&b, &[&a], 5)], &lists).is_err());
        assert!(check(&[record(&a, &[], 0), record(&b, &[&a], 11)], &lists).is_err());
    }
}
