//! Reads the commands of one connection, runs them, and appends their replies in order.

use crate::command_memory::{CommandMemory, Cost, too_large};
use crate::dispatch::Accepted;
use crate::held_memory::{Held, HeldMemory};
use crate::pipeline::{self, Pipeline};
use crate::requests::MEMORY_WAIT_MAX;
use crate::tracking::Tracking;
use crate::{Service, Session, Tools, Transport, TransportError, User, blocking};
use bytes::Bytes;
use flotilla_api::redis::{Frame, Reader, Value};
use flotilla_commands::{Command, Flags, Parsed, Plain, ValueAccess};
use flotilla_gateway::Lane;
use flotilla_types::{Feature, Permit, SMALL_BYTES_MAX, Timestamp};
use std::future::poll_fn;

/// Within one read, a transaction may grow by this much before it is counted again.
const HELD_STEP_BYTES: usize = 32 << 10;

pub struct Connection<'a> {
    service: &'a Service,
    session: Session<'a>,
    reader: Reader,
    pipeline: Pipeline<'a>,
    running: CommandMemory<'a>,
    held: HeldMemory,
    lane: Option<Permit>,
}

impl<'a> Connection<'a> {
    pub fn new(
        service: &'a Service,
        user: Box<dyn User + 'a>,
        tools: Box<dyn Tools + 'a>,
    ) -> Connection<'a> {
        Connection {
            service,
            session: Session::new(service, user, tools),
            reader: Reader::default(),
            pipeline: Pipeline::new(service),
            running: CommandMemory::new(service),
            held: HeldMemory::default(),
            lane: None,
        }
    }

    pub fn session(&mut self) -> &mut Session<'a> {
        &mut self.session
    }

    /// Whether it closes after the replies so far.
    pub fn has_ended(&self) -> bool {
        self.session.has_ended || self.session.presence.is_cut_short()
    }

    /// Whether it has neither a part of a command nor a large transaction.
    pub fn is_idle(&self) -> bool {
        !self.is_within_command() && self.held.bytes() == 0
    }

    /// Call this after dropping a future that runs commands. Appends the results that were waiting
    /// for other commands of their pipeline.
    pub fn abandon_commands(&mut self, transport: &mut dyn Transport) {
        self.pipeline.abandon(&mut self.session, transport.replies());
    }

    /// Call this when no more input follows. Sending the last replies may take long.
    pub fn free_input(&mut self) {
        self.reader = Reader::default();
        self.session.tracking = Tracking::default();
        self.lane = None;
        self.held = HeldMemory::default();
        self.running.release();
    }

    /// Runs all commands that end in `input`, and keeps the start of the next one.
    ///
    /// # Errors
    /// If the transport fails. The connection must then close.
    pub async fn receive(
        &mut self,
        input: &[u8],
        now: Timestamp,
        transport: &mut dyn Transport,
    ) -> Result<(), TransportError> {
        self.add_input(input, now, transport).await?;
        self.run_waiting(transport).await
    }

    /// The first half of [`Connection::receive`]. The last commands may wait for later ones.
    pub async fn add_input(
        &mut self,
        mut input: &[u8],
        now: Timestamp,
        transport: &mut dyn Transport,
    ) -> Result<(), TransportError> {
        self.session.limits.now = now;
        if self.session.limits.access == ValueAccess::NeedsCall
            && self.session.service.node.allows(Feature::PartsOfValues)
        {
            self.session.limits.access = ValueAccess::Ranges;
        }
        self.session.presence.note_input();
        self.session.end_refusal_if_due(transport.replies());
        self.session.subscriptions.end_series();
        let bytes = self.reader.bytes() + input.len();
        if let Some(lane) = self.lane_for(bytes) {
            // Finishing a large command frees its memory soonest.
            if self.reader.bytes() <= SMALL_BYTES_MAX && self.lane.is_none() {
                Box::pin(self.wait_for_lane(lane, transport)).await;
            }
            self.lane.get_or_insert_with(|| lane.charge(bytes - input.len())).add(input.len());
        }
        while !input.is_empty() && self.may_begin_command(transport) {
            let is_unauthenticated = self.session.user.rights().is_none();
            self.reader.is_stranger = is_unauthenticated;
            let was_cut = self.is_within_command();
            let alone = if self.pack_next(&mut input) {
                None
            } else {
                let Some(mut frame) = self.reader.next(&mut input) else { break };
                if let Frame::Command(words) = &mut frame
                    && !self.try_count(words)
                {
                    transport.note_parsed(input, 0);
                    let words = std::mem::take(words);
                    frame = Box::pin(self.wait_for_memory(words, transport)).await?;
                    if !self.may_begin_command(transport) {
                        break;
                    }
                }
                self.add_frame(frame, input.len(), was_cut)
            };
            if alone.is_none() && !self.pipeline.is_full() && !self.running.is_long() {
                continue;
            }
            transport.note_parsed(input, 0);
            self.pipeline.run(&mut self.session, transport).await?;
            if let Some(command) = alone {
                // A command that ends the connection itself still gets its error.
                let is_cut_short =
                    self.session.presence.is_cut_short() || transport.replies().is_cut_short();
                if is_cut_short || transport.is_dismissed() {
                    self.session.has_ended = true;
                } else {
                    self.session.tools.preview(input);
                    self.run_and_count_errors(command, transport).await?;
                }
            }
            self.running.release();
            if is_unauthenticated {
                // A reply would hide the time of a close that has already arrived.
                let has_closed =
                    !input.is_empty() && self.session.presence.has_closed(transport).await;
                // A closed socket answers with a reset, which would end its remaining commands.
                if !has_closed || transport.replies().counted_bytes() > 0 {
                    transport.flush().await?;
                }
            } else {
                self.make_room(transport).await?;
            }
            poll_fn(|cx| transport.poll_proceed(cx)).await;
        }
        transport.note_parsed(input, self.reader.bytes());
        Ok(())
    }

    /// Takes the next command straight from the input, if the pipeline can pack it.
    fn pack_next(&mut self, input: &mut &[u8]) -> bool {
        if self.pipeline.is_packing()
            && let Some(command) = self.reader.peek(input)
            && let Some(plain) = self.pipeline.packable(command.words(), &mut self.session)
            && self.running.try_add(Cost::SHORT.running_bytes)
            && self.session.accept_plain(&plain, command.words())
        {
            *input = &input[command.bytes..];
            self.pipeline.pack(plain, command.words(), input.len(), self.session.database);
            return true;
        }
        false
    }

    /// Returns a command that must run alone. One that has arrived in pieces may still be packed.
    fn add_frame(&mut self, frame: Frame, following: usize, was_cut: bool) -> Option<Accepted> {
        if was_cut
            && self.pipeline.is_packing()
            && let Frame::Command(words) = &frame
            && words.len() <= Plain::WORDS_MAX
        {
            let words = Vec::from_iter(words.iter().map(|word| &word[..]));
            if let Some(plain) = self.pipeline.packable(&words, &mut self.session)
                && self.session.accept_plain(&plain, &words)
            {
                self.pipeline.pack(plain, &words, following, self.session.database);
                return None;
            }
        }
        self.pipeline.add(self.session.accept(frame), &mut self.session)
    }

    /// Ends the connection if it is dismissed, or if a reply is withheld.
    fn may_begin_command(&mut self, transport: &mut dyn Transport) -> bool {
        self.session.has_ended |= transport.is_dismissed() || transport.replies().is_cut_short();
        !self.has_ended()
    }

    /// Whether it has only the start of a command.
    pub fn is_within_command(&self) -> bool {
        self.reader.is_in_array() || self.reader.bytes() > 0
    }

    /// Whether commands wait, and further input may join them. If so, it counts the last input,
    /// which had so many bytes.
    pub fn may_add_input(&mut self, bytes: usize) -> bool {
        !self.pipeline.is_empty()
            && !self.has_ended()
            && self.reader.bytes() <= pipeline::BYTES_MAX
            && self.lane_for(bytes).is_none_or(|lane| !lane.is_full())
            && self.running.try_keep_input(bytes)
    }

    /// The second half of [`Connection::receive`].
    pub async fn run_waiting(
        &mut self,
        transport: &mut dyn Transport,
    ) -> Result<(), TransportError> {
        self.pipeline.run(&mut self.session, transport).await?;
        let is_refusing = self.session.is_refusing(transport.replies());
        if is_refusing && !self.is_within_command() && !transport.has_input() {
            self.session.wind_down_refusal(transport.replies());
        }
        self.running.release();
        self.lane = None;
        self.count_held_bytes().await;
        self.session.append_invalidations(transport.replies());
        self.make_room(transport).await
    }

    fn lane_for(&self, bytes: usize) -> Option<&'a Lane> {
        let lanes = &self.service.settings().admission.lanes;
        lanes.of(self.session.database, bytes, &*self.service.node)
    }

    async fn wait_for_lane(&self, lane: &Lane, transport: &mut dyn Transport) {
        let node = &*self.service.node;
        let began = node.now();
        lane.wait_for_room(MEMORY_WAIT_MAX, node).await;
        self.session.presence.note_run(node.now() - began, transport).await;
    }

    /// Counts a command, if that needs no wait.
    #[inline]
    fn try_count(&mut self, words: &[Bytes]) -> bool {
        let Ok(cost) = Cost::of(words, &self.session.multi, self.service) else { return false };
        if !self.pipeline.is_empty() && self.session.multi.is_open() {
            // Until the pipeline has run, its permit covers the open transaction too.
            return self.running.try_add(cost.running_bytes + cost.held_bytes);
        }
        !self.outgrows_permit(cost) && self.running.try_add(cost.running_bytes)
    }

    fn outgrows_permit(&self, cost: Cost) -> bool {
        cost.held_bytes > 0
            && self.session.multi.bytes() + cost.held_bytes > self.held.bytes() + HELD_STEP_BYTES
    }

    /// Runs the earlier commands, and then counts this one or discards it.
    async fn wait_for_memory(
        &mut self,
        mut words: Vec<Bytes>,
        transport: &mut dyn Transport,
    ) -> Result<Frame, TransportError> {
        self.pipeline.run(&mut self.session, transport).await?;
        self.running.release();
        self.make_room(transport).await?;
        let began = self.service.node.now();
        let counted = match Cost::of(&words, &self.session.multi, self.service) {
            Ok(cost) => self.count(cost).await,
            Err(error) => Err(error),
        };
        self.session.presence.note_run(self.service.node.now() - began, transport).await;
        Ok(match counted {
            Ok(()) => Frame::Command(words),
            Err(error) => Frame::Discarded(words.swap_remove(0), error),
        })
    }

    async fn count(&mut self, cost: Cost) -> Result<(), Value> {
        if self.outgrows_permit(cost) {
            let transaction_bytes = self.session.multi.bytes();
            let held = Held {
                command_bytes: cost.held_bytes,
                transaction_bytes,
                is_long_lived: true,
                has_input: true,
            };
            if let Err(failure) = self.held.resize(held, self.service).await {
                let error = self.service.failure_reply(failure);
                self.session.multi.abandon(error.clone());
                return Err(error);
            }
        }
        let added = self.running.add_first(cost.running_bytes).await;
        added.map_err(|failure| self.service.failure_reply(failure))
    }

    async fn make_room(&self, transport: &mut dyn Transport) -> Result<(), TransportError> {
        let unsent_bytes = transport.replies().counted_bytes();
        if unsent_bytes == 0 || self.session.may_subscribe_unread(unsent_bytes) {
            return Ok(());
        }
        transport.wait_for_room().await
    }

    async fn run_and_count_errors(
        &mut self,
        mut accepted: Accepted,
        transport: &mut dyn Transport,
    ) -> Result<(), TransportError> {
        self.session.refuse_behind_failure(&mut accepted.parsed, transport.replies());
        let command = accepted.invocation.command;
        let was_rejected = accepted.invocation.words.is_empty();
        let errors_before = transport.replies().error_count();
        self.run_alone(accepted, transport).await?;
        let errors = transport.replies().error_count() - errors_before;
        if errors > 0 && !was_rejected {
            self.session.tools.note_failure(command, errors);
        }
        Ok(())
    }

    /// Runs a command that could not join the pipeline.
    async fn run_alone(
        &mut self,
        Accepted { parsed, invocation }: Accepted,
        transport: &mut dyn Transport,
    ) -> Result<(), TransportError> {
        assert!(self.pipeline.is_empty(), "the earlier commands have run");
        self.session.tools.begin(&invocation.words);
        match parsed {
            Parsed::Reply(reply) => transport.replies().push(reply, self.session.protocol),
            Parsed::Block(command) => {
                // It counts its own memory, and must not keep that of requests.
                self.lane = None;
                self.running.release();
                self.count_held_bytes().await;
                // Waiting for keys does not make a command slow.
                self.session.tools.end(1);
                self.session.publish_blocked();
                Box::pin(blocking::run(*command, invocation, &mut self.session, transport)).await?;
                self.session.tracking.end_command();
                self.session.publish_status();
                return Ok(());
            }
            parsed => Box::pin(self.session.answer(invocation.command, parsed, transport)).await,
        }
        if self.session.multi.bytes() > SMALL_BYTES_MAX {
            // The estimate was higher, but the transaction must not lose its overdraft.
            self.held.shrink_to(self.session.multi.bytes());
        } else {
            self.held = HeldMemory::default();
        }
        let time = self.session.tools.end(1);
        self.session.presence.note_run(time, transport).await;
        self.session.publish_status();
        Ok(())
    }

    /// Counts the incomplete command and the open transaction, or drops them if they do not fit.
    async fn count_held_bytes(&mut self) {
        let bytes_max = self.service.command_bytes_max();
        if self.reader.bytes() > bytes_max {
            let error = too_large("the command is too large", format_args!("{bytes_max} bytes"));
            self.reader.discard(error);
        }
        let command_bytes = self.reader.bytes();
        let transaction_bytes = self.session.multi.bytes();
        if command_bytes + transaction_bytes <= SMALL_BYTES_MAX {
            self.held = HeldMemory::default();
            return;
        }
        let command = self.reader.name().and_then(|name| Command::named(name));
        let is_watch = command.is_some_and(|command| command.has(Flags::WATCH));
        let is_long_lived = is_watch || self.session.multi.is_open() || transaction_bytes > 0;
        let held =
            Held { command_bytes, transaction_bytes, is_long_lived, has_input: command_bytes > 0 };
        if let Err(failure) = self.held.resize(held, self.service).await {
            let error = self.service.failure_reply(failure);
            self.session.multi.abandon(error.clone());
            if command_bytes > SMALL_BYTES_MAX {
                self.reader.discard(error);
            }
        }
    }
}
