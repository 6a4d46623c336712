//! Reads the commands of one connection, runs them, and appends their replies in order.

use crate::dispatch::Accepted;
use crate::pipeline::Pipeline;
use crate::requests::MEMORY_WAIT_MAX;
use crate::{Service, Session, Tools, Transport, TransportError, User, blocking};
use flotilla_api::redis::{Reader, Value};
use flotilla_commands::Parsed;
use flotilla_gateway::RequestPermit;
use flotilla_protocol::request::{Failure, LARGE_REQUEST_BYTES};
use flotilla_types::{Permit, Timestamp};
use std::future::poll_fn;

/// Memory for incomplete commands, queued ones and watched keys that does not count towards the
/// limits of the node.
const UNCOUNTED_BYTES_MAX: usize = 8 << 10;

pub struct Connection<'a> {
    service: &'a Service,
    session: Session<'a>,
    reader: Reader,
    pipeline: Pipeline<'a>,
    /// For the incomplete command and the open transaction, if they are large.
    permit: Option<RequestPermit>,
    /// Set while they count as a small request.
    small_held: Option<Permit>,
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
            permit: None,
            small_held: None,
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
        !self.reader.is_in_array() && self.reader.bytes() == 0 && self.permit.is_none()
    }

    /// Call this when no more input follows. Sending the last replies may take long.
    pub fn free_input(&mut self) {
        self.reader = Reader::default();
        self.permit = None;
        self.small_held = None;
    }

    /// Runs all commands that end in `input`, and keeps the start of the next one.
    ///
    /// # Errors
    /// If the transport fails. The connection must then close.
    pub async fn receive(
        &mut self,
        mut input: &[u8],
        now: Timestamp,
        transport: &mut dyn Transport,
    ) -> Result<(), TransportError> {
        self.session.limits.now = now;
        while !self.has_ended() && !input.is_empty() {
            let is_unauthenticated = self.session.user.rights().is_none();
            self.reader.is_stranger = is_unauthenticated;
            let Some(frame) = self.reader.next(&mut input) else { break };
            let alone = self.pipeline.add(self.session.accept(frame));
            if alone.is_none() && !self.pipeline.is_full() {
                continue;
            }
            transport.note_parsed(input, 0);
            self.pipeline.run(&mut self.session, transport).await?;
            if let Some(command) = alone
                && !self.session.presence.is_cut_short()
            {
                self.run_alone(command, transport).await?;
            }
            if is_unauthenticated {
                transport.flush().await?;
            } else {
                transport.make_room().await?;
            }
            poll_fn(|cx| transport.poll_proceed(cx)).await;
        }
        transport.note_parsed(input, self.reader.bytes());
        self.pipeline.run(&mut self.session, transport).await?;
        self.count_held_bytes().await;
        transport.make_room().await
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
                self.count_held_bytes().await;
                // Waiting for keys does not make a command slow.
                self.session.tools.end(1);
                self.session.publish_blocked();
                Box::pin(blocking::run(*command, invocation, &mut self.session, transport)).await?;
                self.session.publish_status();
                return Ok(());
            }
            parsed => Box::pin(self.session.answer(parsed, transport)).await,
        }
        let time = self.session.tools.end(1);
        self.session.presence.note_run(time, transport).await;
        self.session.publish_status();
        Ok(())
    }

    /// Counts the incomplete command and the open transaction, or drops them if they do not fit.
    async fn count_held_bytes(&mut self) {
        let bytes_max = self.service.data_bytes_max();
        if self.reader.bytes() > bytes_max {
            let error = format!("the command is too large: the limit is {bytes_max} bytes");
            self.reader.discard(Value::error(error));
        }
        self.small_held = None;
        let held = self.reader.bytes() + self.session.multi.bytes();
        if held <= UNCOUNTED_BYTES_MAX {
            self.permit = None;
        } else if let Err(failure) = self.hold(held).await {
            let error = self.service.failure_reply(failure);
            self.session.multi.abandon(error.clone());
            if self.reader.bytes() > UNCOUNTED_BYTES_MAX {
                self.reader.discard(error);
            }
        }
    }

    /// Lets the permit cover `bytes`. A short transaction does not wait for memory between its
    /// commands, because the client expects its replies.
    async fn hold(&mut self, bytes: usize) -> Result<(), Failure> {
        let mut permit = match self.permit.take() {
            Some(permit) if permit.bytes() <= bytes => permit,
            // A command has ended, so the connection goes to the end of the queue.
            _ => self.service.settings().admission.admit()?,
        };
        let is_small = bytes <= LARGE_REQUEST_BYTES;
        let small_held =
            if is_small { self.service.shared.small_held.reserve(bytes) } else { None };
        if small_held.is_none() {
            permit.set_large();
        }
        if self.session.multi.is_open() || self.session.multi.bytes() > 0 {
            permit.set_long_lived();
        }
        let added = bytes - permit.bytes();
        if !is_small || self.reader.bytes() > UNCOUNTED_BYTES_MAX {
            permit
                .grow_within(added, MEMORY_WAIT_MAX, |time| self.service.node.sleep(time))
                .await?;
        } else {
            permit.grow(added)?;
        }
        self.permit = Some(permit);
        self.small_held = small_held;
        Ok(())
    }
}
