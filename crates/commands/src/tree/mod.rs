//! Counted B+trees in rows: the storage of all collections (decision 0047).
//!
//! A tree is a sequence of items, each with a key and a value. Items are read and replaced by
//! rank. If the keys are sorted, a search finds the rank of a key. All this takes logarithmic time.
//!
//! The roots are in the head, which is the row of the collection's key. A small collection has
//! nothing else. A parent contains the checksum of each child, so every change reaches the head,
//! and the head's version covers all pages.

pub(crate) mod check;
mod detached;
mod head;
mod index;
mod merge;
mod path;
mod read;
mod removal;
mod rows;
mod search;
mod splice;
#[cfg(test)]
pub(crate) mod tests;

pub use detached::{DetachedPages, SweepStep};
pub(crate) use head::Head;
pub(crate) use index::Index;
pub(crate) use merge::Update;
pub(crate) use read::{Position, gather};
pub(crate) use removal::RemovalWork;
pub(crate) use rows::copy;
pub(crate) use search::{Batches, Best};

use crate::{Context, Event, Lifetime, Row, Stop};
use bytes::Bytes;
use flotilla_types::{FieldTimes, Key, Tag, ValueType, page, planted_bug};
use head::{Paging, Root, TREES_MAX};
use read::Parts;
use rows::{Changes, PAGE_WORK, Rows};
use splice::Sizes;
use std::ops::Range;

/// The work of handling an item, in the units of `Context::charge`.
pub(crate) const ITEM_WORK: usize = 5;
/// From this many members on, a command changes them page by page.
pub(crate) const MANY_MIN: usize = 8;
/// The pages of so many updates are in memory together.
const MERGED_MAX: usize = 512;
/// A small collection has at most the size of this many pages.
const SMALL_PAGES_MAX: usize = 4;
/// The memory of an item and of the reply that a command builds from it, besides their strings.
pub(crate) const ITEM_BYTES: usize = 160;
/// The same in a stream, whose replies have an array for each item.
const STREAM_ITEM_BYTES: usize = 384;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Item {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
}

/// One of the trees of a collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tree(pub(crate) usize);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Forward,
    Backward,
}

/// A collection while a command uses it. Changes take effect with [`Collection::save`]. After a
/// failed change, it must not be saved.
#[derive(Debug)]
pub(crate) struct Collection {
    key: Key,
    value_type: ValueType,
    head: Head,
    changes: Changes,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Unchanged,
    Changed,
    New,
}

impl Direction {
    /// Takes up to `count` ranks from the end at which it starts.
    pub(crate) fn take(self, ranks: &mut Range<u64>, count: u64) -> Range<u64> {
        let count = count.min(ranks.end.saturating_sub(ranks.start));
        match self {
            Direction::Forward => {
                ranks.start += count;
                ranks.start - count..ranks.start
            }
            Direction::Backward => {
                ranks.end -= count;
                ranks.end..ranks.end + count
            }
        }
    }

    /// Puts items with rising ranks into its order.
    pub(crate) fn order<T>(self, mut items: Vec<T>) -> Vec<T> {
        if self == Direction::Backward {
            items.reverse();
        }
        items
    }
}

impl Collection {
    /// An empty collection. Saving it replaces the value and the deadline of the key.
    pub(crate) fn new(key: &Key, value_type: ValueType) -> Collection {
        Collection {
            key: key.clone(),
            value_type,
            head: Head::default(),
            changes: Changes::default(),
            state: State::New,
        }
    }

    pub(crate) fn open(
        cx: &mut Context,
        key: &Key,
        value_type: ValueType,
    ) -> Result<Option<Collection>, Stop> {
        cx.hold(size_of::<Collection>())?;
        let Some(Row { tag, value, .. }) = cx.get_typed(key, value_type)? else { return Ok(None) };
        let head = Head::decode(tag, &value).map_err(|_| Stop::damaged(key))?;
        let changes = Changes::new(&head);
        Ok(Some(Collection {
            key: key.clone(),
            value_type,
            head,
            changes,
            state: State::Unchanged,
        }))
    }

    pub(crate) fn open_or_new(
        cx: &mut Context,
        key: &Key,
        value_type: ValueType,
    ) -> Result<Collection, Stop> {
        let collection = Collection::open(cx, key, value_type)?;
        Ok(collection.unwrap_or_else(|| Collection::new(key, value_type)))
    }

