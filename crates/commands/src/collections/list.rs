//! A list. Its items have empty keys, and their ranks are their indexes.

use crate::tree::{Batches, Collection, Direction, Tree, gather};
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_types::{Key, ValueType};
use std::ops::Range;

const ELEMENTS: Tree = Tree(0);

#[derive(Debug)]
pub(crate) struct List(Collection);

impl List {
    /// An absent key gives an empty collection.
    pub(crate) fn open_or_new(cx: &mut Context, key: &Key) -> Result<List, Stop> {
        Collection::open_or_new(cx, key, ValueType::List).map(List)
    }

    pub(crate) fn save(self, cx: &mut Context) -> Result<(), Stop> {
        self.0.save(cx)
    }

    pub(crate) fn len(&self) -> u64 {
        self.0.len(ELEMENTS)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Replaces the key with a list of these elements.
    pub(crate) fn store(cx: &mut Context, key: &Key, elements: &[Bytes]) -> Result<(), Stop> {
        let mut list = List(Collection::new(key, ValueType::List));
        list.splice(cx, 0..0, elements)?;
        list.save(cx)
    }

    pub(crate) fn range(&self, cx: &mut Context, ranks: Range<u64>) -> Result<Vec<Bytes>, Stop> {
        Ok(self.0.items(cx, ELEMENTS, ranks)?.into_iter().map(|item| item.value).collect())
    }

    /// Returns the first `count` ranks in the range that have this element.
    pub(crate) fn search(
        &self,
        cx: &mut Context,
        element: &[u8],
        mut ranks: Range<u64>,
        direction: Direction,
        count: u64,
    ) -> Result<Vec<u64>, Stop> {
        let mut found = Vec::new();
        ranks.end = ranks.end.min(self.len());
        let mut batches = Batches::new(ranks.clone(), direction);
        while let Some(batch) = batches.next(cx, |cx, ranks| self.range(cx, ranks))? {
            for value in direction.order(batch) {
                let rank = direction.take(&mut ranks, 1).start;
                if value == element {
                    cx.hold(2 * size_of::<u64>())?;
                    found.push(rank);
                }
                if found.len() as u64 == count {
                    return Ok(found);
                }
            }
        }
        Ok(found)
    }

    pub(crate) fn splice<'a>(
        &mut self,
        cx: &mut Context,
        ranks: Range<u64>,
        elements: impl IntoIterator<Item = &'a Bytes>,
    ) -> Result<(), Stop> {
        self.0.splice(cx, ELEMENTS, ranks, elements.into_iter().map(|element| (b"", element)))
    }

    /// Adds the elements one after the other, at the end where `end` starts.
    pub(crate) fn push(
        &mut self,
        cx: &mut Context,
        end: Direction,
        elements: &[Bytes],
    ) -> Result<(), Stop> {
        match end {
            Direction::Forward => self.splice(cx, 0..0, elements.iter().rev()),
            Direction::Backward => self.splice(cx, self.len()..self.len(), elements),
        }
    }

    pub(crate) fn pop(
        &mut self,
        cx: &mut Context,
        end: Direction,
        count: u64,
    ) -> Result<Vec<Bytes>, Stop> {
        let ranks = end.take(&mut (0..self.len()), count);
        let elements = self.range(cx, ranks.clone())?;
        self.0.remove_range(cx, ELEMENTS, ranks)?;
        Ok(end.order(elements))
    }

    /// Removes the elements with these rising ranks.
    pub(crate) fn remove(&mut self, cx: &mut Context, ranks: &[u64]) -> Result<(), Stop> {
        let runs = ranks.chunk_by(|rank, next| rank + 1 == *next).rev();
        gather(runs, |run| self.0.remove_range(cx, ELEMENTS, run[0]..run[0] + run.len() as u64))?;
        Ok(())
    }

    pub(crate) fn trim(&mut self, cx: &mut Context, kept: Range<u64>) -> Result<(), Stop> {
        self.0.trim(cx, ELEMENTS, kept)
    }
}
