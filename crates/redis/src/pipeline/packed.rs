//! A pipeline that has only plain gets, or only plain sets. Its commands stay bytes: they are
//! copied into the batches, and their replies come straight from those (decision 108).
//!
//! They become members if another command joins them, or if a batch does not answer one of them.

use super::Pipeline;
use super::gets::{BATCHED_BYTES_MAX, answer_members};
use super::member::Member;
use super::order::Division;
use super::step::set_aside;
use super::{KEPT_COMMANDS_MAX, append, end_step};
use crate::batches::{Joiner, Kind, Place, PlainReply, Route, Routing};
use crate::dispatch::Accepted;
use crate::error::BatchError;
use crate::{Session, Transport, TransportError};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::{Invocation, Plain};
use flotilla_protocol::put_batch::Put;
use flotilla_protocol::request::Failure;
use flotilla_protocol::terms::Relief;
use flotilla_types::{Feature, IdSet, KeyAccess, Slot, Space};
use std::ops::Range;
use std::pin::pin;
use std::time::Duration;

/// Between two runs, a connection keeps this much memory for their words.
const KEPT_BYTES_MAX: usize = 512;
/// The first command reserves memory for the rest of the input, up to this.
const RESERVED_BYTES_MAX: usize = 16 << 10;
/// The bytes of a reply besides its value.
const REPLY_BYTES: usize = 9;

#[derive(Default)]
pub(super) struct Packed {
    commands: Vec<PackedCommand>,
    /// All their words.
    bytes: Vec<u8>,
    /// The one that was selected when they arrived.
    database: Space,
    /// Of each command that has joined a batch. These are the first ones.
    places: Vec<Place>,
    /// What each value of its gets is expected to have.
    value_bytes: usize,
    /// The value of the last get that ran alone.
    lone_value_bytes: usize,
}

struct PackedCommand {
    plain: Plain,
    word_count: usize,
    /// The start of each word, and then the end of the last one.
    bounds: [u32; Plain::WORDS_MAX + 1],
}

impl PackedCommand {
    #[inline]
    fn word<'a>(&self, at: usize, bytes: &'a [u8]) -> &'a [u8] {
        &bytes[self.bounds[at] as usize..self.bounds[at + 1] as usize]
    }
}

fn kind_of(plain: &Plain) -> Kind {
    if plain.put.is_some() { Kind::Puts } else { Kind::Gets }
}

impl Packed {
    pub(super) fn len(&self) -> usize {
        self.commands.len()
    }

    fn kind(&self) -> Option<Kind> {
        self.commands.first().map(|first| kind_of(&first.plain))
    }

    fn keys(&self, part: Range<usize>) -> impl Iterator<Item = &[u8]> + Clone {
        self.commands[part].iter().map(|command| command.word(1, &self.bytes))
    }

    fn puts(&self, part: Range<usize>) -> impl Iterator<Item = Put<'_>> + Clone {
        self.commands[part].iter().map(|command| {
            let put = command.plain.put.expect("all commands are of one kind");
            let value = command.word(put.value_at, &self.bytes);
            Put { key: command.word(1, &self.bytes), value, ttl: put.ttl }
        })
    }

    /// Shows operators that the commands run.
    fn begin(&self, session: &mut Session<'_>) -> Kind {
        let first = &self.commands[0];
        let mut words = [&[][..]; Plain::WORDS_MAX];
        for (at, word) in words[..first.word_count].iter_mut().enumerate() {
            *word = first.word(at, &self.bytes);
        }
        session.tools.begin_plain(&words[..first.word_count]);
        kind_of(&first.plain)
    }

    /// Adds so many further commands to the batches.
    #[inline]
    fn join(&mut self, count: usize, routing: Routing, session: &Session<'_>) {
        let Session { service, presence, .. } = session;
        let mut places = std::mem::take(&mut self.places);
        let part = places.len()..places.len() + count;
        let allows_long_batch = count > 1 && service.node.allows(Feature::OrderedPipelines);
        let joiner =
            Joiner { waiter: presence.waiter(), routing, allows_long_batch, places: &mut places };
        if self.kind() == Some(Kind::Puts) {
            service.batches.join_puts(self.database, self.puts(part), joiner);
        } else {
            let keys = self.keys(part).map(|key| (self.database, key));
            service.batches.join_gets(keys, self.value_bytes, joiner);
        }
        self.places = places;
    }

    fn clear(&mut self) {
        self.commands.clear();
        self.commands.shrink_to(KEPT_COMMANDS_MAX);
        self.places.clear();
        self.places.shrink_to(KEPT_COMMANDS_MAX);
        self.bytes.clear();
        if self.bytes.capacity() > KEPT_BYTES_MAX {
            self.bytes = Vec::new();
        }
    }
}

