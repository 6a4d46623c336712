//! Reads the body of a request, with limits on its size, its time and the memory of all bodies.

use crate::connections::{ConnectionState, Phase};
use crate::response::problem_of;
use bytes::{Bytes, BytesMut};
use flotilla_api::{ErrorCode, Problem};
use flotilla_gateway::{Admission, RequestPermit};
use flotilla_protocol::request::LARGE_REQUEST_BYTES;
use flotilla_types::Transaction;
use http_body_util::{Either, Full};
use hyper::body::{Body, Incoming};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Instant;

/// Bodies up to this size are copied out of the read buffer, so that a stored value does not keep
/// the buffer alive. For larger bodies, the copy would cost more than the rest of the buffer.
const COPIED_BYTES_MAX: usize = 64 << 10;
/// The buffer of a body grows by this factor, up to its `Content-Length`. The length alone
/// allocates nothing, because it costs the client nothing.
const GROWTH: usize = 4;

pub(super) struct RequestBody {
    /// From hyper, or already complete.
    incoming: Either<Incoming, Full<Bytes>>,
    is_read: bool,
}

/// The received part of a body.
#[derive(Default)]
struct Received {
    /// The only piece so far.
    first: Bytes,
    /// All pieces, once there are several.
    joined: BytesMut,
}

impl RequestBody {
    pub(super) fn new(incoming: Either<Incoming, Full<Bytes>>) -> RequestBody {
        RequestBody { is_read: incoming.is_end_stream(), incoming }
    }

    /// Whether the body is empty or was read completely.
    pub(super) fn is_read(&self) -> bool {
        self.is_read
    }

    /// `None` if the client has not announced it.
    pub(super) fn length(&self) -> Option<usize> {
        self.incoming.size_hint().exact().map(|bytes| bytes as usize)
    }

    /// Whether reading it cannot block.
    pub(super) fn has_arrived(&self) -> bool {
        matches!(self.incoming, Either::Right(_))
    }

    /// Reads the whole body. An empty one has no permit. A large one waits for memory, but not
    /// beyond `wait_until`.
    pub(super) async fn read(
        &mut self,
        bytes_max: usize,
        wait_until: Instant,
        admission: &Arc<Admission>,
        connection: &ConnectionState,
    ) -> Result<(Bytes, Option<RequestPermit>), Problem> {
        if self.is_read {
            return Ok((Bytes::new(), None));
        }
        let announced = self.incoming.size_hint().exact();
        if announced.is_some_and(|announced| announced > bytes_max as u64) {
            return Err(too_large(bytes_max));
        }
        // Clients with `Expect: 100-continue` have not sent the body yet.
        let length = announced.unwrap_or(0) as usize;
        admission.check_length(length).map_err(problem_of)?;
        connection.phase.set(Phase::Body);
        let mut received = Received::default();
        let mut permit: Option<RequestPermit> = None;
        while let Some(data) = self.next(connection).await? {
            if data.len() > bytes_max - received.len() {
                return Err(too_large(bytes_max));
            }
            let permit = match &mut permit {
                Some(permit) => permit,
                None => permit.insert(admission.admit().map_err(problem_of)?),
            };
            if length > LARGE_REQUEST_BYTES {
                permit.set_large();
            }
            if !permit.try_grow(data.len()) {
                // The wait is not a stall of the client.
                connection.phase.set(Phase::Node);
                let time_max = wait_until.saturating_duration_since(Instant::now());
                permit
                    .grow_within(data.len(), time_max, tokio::time::sleep)
                    .await
                    .map_err(problem_of)?;
                connection.phase.set(Phase::Body);
            }
            received.push(data, announced);
            if self.incoming.is_end_stream() {
                break;
            }
        }
        self.is_read = true;
        Ok((received.into_bytes(), permit))
    }

    /// The next piece of a body of any length. The time between two calls does not count as a stall
    /// of the client.
    pub(super) async fn read_piece(
        &mut self,
        connection: &ConnectionState,
        now_ms: u64,
    ) -> Result<Option<Bytes>, Problem> {
        connection.progress_ms.set(now_ms);
        connection.phase.set(Phase::Body);
        let piece = self.next(connection).await;
        connection.phase.set(Phase::Node);
        self.is_read = matches!(piece, Ok(None));
        piece
    }

    /// The next piece; `None` at the end.
    async fn next(&mut self, connection: &ConnectionState) -> Result<Option<Bytes>, Problem> {
        loop {
            let frame = poll_fn(|cx| match connection.verdict.take() {
                Some(_) => Poll::Ready(Err(body_stalled())),
                None => Pin::new(&mut self.incoming).poll_frame(cx).map(Ok),
            });
            let Some(frame) = frame.await? else { return Ok(None) };
            let cut_short = |error| {
                Problem::new(
                    ErrorCode::BodyCutShort,
                    format!("the body is incomplete or malformed: {error}"),
                )
            };
            // Trailers are ignored.
            if let Ok(data) = frame.map_err(cut_short)?.into_data() {
                return Ok(Some(data));
            }
        }
    }
}

impl Received {
    fn len(&self) -> usize {
        self.first.len() + self.joined.len()
    }

    fn push(&mut self, data: Bytes, announced: Option<u64>) {
        let length = self.len();
        if length == 0 {
            self.first = data;
            return;
        }
        if self.joined.capacity() - self.joined.len() < data.len() {
            let capacity = match announced {
                Some(announced) => (announced as usize).min(GROWTH * (length + data.len())),
                None => 2 * length,
            };
            let mut larger = BytesMut::with_capacity(capacity.max(length + data.len()));
            larger.extend_from_slice(&self.joined);
            self.joined = larger;
        }
        self.joined.extend_from_slice(&std::mem::take(&mut self.first));
        self.joined.extend_from_slice(&data);
    }

    fn into_bytes(self) -> Bytes {
        match (self.joined.is_empty(), self.first.len()) {
            (false, _) => self.joined.freeze(),
            (true, ..=COPIED_BYTES_MAX) => Bytes::copy_from_slice(&self.first),
            (true, _) => self.first,
        }
    }
}

/// Parses a list of operations, and adds their memory to `permit`: short operations need many times
/// the size of their JSON. `parse` also returns their number.
pub(super) async fn parse_operations<T>(
    permit: &mut RequestPermit,
    wait_until: Instant,
    parse: impl Fn() -> Result<(T, usize), Problem>,
) -> Result<T, Problem> {
    let (parsed, count) = parse()?;
    let bytes = count * Transaction::OPERATION_BYTES;
    if permit.try_grow(bytes) {
        return Ok(parsed);
    }
    // A request that waits keeps only its JSON.
    drop(parsed);
    permit.set_large();
    let time_max = wait_until.saturating_duration_since(Instant::now());
    permit.grow_within(bytes, time_max, tokio::time::sleep).await.map_err(problem_of)?;
    parse().map(|(parsed, _)| parsed)
}

fn too_large(bytes_max: usize) -> Problem {
    Problem::new(ErrorCode::TooLarge, format!("the body is larger than {bytes_max} bytes"))
}

pub(super) fn body_stalled() -> Problem {
    Problem::new(
        ErrorCode::RequestStalled,
        "the request's body did not arrive in time: for a slow connection, give a longer ?timeout=",
    )
}