    /// Stores the changes. An empty collection is deleted, unless it is a stream.
    pub(crate) fn save(mut self, cx: &mut Context) -> Result<(), Stop> {
        let lifetime = match self.state {
            State::Unchanged => return Ok(()),
            State::Changed => Lifetime::Keep,
            State::New => Lifetime::Clear,
        };
        if self.head.len() == 0 && self.value_type != ValueType::Stream {
            return cx.delete(&self.key).map(drop);
        }
        let tag = Tag { value_type: self.value_type, has_pages: self.has_pages() };
        if let Some(paging) = &mut self.head.paging {
            self.changes.save(cx, paging)?;
            planted_bug!(
                cx,
                HeadNotRewritten,
                if self.state == State::Changed {
                    return Ok(());
                }
            );
        }
        cx.store(&self.key, tag, self.head.encode(), lifetime)
    }

    /// Adds a keyspace event before that of the command.
    pub(crate) fn notify(&self, cx: &mut Context, event: &'static str) -> Result<(), Stop> {
        cx.notify(&self.key, Event::of_type(self.value_type, event))
    }

    pub(crate) fn len(&self, tree: Tree) -> u64 {
        self.root(tree).count
    }

    pub(crate) fn has_pages(&self) -> bool {
        self.head.paging.is_some()
    }

    /// A random number that a collection with pages keeps for its whole life.
    pub(crate) fn seed(&self) -> u64 {
        self.head.paging.map_or(0, |paging| paging.seed)
    }

    /// The seed in a stored head. `None` unless it is valid and has pages.
    pub(crate) fn stored_seed(tag: Tag, head: &Bytes) -> Option<u64> {
        Some(Head::decode(tag, head).ok()?.paging?.seed)
    }

    pub(crate) fn metadata(&self) -> &Bytes {
        &self.head.metadata
    }

    pub(crate) fn set_metadata(&mut self, metadata: Bytes) {
        if metadata != self.head.metadata {
            self.head.metadata = metadata;
            self.mark_changed();
        }
    }

    pub(crate) fn key(&self) -> &Key {
        &self.key
    }

    /// Whether it has changed, and has had items in more than one tree.
    pub(crate) fn has_changed_with_more_trees(&self) -> bool {
        self.head.roots.len() > 1 && self.state != State::Unchanged
    }

    /// For a changed hash. Without times, it returns to the format that has only one tree.
    pub(crate) fn set_times(&mut self, times: Option<FieldTimes>) {
        self.head.times = times;
        if times.is_none() {
            self.head.roots.truncate(1);
        }
    }

    /// The error for content that cannot be decoded.
    pub(crate) fn damaged(&self) -> Stop {
        Stop::damaged(&self.key)
    }

    /// Searches a tree whose keys are sorted.
    pub(crate) fn find(&self, cx: &mut Context, tree: Tree, key: &[u8]) -> Result<Position, Stop> {
        cx.charge(PAGE_WORK)?;
        read::find(&mut self.rows(cx), self.root(tree), key)
    }

    /// Finds the first matching key of a small collection, or else the end of the tree.
    pub(crate) fn find_inline(
        &self,
        cx: &mut Context,
        tree: Tree,
        mut matches: impl FnMut(&[u8]) -> bool,
    ) -> Result<Position, Stop> {
        cx.charge(PAGE_WORK)?;
        let root = self.root(tree);
        let found = page::entries(&root.page).zip(0..).find(|(entry, _)| matches(entry.key));
        Ok(match found {
            Some((entry, rank)) => Position::found(rank, &root.page, &entry),
            None => Position::absent(root.count),
        })
    }

    /// The value that a search has found.
    pub(crate) fn value(
        &self,
        cx: &mut Context,
        tree: Tree,
        position: Position,
    ) -> Result<Option<Bytes>, Stop> {
        if position.is_found && position.value.is_none() {
            return Ok(self.at(cx, tree, position.rank)?.map(|item| item.value));
        }
        let Some(value) = position.value else { return Ok(None) };
        cx.hold(value.len())?;
        Ok(Some(self.unshared(cx, &value)))
    }

    pub(crate) fn get(
        &self,
        cx: &mut Context,
        tree: Tree,
        key: &[u8],
    ) -> Result<Option<Bytes>, Stop> {
        let position = self.find(cx, tree, key)?;
        self.value(cx, tree, position)
    }

    /// The number of smaller keys.
    pub(crate) fn rank(&self, cx: &mut Context, tree: Tree, key: &[u8]) -> Result<u64, Stop> {
        Ok(self.find(cx, tree, key)?.rank)
    }

    pub(crate) fn at(&self, cx: &mut Context, tree: Tree, rank: u64) -> Result<Option<Item>, Stop> {
        Ok(self.items(cx, tree, rank..rank.saturating_add(1))?.pop())
    }

