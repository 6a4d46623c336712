//! The body of a response: complete bytes, or a stream.

use crate::connections::ConnectionState;
use bytes::Bytes;
use flotilla_api::http::Pieces;
use flotilla_types::Permit;
use hyper::body::{Body, Frame, SizeHint};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

pub(super) enum ResponseBody {
    Complete(Bytes),
    Stream(ResponseStream),
}

/// A body that is produced while the client reads it.
pub(super) struct ResponseStream {
    next: Next,
    /// The remaining bytes, if they are known.
    length: Option<u64>,
    connection: Rc<ConnectionState>,
}

pub(super) type StepFuture = Pin<Box<dyn Future<Output = Step>>>;

/// A part of a stream.
pub(super) struct Step {
    pub(super) bytes: Bytes,
    pub(super) next: Next,
}

/// What follows a part.
pub(super) enum Next {
    Step(StepFuture),
    /// The step runs when the socket has taken all earlier parts.
    Flush(StepFuture),
    End,
    /// The stream ends without its final chunk, so that the client cannot take it for complete.
    Abort,
}

#[derive(Debug, thiserror::Error)]
#[error("the response was aborted: its last line contains the error")]
pub(super) struct Aborted;

impl Step {
    /// The first of the steps that send `pieces`. `space` stays reserved until the last is written.
    pub(super) fn of_pieces(mut pieces: Pieces, space: Permit, after: Next) -> Step {
        let is_last = pieces.is_at_last();
        let bytes = pieces.next().unwrap_or_default();
        if is_last {
            return Step { bytes: space.attach(bytes), next: after };
        }
        let rest = async move { Step::of_pieces(pieces, space, after) };
        Step { bytes, next: Next::Step(Box::pin(rest)) }
    }
}

impl ResponseBody {
    pub(super) fn new(bytes: Bytes) -> ResponseBody {
        ResponseBody::Complete(bytes)
    }

    pub(super) fn stream(
        first: StepFuture,
        length: Option<u64>,
        connection: Rc<ConnectionState>,
    ) -> ResponseBody {
        ResponseBody::Stream(ResponseStream { next: Next::Step(first), length, connection })
    }

    /// The length; `None` if it is not known.
    pub(super) fn len(&self) -> Option<u64> {
        match self {
            ResponseBody::Complete(bytes) => Some(bytes.len() as u64),
            ResponseBody::Stream(stream) => stream.length,
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Aborted;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Aborted>>> {
        let stream = match &mut *self {
            ResponseBody::Complete(bytes) => {
                let bytes = std::mem::take(bytes);
                return Poll::Ready((!bytes.is_empty()).then(|| Ok(Frame::data(bytes))));
            }
            ResponseBody::Stream(stream) => stream,
        };
        loop {
            stream.connection.awaits_reader.set(false);
            let step = match &mut stream.next {
                Next::Flush(_) if stream.connection.poll_flushed().is_pending() => {
                    return Poll::Pending;
                }
                Next::Step(step) | Next::Flush(step) => std::task::ready!(step.as_mut().poll(cx)),
                Next::End => return Poll::Ready(None),
                // The earlier parts must reach the socket first: on an error, hyper drops its
                // buffer.
                Next::Abort => {
                    return stream.connection.poll_flushed().map(|()| Some(Err(Aborted)));
                }
            };
            stream.next = step.next;
            stream.length = stream.length.map(|length| length - step.bytes.len() as u64);
            if !step.bytes.is_empty() {
                // hyper polls again as soon as its buffer has space.
                stream.connection.awaits_reader.set(true);
                return Poll::Ready(Some(Ok(Frame::data(step.bytes))));
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            ResponseBody::Complete(bytes) => bytes.is_empty(),
            ResponseBody::Stream(stream) => matches!(stream.next, Next::End),
        }
    }

    fn size_hint(&self) -> SizeHint {
        self.len().map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
