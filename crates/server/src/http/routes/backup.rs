//! `GET /v1/backup` and `POST /v1/restore`: the blocks of a backup as a stream.

use super::admin::rate_of;
use super::feed_problem;
use crate::host::random::random_bytes;
use crate::http::HttpServer;
use crate::http::access::{Caller, forbidden};
use crate::http::request::HttpRequest;
use crate::http::request_body::RequestBody;
use crate::http::response::Response;
use crate::http::response_body::{Next, Step, StepFuture};
use bytes::Bytes;
use flotilla_api::http::{RESTORED_HEADER, TIMEOUT_DEFAULT};
use flotilla_api::{ErrorCode, Problem};
use flotilla_feed::{
    Backup, BackupFormat, BlockError, BlockReader, End, FeedError, Restore, Sequel, error_block,
};
use flotilla_gateway::requests;
use flotilla_protocol::admin::{AdminAction, AdminRequest};
use flotilla_types::{ByteSize, Outcome, Permit, Timestamp};
use hyper::StatusCode;
use std::rc::Rc;
use std::time::{Duration, Instant};

const RATE_DEFAULT: ByteSize = ByteSize(64 << 20);
/// A block is sent in parts, so that the rate does not cause long silence after a large value.
const PART_BYTES_MAX: u64 = 512 << 10;
/// A block has up to this many bytes before its last value.
const BLOCK_START_BYTES: usize = 256 << 10;
/// A restore has each block as received, decoded, and in log entries.
const RESTORE_COPIES: usize = 3;

fn too_many_blocks() -> Problem {
    let detail =
        "this node runs too many backups and restores: use another one, or try again later";
    Problem::new(ErrorCode::Overloaded, detail)
}

pub(super) async fn backup(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    let ByteSize(rate) = rate_of(request)?.unwrap_or(RATE_DEFAULT);
    let records = request.query.switch("record")?.unwrap_or(true);
    let random = random_bytes().map_err(|error| {
        Problem::new(ErrorCode::Internal, format!("no random numbers: {error}"))
    })?;
    let block_bytes = BLOCK_START_BYTES + request.server.options.value_bytes_max;
    let space = request.server.unread.blocks.reserve(block_bytes).ok_or_else(too_many_blocks)?;
    let node = request.gateway();
    // `flotilla backup` of 0.2.0 begins with this header, and reads only its own format.
    let is_earlier_client = request.has_empty_resume_header();
    let format = if is_earlier_client { BackupFormat::Strings } else { BackupFormat::of(&*node) };
    let id = request.resume_id();
    let backup = Backup::open(node, u64::from_le_bytes(random), format, id.as_deref())
        .await
        .map_err(feed_problem)?;
    let server = Rc::clone(request.server);
    let caller = request.caller.clone().ok_or_else(forbidden)?;
    let deadline = request.deadline();
    let blocks = Blocks {
        server,
        caller,
        deadline,
        backup,
        rate,
        records,
        due: Instant::now(),
        unsent: Bytes::new(),
        point: None,
        _space: space,
    };
    Ok(Response::stream("application/octet-stream", Box::new(blocks).step()))
}

struct Blocks {
    server: Rc<HttpServer>,
    caller: Rc<Caller>,
    deadline: Option<Instant>,
    backup: Backup,
    /// Bytes per second; 0: no limit.
    rate: u64,
    /// Whether the backup counts as soon as it is sent.
    records: bool,
    due: Instant,
    unsent: Bytes,
    /// For the largest block, so that a backup that has begun never lacks memory.
    _space: Permit,
    /// Set with the last block.
    point: Option<Timestamp>,
}

impl Blocks {
    fn step(mut self: Box<Self>) -> StepFuture {
        Box::pin(async move {
            let server = Rc::clone(&self.server);
            match server.until(self.deadline, self.next_part()).await.flatten() {
                Ok(bytes) => Step { bytes, next: self.after_part() },
                // Without a reason, the client continues at another node.
                Err(problem)
                    if problem.code == ErrorCode::ShuttingDown || !self.unsent.is_empty() =>
                {
                    Step { bytes: Bytes::new(), next: Next::Abort }
                }
                Err(problem) => {
                    tracing::warn!("a backup failed: {}", problem.detail);
                    Step { bytes: error_block(&problem.detail).into(), next: Next::Abort }
                }
            }
        })
    }