impl Pipeline<'_> {
    /// Whether the next command may be packed, if it is plain.
    #[inline]
    pub(crate) fn is_packing(&self) -> bool {
        self.members.is_empty()
    }

    /// The command, if it is plain and can be packed with the earlier ones.
    #[inline]
    pub(crate) fn packable(&self, words: &[&[u8]], session: &mut Session<'_>) -> Option<Plain> {
        let plain = Plain::of(words, session.limits)?;
        let fits = plain.put.is_none_or(|put| words[put.value_at].len() <= BATCHED_BYTES_MAX);
        let may_join = match self.packed.kind() {
            Some(kind) => kind == kind_of(&plain),
            None if plain.put.is_none() => !self.gets.pause.is_on(),
            None => !self.pause_of_puts.is_on(),
        };
        (fits && may_join && session.allows_plain(&plain, words[1])).then_some(plain)
    }

    /// Adds a [packable](Pipeline::packable) command. So many bytes of input follow it.
    #[inline]
    pub(crate) fn pack(
        &mut self,
        plain: Plain,
        words: &[&[u8]],
        following: usize,
        database: Space,
    ) {
        assert!(self.is_packing(), "packed commands come first");
        let word_bytes: usize = words.iter().map(|word| word.len()).sum();
        let packed = &mut self.packed;
        if packed.commands.is_empty() {
            self.slots = self.service.node.slots();
            packed.database = database;
            packed.bytes.reserve_exact(word_bytes + following.min(RESERVED_BYTES_MAX));
        }
        let mut bounds = [packed.bytes.len() as u32; Plain::WORDS_MAX + 1];
        for (word, end) in words.iter().zip(&mut bounds[1..]) {
            packed.bytes.extend_from_slice(word);
            *end = packed.bytes.len() as u32;
        }
        packed.commands.push(PackedCommand { plain, word_count: words.len(), bounds });
        self.bytes += word_bytes;
        self.operations += 1;
    }

    /// Turns the packed commands into members. Those that batches have answered get their replies.
    /// Returns how long the others have waited.
    pub(super) fn unpack(&mut self, session: &Session<'_>) -> Duration {
        let packed = &self.packed;
        let Some(kind) = packed.kind() else { return Duration::ZERO };
        let bytes = Bytes::copy_from_slice(&packed.bytes);
        self.members.reserve(packed.commands.len());
        for PackedCommand { plain, word_count, bounds } in &packed.commands {
            let word = |at: usize| bytes.slice(bounds[at] as usize..bounds[at + 1] as usize);
            let invocation =
                Invocation { command: plain.command, words: (0..*word_count).map(word).collect() };
            // They were valid when they arrived, and a later time must not change that.
            let limits = flotilla_commands::Limits { now: Default::default(), ..session.limits };
            let parsed = plain.command.parse(&invocation.words, limits, packed.database);
            self.members.push(Member::new(Accepted { parsed, invocation }, None, &self.slots));
        }
        let space = if kind == Kind::Gets { self.service.space_of_gets() } else { usize::MAX };
        let answered =
            answer_members(self.members.iter_mut().zip(&packed.places), space, self.service);
        let error = packed.places.last().and_then(Place::failure).map(BatchError::from);
        if let (Kind::Puts, Some(error)) = (kind, &error) {
            session.note_failed_write(error);
        }
        let later = &mut self.members[packed.places.len()..];
        if !later.is_empty()
            && let Some(error) = error.and_then(|error| error.for_later())
        {
            for member in later {
                member.set_reply(error.clone().reply(self.service));
            }
        }
        self.packed.clear();
        answered.waited
    }

    /// Runs the packed commands. Those that batches do not answer run as members.
    pub(super) async fn run_packed(
        &mut self,
        session: &mut Session<'_>,
        transport: &mut dyn Transport,
    ) -> Result<(), TransportError> {
        let kind = self.packed.begin(session);
        let mut waited = Duration::ZERO;
        if !session.is_refusing(transport.replies()) && self.may_join_batches(kind, session) {
            let presence = &session.presence;
            if self.join_at_once(kind, session) {
                presence.poll_during(pin!(presence.waiter().answered()), transport).await;
            } else {
                let mut in_order = Box::pin(self.run_in_order(kind, session));
                waited = presence.poll_during(in_order.as_mut(), transport).await;
            }
            if let Some(reply_bytes) = self.plain_reply_bytes(kind) {
                let count = self.append_plain_replies(reply_bytes, session, transport);
                end_step(count, session, transport).await;
                session.publish_activity();
                return Ok(());
            }
        }
        Box::pin(self.run_unpacked(kind, waited, session, transport)).await
    }

    /// Returns false if the commands need the general way.
    fn may_join_batches(&mut self, kind: Kind, session: &Session<'_>) -> bool {
        // The close of its client could end the batches of all others.
        if session.presence.is_closed() {
            return false;
        }
        let value_bytes = match (kind, self.packed.len()) {
            // A batch cannot exceed a quota for one of its users.
            (Kind::Puts, _) => return session.relief == Relief::None,
            (Kind::Gets, 1) => Some(self.packed.lone_value_bytes.min(BATCHED_BYTES_MAX)),
            (Kind::Gets, count) => self.gets.join_whole(count, self.service),
        };
        self.packed.value_bytes = value_bytes.unwrap_or(0);
        value_bytes.is_some()
    }

    /// Adds all commands to the batches, unless their order depends on their shards.
    #[inline]
    fn join_at_once(&mut self, kind: Kind, session: &Session<'_>) -> bool {
        let count = self.packed.len();
        let access = if kind == Kind::Puts { KeyAccess::Write } else { KeyAccess::Read };
        let routing = if count == 1 || self.service.allows_parallel(access) {
            Routing::ByKey(&self.slots)
        } else if self.slots.iter().len() == 1 {
            let (only, _) = self.slots.iter().next().expect("it has one shard");
            Routing::Together(Route::Shard(only))
        } else {
            return false;
        };
        self.packed.join(count, routing, session);
        true
    }

    /// Sends one run after the other, or all commands in a transaction. It stops at the first
    /// failure. Returns how long it has waited in vain for a quorum.
    async fn run_in_order(&mut self, kind: Kind, session: &Session<'_>) -> Duration {
        let Pipeline { service, packed, slots, .. } = self;
        let waiter = session.presence.waiter();
        let shard_of = |key| slots.find(Slot::in_space(packed.database, key)).0;
        let shards = Vec::from_iter(packed.keys(0..packed.len()).map(shard_of));
        let division = Division::of(&shards, service);
        if let Some(lengths) = &division.run_lengths {
            for &length in lengths {
                let start = packed.places.len();
                packed.join(length, Routing::Together(Route::Shard(shards[start])), session);
                waiter.answered().await;
                let has_failed =
                    packed.places[start..].iter().any(|one| one.plain_reply().is_none());
                if has_failed || session.presence.is_closed() {
                    break;
                }
            }
            return Duration::ZERO;
        }
        let shards = IdSet::from_iter(shards);
        let began = service.node.now();
        let lacks_quorum = kind == Kind::Puts && service.confirm_quorums(&shards).await.is_err();
        if lacks_quorum || session.presence.is_closed() {
            return service.node.now() - began;
        }
        packed.join(packed.len(), Routing::Together(Route::of(&shards)), session);
        waiter.answered().await;
        if packed.places[0].plain_reply().is_some() {
            service.note_quorums(&shards);
        }
        Duration::ZERO
    }

    /// `None` unless all commands have succeeded, and their replies fit into one step.
    fn plain_reply_bytes(&self, kind: Kind) -> Option<usize> {
        if self.packed.places.len() < self.packed.len() {
            return None;
        }
        let mut bytes = 0;
        for place in &self.packed.places {
            bytes += match place.plain_reply()? {
                PlainReply::Stored | PlainReply::Absent => REPLY_BYTES,
                PlainReply::String(value) => REPLY_BYTES + value.len(),
            };
        }
        let is_limited = kind == Kind::Gets && self.packed.len() > 1;
        (!is_limited || bytes <= self.service.space_of_gets()).then_some(bytes)
    }

    /// Returns their number.
    fn append_plain_replies(
        &mut self,
        reply_bytes: usize,
        session: &Session<'_>,
        transport: &mut dyn Transport,
    ) -> usize {
        let stats = &self.service.stats;
        let replies = transport.replies();
        replies.reserve(reply_bytes);
        for place in &self.packed.places {
            match place.plain_reply().expect("all commands have succeeded") {
                PlainReply::Stored => replies.push(Value::OK, session.protocol),
                PlainReply::Absent => {
                    stats.misses.increment();
                    replies.push(Value::Null, session.protocol);
                }
                PlainReply::String(value) => {
                    stats.hits.increment();
                    replies.push_string(value);
                }
            }
        }
        let count = self.packed.len();
        match self.packed.kind() {
            Some(Kind::Gets) if count == 1 => self.note_lone_get(reply_bytes),
            Some(Kind::Gets) => self.gets.note_batched(count, reply_bytes),
            _ => self.pause_of_puts.note_success(),
        }
        self.gets.release();
        self.packed.clear();
        count
    }

    fn note_lone_get(&mut self, reply_bytes: usize) {
        self.packed.lone_value_bytes = reply_bytes;
        // It had no company. Otherwise its batch might have left it out.
        if reply_bytes > BATCHED_BYTES_MAX {
            self.gets.pause.note_miss();
        } else {
            self.gets.pause.note_success();
        }
    }

    async fn run_unpacked(
        &mut self,
        kind: Kind,
        waited: Duration,
        session: &mut Session<'_>,
        transport: &mut dyn Transport,
    ) -> Result<(), TransportError> {
        let service = self.service;
        let has_joined = !self.packed.places.is_empty();
        let waited = waited + self.unpack(session);
        self.gets.release();
        if has_joined && session.presence.is_cut_short() {
            // As after its own requests. A client that has closed only its side still reads this.
            for member in self.members.iter_mut().filter(|member| member.is_open()) {
                member.set_reply(service.failure_reply(Failure::client_left()));
            }
        }
        if !self.members.iter().any(Member::is_open) {
            let count = append(&mut self.members, session, transport.replies());
            self.clear_members();
            end_step(count, session, transport).await;
            session.publish_activity();
            return Ok(());
        }
        match kind {
            _ if !has_joined => {}
            Kind::Gets if self.members.len() > 1 && service.allows_parallel(KeyAccess::Read) => {
                self.gets.pause.note_miss_of_several()
            }
            Kind::Gets => self.gets.pause.note_miss(),
            Kind::Puts => self.pause_of_puts.note_miss(),
        }
        self.has_begun = true;
        let _replies = set_aside(&mut self.members, service);
        service.after_waiting(waited, self.run_members(session, transport)).await
    }
}
