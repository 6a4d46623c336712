//! `GET /v1/backup` and `POST /v1/restore`: the blocks of a backup as a stream.

use super::admin::rate_of;
use super::{archive, feed_problem};
use crate::HttpServer;
use crate::access::{Caller, forbidden};
use crate::request::HttpRequest;
use crate::request_body::RequestBody;
use crate::response::{Response, problem_of};
use crate::response_body::{Next, Step, StepFuture};
use bytes::Bytes;
use flotilla_api::http::{RESTORED_HEADER, TIMEOUT_DEFAULT};
use flotilla_api::{ErrorCode, Problem};
use flotilla_feed::{
    Backup, BackupFormat, Block, BlockError, BlockReader, CacheSizes, End, FeedError, Limits,
    Restore, Sequel, error_block,
};
use flotilla_gateway::{Retry, requests};
use flotilla_host::random::random_bytes;
use flotilla_protocol::admin::{AdminAction, AdminRequest, AdminStatus};
use flotilla_types::{ByteSize, DatabaseSet, Outcome, Permit, Timestamp};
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
/// How long a restore waits until this node lists the limits that it has set.
const SPREAD_TIME_MAX: Duration = Duration::from_secs(5);
const SPREAD_PAUSE: Duration = Duration::from_millis(10);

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
    let pool = &request.server.unread.backup_blocks;
    let space = pool.reserve(block_bytes).ok_or_else(too_many_blocks)?;
    let node = request.gateway();
    let id = request.resume_id();
    let random = u64::from_le_bytes(random);
    let backup = match archive::interval_of(request)? {
        Some(interval) => Backup::open_continuous(node, random, interval, id.as_deref()).await,
        None => Backup::open(node, random, id.as_deref()).await,
    };
    let server = Rc::clone(request.server);
    let read_users = move || super::users::list_with_hashes(&*server.backend);
    let backup = backup.map_err(feed_problem)?.with_users(read_users);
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
    let loading = async {
        match archive::step_of(request)? {
            Some(step) => archive::load_file(request, body, step, &mut outcome).await,
            None => load(request, body, &mut outcome).await,
        }
    };
    Ok(match request.server.until(request.deadline(), loading).await.flatten() {
        Ok(response) => response,
        Err(problem) if problem.code == ErrorCode::NotEmpty => Response::problem(&problem),
        Err(problem) => Response { outcome: Some(outcome), ..Response::problem(&problem) },
    })
}

async fn load(
    request: &HttpRequest<'_>,
    body: &mut RequestBody,
    outcome: &mut Outcome,
) -> Result<Response, Problem> {
    let mut upload = Upload::new(request, BlockReader::default());
    let mut restore = None;
    let mut caches = CacheSizes::new(&request.server.backend.databases(DatabaseSet::ALL));
    let mut limits = Limits::new();
    while let Some(block) = upload.next_block(request, body).await? {
        if block.format == BackupFormat::Continuous {
            let detail = "a continuous backup has no end: restore its archive";
            return Err(Problem::new(ErrorCode::BadBackup, detail));
        }
        *outcome = Outcome::Unknown;
        let restore = match &mut restore {
            Some(restore) => restore,
            None => match Restore::begin(request.gateway(), block.backup).await {
                Err(error @ FeedError::AlreadyRestored) => {
                    let refusal = Response::problem(&feed_problem(error));
                    return Ok(Response { headers: &[(RESTORED_HEADER, "true")], ..refusal });
                }
                begun => restore.insert(begun.map_err(feed_problem)?),
            },
        };
        caches.note(&block);
        limits = block.limits().unwrap_or(limits);
        restore.load(block).await.map_err(feed_problem)?;
    }
    let end = upload.reader.finish().map_err(block_problem)?;
    // A closed shard evicts nothing, so the restore can be repeated with a larger cache.
    caches.check(&limits).map_err(feed_problem)?;
    add_limits(request, &limits).await?;
    restore.expect("the end is in a block").finish(&end).await.map_err(feed_problem)?;
    let End { keys, point, .. } = end;
    let result = format!("{{\"keys\":{},\"restore_point_ms\":{}}}\n", keys.databases, point.0);
    Ok(Response::json(StatusCode::OK, result))
}

/// A database that has a limit keeps it.
async fn add_limits(request: &HttpRequest<'_>, limits: &Limits) -> Result<(), Problem> {
    let node = request.gateway();
    for (&database, &limit) in limits {
        if node.limit_of(database).is_some() {
            continue;
        }
        let action = AdminAction::SetLimit { database, limit: Some(limit), is_cache_allowed: true };
        let admin = requests::admin(AdminRequest { action, dry_run: false, token: None });
        let reply = request.server.request(admin, TIMEOUT_DEFAULT).await.map_err(problem_of)?;
        if !matches!(reply.status, AdminStatus::Done | AdminStatus::InProgress) {
            let cause = String::from_utf8_lossy(&reply.body);
            let detail = format!("cannot set the limit of database {}: {cause}", database.number());
            return Err(Problem::new(ErrorCode::BadBackup, detail));
        }
    }
    let are_listed = async || {
        if limits.keys().all(|one| node.limit_of(*one).is_some()) { Ok(()) } else { Err(()) }
    };
    let until = node.now() + SPREAD_TIME_MAX;
    let retry = Retry { is_temporary: |()| true, pause: SPREAD_PAUSE, until };
    let _ = retry.run(&*node, are_listed).await;
    Ok(())
}

fn block_problem(error: BlockError) -> Problem {
    Problem::new(ErrorCode::BadBackup, error.to_string())
}

/// The blocks in the body of a request, and the memory for loading them.
pub(super) struct Upload {
    reader: BlockReader,
    space: Permit,
    buffered_bytes: usize,
}

impl Upload {
    pub(super) fn new(request: &HttpRequest<'_>, reader: BlockReader) -> Upload {
        Upload { reader, space: request.server.unread.restore_blocks.charge(0), buffered_bytes: 0 }
    }

    pub(super) async fn next_block(
        &mut self,
        request: &HttpRequest<'_>,
        body: &mut RequestBody,
    ) -> Result<Option<Block>, Problem> {
        let server = request.server;
        let caller = request.caller.as_ref().ok_or_else(forbidden)?;
        loop {
            if let Some((block, bytes)) = self.reader.next_block().map_err(block_problem)? {
                self.buffered_bytes -= bytes.len();
                if !caller.is_still_admin(&*server.backend) {
                    return Err(forbidden());
                }
                return Ok(Some(block));
            }
            let now_ms = server.connections.now_ms.get();
            let Some(piece) = body.read_piece(request.connection, now_ms).await? else {
                return Ok(None);
            };
            request.connection.presence.note_input(request.gateway().now());
            server.metrics.count_bytes_in(piece.len() as u64);
            self.buffered_bytes += piece.len();
            // The reader keeps its largest buffer.
            if !self.space.resize(self.space.bytes().max(RESTORE_COPIES * self.buffered_bytes)) {
                return Err(too_many_blocks());
            }
            self.reader.push(&piece);
        }
    }
}