    /// Like all ranges, `ranks` may exceed the tree.
    pub(crate) fn items(
        &self,
        cx: &mut Context,
        tree: Tree,
        ranks: Range<u64>,
    ) -> Result<Vec<Item>, Stop> {
        self.read(cx, tree, ranks, Parts::All)
    }

    /// Avoids reading large values.
    pub(crate) fn keys(
        &self,
        cx: &mut Context,
        tree: Tree,
        ranks: Range<u64>,
    ) -> Result<Vec<Bytes>, Stop> {
        let items = self.read(cx, tree, ranks, Parts::Keys)?;
        Ok(items.into_iter().map(|item| item.key).collect())
    }

    /// Returns the first `count` items of the range, or fewer if they are large.
    pub(crate) fn batch(
        &self,
        cx: &mut Context,
        tree: Tree,
        ranks: Range<u64>,
        direction: Direction,
        count: u64,
    ) -> Result<Vec<Item>, Stop> {
        let mut count = count.min(self.batch_items_max(cx, tree));
        loop {
            match self.items(cx, tree, direction.take(&mut ranks.clone(), count)) {
                // These items are far larger than the average.
                Err(Stop::Limit(_)) if count > 1 => count = count.div_ceil(4),
                items => return Ok(direction.order(items?)),
            }
        }
    }

    /// How many items of the average size fit into a batch.
    pub(crate) fn batch_items_max(&self, cx: &Context, tree: Tree) -> u64 {
        let root = self.root(tree);
        let average = page::totals(&root.page).bytes_below / root.count.max(1);
        1 + cx.batch_bytes() as u64 / average.saturating_add(ITEM_BYTES as u64)
    }

    /// Returns whether the key is new.
    pub(crate) fn put(
        &mut self,
        cx: &mut Context,
        tree: Tree,
        key: &[u8],
        value: &[u8],
    ) -> Result<bool, Stop> {
        let position = self.find(cx, tree, key)?;
        self.splice(cx, tree, position.ranks(), [(key, value)])?;
        Ok(!position.is_found)
    }

    pub(crate) fn push(
        &mut self,
        cx: &mut Context,
        tree: Tree,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), Stop> {
        let end = self.len(tree);
        self.splice(cx, tree, end..end, [(key, value)])
    }

    /// Returns whether the key existed.
    pub(crate) fn remove(
        &mut self,
        cx: &mut Context,
        tree: Tree,
        key: &[u8],
    ) -> Result<bool, Stop> {
        let position = self.find(cx, tree, key)?;
        self.remove_range(cx, tree, position.ranks())?;
        Ok(position.is_found)
    }

