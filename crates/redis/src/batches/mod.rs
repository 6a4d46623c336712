//! Joins the gets and the plain sets of all connections of a thread: one request for each shard
//! (decisions 72 and 108).
//!
//! A connection copies its commands into the open batches. One task sends those after all ready
//! connections have run, so no timer is involved.
//!
//! A batch never waits for a lock, a leader, a slow disk or memory. The node refuses it instead, or
//! leaves some of its gets unread. Each connection then sends its own requests for those commands.
//!
//! | Module | Content |
//! |---|---|
//! | `sender` | the task that sends the batches, and judges their failures |
//! | `answer` | what a batch has for each of its commands; who waits for it |

mod answer;
mod sender;
#[cfg(test)]
mod tests;

pub(crate) use answer::{Place, PlainReply, Waiter};

use answer::Batch;
use flotilla_protocol::get_batch::{KEYS_MAX, VALUE_BYTES_MAX};
use flotilla_protocol::keyspace::SlotMap;
use flotilla_protocol::put_batch::{Put, PutsBuilder};
use flotilla_protocol::request::LARGE_REQUEST_BYTES;
use flotilla_types::wire::write_in_space;
use flotilla_types::{Mutation, ShardId, Slot, Space};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::Waker;

/// Of the keys of a batch of gets, and of the values that its connections expect. The rest of the
/// reply is for values that are larger than expected.
const GET_BYTES_MAX: usize = VALUE_BYTES_MAX * 3 / 4;

/// The batches of a thread that are not sent yet. None is empty.
#[derive(Default)]
pub(crate) struct Batches {
    /// Sorted by their targets.
    open: RefCell<Vec<Unsent>>,
    /// They have no room for further commands.
    full: RefCell<Vec<Unsent>>,
    /// Set while the sender has nothing to send.
    sender: Cell<Option<Waker>>,
}

/// A slowed cache or a full quota refuses a batch, so each database has its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Target {
    shard: ShardId,
    database: Space,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Gets,
    Puts,
}

struct Unsent {
    target: Target,
    /// One of these two is empty.
    keys: Vec<u8>,
    puts: PutsBuilder,
    size: Size,
    batch: Rc<Batch>,
}

#[derive(Clone, Copy, Default)]
struct Size {
    count: usize,
    bytes: usize,
}

/// The commands of one connection that join together.
pub(crate) struct Joiner<'a> {
    /// It waits for no earlier batch.
    pub(crate) waiter: &'a Rc<Waiter>,
    /// With another map, two commands with the same key could run in parallel.
    pub(crate) slots: &'a SlotMap,
    /// Gets the place of each command.
    pub(crate) places: &'a mut Vec<Place>,
}

impl Size {
    fn fits(self, kind: Kind) -> bool {
        match kind {
            Kind::Gets => self.count <= KEYS_MAX && self.bytes <= GET_BYTES_MAX,
            Kind::Puts => self.bytes <= LARGE_REQUEST_BYTES,
        }
    }

    fn plus(self, other: Size) -> Size {
        Size { count: self.count + other.count, bytes: self.bytes + other.bytes }
    }

    fn of_put(put: Put) -> Size {
        Size { count: 1, bytes: put.encoded_bytes() + size_of::<Mutation>() }
    }

    fn of_get(key: &[u8], value_bytes: usize) -> Size {
        Size { count: 1, bytes: key.len() + value_bytes }
    }
}

