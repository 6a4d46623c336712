//! The body of a response: complete bytes, or a stream.

use super::connections::ConnectionState;
use bytes::Bytes;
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

impl ResponseBody {
    pub(super) fn new(bytes: Bytes) -> ResponseBody {
        ResponseBody::Complete(bytes)
    }

    pub(super) fn stream(first: StepFuture, connection: Rc<ConnectionState>) -> ResponseBody {
        ResponseBody::Stream(ResponseStream { next: Next::Step(first), connection })
    }

    /// The length; `None` for a stream.
    pub(super) fn len(&self) -> Option<u64> {
        match self {
            ResponseBody::Complete(bytes) => Some(bytes.len() as u64),
            ResponseBody::Stream(_) => None,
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
                // The earlier parts must reach the socket first: on an error, hyper drops its buffer.
                Next::Abort => {
                    return stream.connection.poll_flushed().map(|()| Some(Err(Aborted)));
                }
            };
            stream.next = step.next;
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
