//! A request that knows the type of its result, and the future of that result.

use crate::{Gateway, Pending, RequestPermit, quota};
use flotilla_protocol::request::{Failure, Reply, Request};
use flotilla_protocol::terms::{PackedTerms, Relief, Terms};
use flotilla_types::Outcome;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

/// `None` if the reply belongs to another kind of request.
type Decoder<T> = fn(Reply) -> Option<T>;

#[derive(Clone)]
#[must_use = "it does nothing until it is sent"]
pub struct TypedRequest<T> {
    request: Request,
    terms: PackedTerms,
    decode: Decoder<T>,
}

/// Dropping it does not cancel the request.
pub struct PendingResult<T> {
    reply: PendingReply,
    decode: Decoder<T>,
    may_write: bool,
}

/// The reply to a request that was sent.
pub struct PendingReply(Source);

enum Source {
    Boxed(Pending<Reply>),
    Slot { slots: Rc<dyn ReplySlots>, reply_id: u64, is_taken: bool },
}

/// Reusable places for replies, with which a request needs no allocation.
pub trait ReplySlots {
    /// Taking the reply frees the slot.
    fn poll(&self, reply_id: u64, waker: &Waker) -> Poll<Reply>;
    /// The reply will not be taken.
    fn abandon(&self, reply_id: u64);
}

impl<T> TypedRequest<T> {
    pub(crate) fn new(request: Request, decode: Decoder<T>) -> TypedRequest<T> {
        TypedRequest { request, terms: PackedTerms::NONE, decode }
    }

    pub fn request(&self) -> &Request {
        &self.request
    }

    /// For a transaction or a call. They replace its earlier terms.
    #[inline]
    pub fn with_terms(self, terms: Terms) -> TypedRequest<T> {
        TypedRequest { terms: terms.into(), ..self }
    }

    /// Sends it at once, not when the future is polled.
    pub fn send(self, node: &dyn Gateway, timeout: Duration) -> PendingResult<T> {
        let may_write = self.request.may_change_something();
        let reply = PendingReply::boxed(node.send(self.request, self.terms, timeout));
        PendingResult { reply, decode: self.decode, may_write }
    }

    /// Like [`TypedRequest::send`], for a request that counts towards the limits of clients.
    #[inline]
    pub fn send_admitted(
        self,
        node: &dyn Gateway,
        permit: RequestPermit,
        timeout: Duration,
    ) -> PendingResult<T> {
        let may_write = self.request.may_change_something();
        let reply = node.send_admitted(self.request, self.terms, permit, timeout);
        PendingResult { reply, decode: self.decode, may_write }
    }

    /// Only a write or a transaction gets it. Other requests stay as they are.
    #[inline]
    pub fn with_relief(mut self, relief: Relief) -> TypedRequest<T> {
        if relief != Relief::None && self.request.has_mutation(|_| true) {
            self.terms.change(|terms| terms.relief = relief);
        }
        self
    }

    /// Sends the request of a client. A full quota refuses it only if it adds bytes.
    #[inline]
    pub fn send_by_effect(
        self,
        node: Rc<dyn Gateway>,
        permit: Option<RequestPermit>,
        timeout: Duration,
    ) -> PendingResult<T> {
        if quota::may_refuse(&*node, &self.request) {
            let reply =
                PendingReply::boxed(quota::send(node, self.request, self.terms, permit, timeout));
            return PendingResult { reply, decode: self.decode, may_write: true };
        }
        match permit {
            Some(permit) => self.send_admitted(&*node, permit, timeout),
            None => self.send(&*node, timeout),
        }
    }
}

impl<T> Future for PendingResult<T> {
    type Output = Result<T, Failure>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<T, Failure>> {
        let failure = match ready!(Pin::new(&mut self.reply).poll(cx)) {
            Reply::Failed(failure) => failure,
            reply => match (self.decode)(reply) {
                Some(result) => return Poll::Ready(Ok(result)),
                None => Failure::wrong_reply(Outcome::Unknown),
            },
        };
        // A node that drops a large reply does not know whether its request was a read.
        let outcome = if self.may_write { failure.outcome } else { Outcome::NotApplied };
        Poll::Ready(Err(failure.with_outcome(outcome)))
    }
}

impl PendingReply {
    pub fn boxed(reply: Pending<Reply>) -> PendingReply {
        PendingReply(Source::Boxed(reply))
    }

    pub fn in_slot(slots: Rc<dyn ReplySlots>, reply_id: u64) -> PendingReply {
        PendingReply(Source::Slot { slots, reply_id, is_taken: false })
    }
}

impl Future for PendingReply {
    type Output = Reply;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Reply> {
        match &mut self.0 {
            Source::Boxed(reply) => reply.as_mut().poll(cx),
            Source::Slot { slots, reply_id, is_taken } => {
                let reply = slots.poll(*reply_id, cx.waker());
                *is_taken = reply.is_ready();
                reply
            }
        }
    }
}

impl Drop for PendingReply {
    #[inline]
    fn drop(&mut self) {
        if let Source::Slot { slots, reply_id, is_taken: false } = &self.0 {
            slots.abandon(*reply_id);
        }
    }
}