impl Batches {
    /// The puts for one shard join one batch, which keeps their order. That batch exceeds the usual
    /// size only if no other connection shares it.
    pub(crate) fn join_puts<'a>(
        &self,
        database: Space,
        puts: impl Iterator<Item = Put<'a>> + Clone,
        joiner: Joiner,
    ) {
        let all = puts.clone().map(Size::of_put).fold(Size::default(), Size::plus);
        let open = &mut *self.open.borrow_mut();
        for put in puts {
            let shard = joiner.slots.find(Slot::of(put.key)).0;
            let target = Target { shard, database, kind: Kind::Puts };
            let unsent = self.batch_for(open, target, all, joiner.waiter);
            if unsent.size.count == 0 {
                unsent.puts.reserve(all.bytes.div_ceil(joiner.slots.iter().len()));
            }
            unsent.puts.push(put);
            joiner.places.push(unsent.add(Size::of_put(put)));
        }
        self.wake_sender();
    }

    /// The connection expects values of about `value_bytes`. Its gets of one key join one batch, so
    /// a later one never returns an older value.
    pub(crate) fn join_gets<'a>(
        &self,
        keys: impl Iterator<Item = (Space, &'a [u8])> + Clone,
        value_bytes: usize,
        joiner: Joiner,
    ) {
        let sizes = keys.clone().map(|(_, key)| Size::of_get(key, value_bytes));
        let all = sizes.fold(Size::default(), Size::plus);
        // A long pipeline that demanded room for all its keys would leave each batch half empty.
        let needs_several = !all.plus(all).fits(Kind::Gets);
        let mut earlier = BTreeMap::new();
        let open = &mut *self.open.borrow_mut();
        for (database, key) in keys {
            let own = Size::of_get(key, value_bytes);
            if needs_several {
                let first = *earlier.entry((database, key)).or_insert(joiner.places.len());
                if let Some(place) = joiner.places.get(first) {
                    joiner.places.push(place.clone());
                    continue;
                }
            }
            let shard = joiner.slots.find(Slot::in_space(database, key)).0;
            let target = Target { shard, database, kind: Kind::Gets };
            let unsent = if needs_several {
                self.batch_with_room(open, target, own, joiner.waiter)
            } else {
                self.batch_for(open, target, all, joiner.waiter)
            };
            unsent.keys.reserve(4 + key.len());
            write_in_space(database.number(), key, &mut unsent.keys).expect("it is in memory");
            joiner.places.push(unsent.add(own));
        }
        self.wake_sender();
    }

    /// The open batch that the waiter has joined, or else one with room for `size`.
    #[inline]
    fn batch_for<'a>(
        &self,
        open: &'a mut Vec<Unsent>,
        target: Target,
        size: Size,
        waiter: &Rc<Waiter>,
    ) -> &'a mut Unsent {
        match open.binary_search_by_key(&target, |unsent| unsent.target) {
            Ok(at) if open[at].batch.was_joined_last_by(waiter) => &mut open[at],
            _ => self.batch_with_room(open, target, size, waiter),
        }
    }

    /// A new batch has room for any size.
    fn batch_with_room<'a>(
        &self,
        open: &'a mut Vec<Unsent>,
        target: Target,
        size: Size,
        waiter: &Rc<Waiter>,
    ) -> &'a mut Unsent {
        let at = match open.binary_search_by_key(&target, |unsent| unsent.target) {
            Ok(at) if open[at].size.plus(size).fits(target.kind) => at,
            Ok(at) => {
                self.full.borrow_mut().push(std::mem::replace(&mut open[at], Unsent::new(target)));
                at
            }
            Err(at) => {
                open.insert(at, Unsent::new(target));
                at
            }
        };
        open[at].batch.add_waiter(waiter);
        &mut open[at]
    }

    fn wake_sender(&self) {
        if let Some(sender) = self.sender.take() {
            sender.wake();
        }
    }
}

impl Unsent {
    fn new(target: Target) -> Unsent {
        Unsent {
            target,
            keys: Vec::new(),
            puts: PutsBuilder::default(),
            size: Size::default(),
            batch: Rc::default(),
        }
    }

    /// Counts the command that was just added.
    #[inline]
    fn add(&mut self, size: Size) -> Place {
        let place = Place::new(Rc::clone(&self.batch), self.size.count);
        self.size = self.size.plus(size);
        place
    }
}