    fn after_part(self: Box<Self>) -> Next {
        if !self.unsent.is_empty() {
            return Next::Step(self.step());
        }
        match self.point {
            None => Next::Step(self.step()),
            Some(point) if self.records => Next::Flush(Box::pin(note_backup(self.server, point))),
            Some(_) => Next::End,
        }
    }

    async fn next_part(&mut self) -> Result<Bytes, Problem> {
        if self.unsent.is_empty() {
            let block = self.backup.next_block().await.map_err(feed_problem)?;
            if !self.caller.is_still_admin(&*self.server.backend) {
                return Err(forbidden());
            }
            self.point = if let Sequel::End(end) = &block.sequel { Some(end.point) } else { None };
            self.unsent = block.encode().into();
        }
        tokio::time::sleep_until(self.due.into()).await;
        let part_bytes =
            if self.rate == 0 { PART_BYTES_MAX } else { self.rate.min(PART_BYTES_MAX) };
        let part = self.unsent.split_to(self.unsent.len().min(part_bytes as usize));
        let pause_us = (part.len() as u64 * 1_000_000).checked_div(self.rate).unwrap_or(0);
        self.due = Instant::now().max(self.due + Duration::from_micros(pause_us));
        self.server.metrics.count_bytes_out(part.len() as u64);
        Ok(part)
    }
}

async fn note_backup(server: Rc<HttpServer>, point: Timestamp) -> Step {
    let request = requests::admin(AdminRequest {
        action: AdminAction::NoteBackup { point },
        dry_run: false,
        token: None,
    });
    if let Err(failure) = server.request(request, TIMEOUT_DEFAULT).await {
        tracing::warn!("a backup is complete, but its time was not recorded: {}", failure.detail);
    }
    Step { bytes: Bytes::new(), next: Next::End }
}

pub(super) async fn restore(
    request: &HttpRequest<'_>,
    body: &mut RequestBody,
) -> Result<Response, Problem> {
    let mut outcome = Outcome::NotApplied;
    let loading = load(request, body, &mut outcome);
    let loaded = request.server.until(request.deadline(), loading).await.flatten();
    Ok(match loaded {
        Ok(None) => Response {
            headers: &[(RESTORED_HEADER, "true")],
            ..Response::problem(&feed_problem(FeedError::AlreadyRestored))
        },
        Ok(Some(End { keys, point, .. })) => Response::json(
            StatusCode::OK,
            format!("{{\"keys\":{},\"restore_point_ms\":{}}}\n", keys.databases, point.0),
        ),
        Err(problem) if problem.code == ErrorCode::NotEmpty => Response::problem(&problem),
        Err(problem) => Response { outcome: Some(outcome), ..Response::problem(&problem) },
    })
}

/// `None` if the cluster has restored this backup before.
async fn load(
    request: &HttpRequest<'_>,
    body: &mut RequestBody,
    outcome: &mut Outcome,
) -> Result<Option<End>, Problem> {
    let server = request.server;
    let mut reader = BlockReader::default();
    let mut restore = None;
    let caller = request.caller.as_ref().ok_or_else(forbidden)?;
    let invalid = |error: BlockError| Problem::new(ErrorCode::BadBackup, error.to_string());
    let mut space = server.unread.blocks.charge(0);
    let mut buffered_bytes = 0;
    while let Some(piece) =
        body.read_piece(request.connection, server.connections.now_ms.get()).await?
    {
        server.metrics.count_bytes_in(piece.len() as u64);
        buffered_bytes += piece.len();
        // The reader keeps its largest buffer.
        if !space.resize(space.bytes().max(RESTORE_COPIES * buffered_bytes)) {
            return Err(too_many_blocks());
        }
        reader.push(&piece);
        while let Some((block, bytes)) = reader.next_block().map_err(invalid)? {
            buffered_bytes -= bytes.len();
            if !caller.is_still_admin(&*server.backend) {
                return Err(forbidden());
            }
            *outcome = Outcome::Unknown;
            let restore = match &mut restore {
                Some(restore) => restore,
                None => match Restore::begin(request.gateway(), block.backup, block.format).await {
                    Err(FeedError::AlreadyRestored) => return Ok(None),
                    begun => restore.insert(begun.map_err(feed_problem)?),
                },
            };
            restore.load(block).await.map_err(feed_problem)?;
        }
    }
    let end = reader.finish().map_err(invalid)?;
    restore.expect("the end is in a block").finish(&end).await.map_err(feed_problem)?;
    Ok(Some(end))
}