    /// Replaces a range with pairs of a key and a value.
    ///
    /// A list or a stream gets pages when it needs them. The other types then arrange their items
    /// differently, so they check [`Collection::needs_pages`] themselves.
    pub(crate) fn splice(
        &mut self,
        cx: &mut Context,
        tree: Tree,
        ranks: Range<u64>,
        items: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Result<(), Stop> {
        self.replace(cx, tree, ranks, items)?;
        if matches!(self.value_type, ValueType::List | ValueType::Stream) && self.needs_pages(cx) {
            let roots = self.head.roots.clone();
            self.restart_with_pages(cx);
            for (index, root) in roots.iter().enumerate() {
                self.replace(cx, Tree(index), 0..0, page::items(&root.page))?;
            }
        }
        Ok(())
    }

    /// Changes many keys of a sorted tree with pages. Of equal keys, the last one counts. Returns
    /// the number of distinct keys, and how many of them the tree had.
    pub(crate) fn update_all(
        &mut self,
        cx: &mut Context,
        tree: Tree,
        mut updates: Vec<Update>,
    ) -> Result<(u64, u64), Stop> {
        assert!(self.has_pages() && tree.0 < TREES_MAX);
        cx.hold(updates.iter().map(|update| size_of::<Update>() + update.key.len()).sum())?;
        cx.charge(ITEM_WORK * updates.len())?;
        updates.reverse();
        updates.sort_by(|a, b| a.key.cmp(&b.key));
        updates.dedup_by(|a, b| a.key == b.key);
        if self.head.roots.len() <= tree.0 {
            self.head.roots.resize(tree.0 + 1, Root::default());
        }
        let sizes = Sizes::new(cx.limits().page_bytes);
        let found = gather(updates.chunks(MERGED_MAX), |updates| {
            cx.charge(PAGE_WORK + 2 * ITEM_WORK * updates.len())?;
            let mut rows = Rows::new(cx, &self.key, &self.head, &mut self.changes);
            let (root, found) = merge::merge(&mut rows, sizes, &self.head.roots[tree.0], updates)?;
            if root.page != self.head.roots[tree.0].page {
                self.mark_changed();
            }
            self.head.roots[tree.0] = root;
            self.changes.hold(cx).map(|()| found)
        })?;
        Ok((updates.len() as u64, found.iter().sum()))
    }

    /// Whether it is too large to stay in one row.
    pub(crate) fn needs_pages(&self, cx: &Context) -> bool {
        let is_large = self.head.count() > cx.limits().small_items_max as u64
            || self.head.root_bytes() > SMALL_PAGES_MAX * cx.limits().page_bytes;
        is_large && !self.has_pages()
    }

    /// Empties all trees, and takes a new id. Old pages are deleted in the background.
    pub(crate) fn restart_with_pages(&mut self, cx: &mut Context) {
        let seed = if self.has_pages() { self.seed() } else { cx.rng().next_u64() };
        let pages = rows::new_pages(cx, &self.key);
        self.head.paging = Some(Paging { pages, seed, next_number: 0 });
        self.head.roots = vec![Root::default()];
        self.changes = Changes::default();
        self.mark_changed();
    }

    fn replace(
        &mut self,
        cx: &mut Context,
        tree: Tree,
        ranks: Range<u64>,
        items: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Result<(), Stop> {
        assert!(tree.0 < TREES_MAX);
        let ranks = self.clamp(tree, ranks);
        let mut items = items.into_iter().peekable();
        if ranks.is_empty() && items.peek().is_none() {
            return Ok(());
        }
        cx.charge(PAGE_WORK + ITEM_WORK * items.size_hint().0)?;
        if self.head.roots.len() <= tree.0 {
            self.head.roots.resize(tree.0 + 1, Root::default());
        }
        let paging = self.head.paging;
        let sizes = paging.map_or(Sizes::UNLIMITED, |_| Sizes::new(cx.limits().page_bytes));
        let mut rows = Rows::new(cx, &self.key, &self.head, &mut self.changes);
        let root = &mut self.head.roots[tree.0];
        *root = splice::splice(&mut rows, sizes, root, ranks, items)?;
        self.mark_changed();
        self.changes.hold(cx)
    }

    fn read(
        &self,
        cx: &mut Context,
        tree: Tree,
        ranks: Range<u64>,
        parts: Parts,
    ) -> Result<Vec<Item>, Stop> {
        let ranks = self.clamp(tree, ranks);
        if ranks.is_empty() {
            return Ok(Vec::new());
        }
        let count = (ranks.end - ranks.start) as usize;
        let is_stream = self.value_type == ValueType::Stream;
        let overhead = count.saturating_mul(if is_stream { STREAM_ITEM_BYTES } else { ITEM_BYTES });
        cx.check_room(overhead)?;
        cx.charge(ITEM_WORK * count)?;
        let root = self.root(tree);
        let mut items = Vec::with_capacity(count.min(1024));
        let page_bytes = cx.step(|cx| {
            cx.hold(overhead)?;
            let mut rows = self.rows(cx);
            read::collect(&mut rows, &root.page, root.level, ranks, parts, &mut items)?;
            Ok::<_, Stop>(rows.loaded_bytes())
        })?;
        if items.len() != count {
            return Err(self.damaged());
        }
        let item_bytes: usize = items.iter().map(|item| item.key.len() + item.value.len()).sum();
        // Several items are slices, which keep their whole pages.
        cx.hold(overhead + if count > 1 { item_bytes.max(page_bytes) } else { item_bytes })?;
        if let [item] = &mut items[..] {
            item.key = self.unshared(cx, &item.key);
            item.value = self.unshared(cx, &item.value);
        }
        Ok(items)
    }

    /// As slices, the results of many lookups would each keep a whole page in memory.
    fn unshared(&self, cx: &Context, part: &Bytes) -> Bytes {
        let is_small_part = self.has_pages() && part.len() < cx.limits().page_bytes;
        if is_small_part { Bytes::copy_from_slice(part) } else { part.clone() }
    }

    fn root(&self, tree: Tree) -> &Root {
        self.head.root(tree)
    }

    fn clamp(&self, tree: Tree, ranks: Range<u64>) -> Range<u64> {
        let end = ranks.end.min(self.len(tree));
        ranks.start.min(end)..end
    }

    fn rows<'a, 'call>(&'a self, cx: &'a mut Context<'call>) -> Rows<'a, 'call, &'a Changes> {
        Rows::new(cx, &self.key, &self.head, &self.changes)
    }

    pub(crate) fn mark_changed(&mut self) {
        if self.state == State::Unchanged {
            self.state = State::Changed;
        }
    }
}
