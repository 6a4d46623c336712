//! The parts of `/v1/backup` and `/v1/restore` that continuous backups and standbys use.

use super::admin::{is_set, parse_number, required};
use super::backup::Upload;
use super::feed_problem;
use crate::request::HttpRequest;
use crate::request_body::RequestBody;
use crate::response::Response;
use flotilla_api::http::{CLUSTER_HEADER, parse_duration};
use flotilla_api::{ErrorCode, Problem};
use flotilla_feed::{Backup, BlockReader, FileLoad, FileStep, Progress};
use flotilla_protocol::admin::AdminAction;
use flotilla_protocol::status::{ArchiveRole, ArchiveStatus, LoadedPoint, PointStatus};
use flotilla_types::Outcome;
use hyper::StatusCode;
use hyper::header::HeaderName;
use serde_json::json;
use std::time::Duration;

/// The refusal is temporary, because the client's next address may lead to its cluster.
pub(super) fn check_cluster(request: &HttpRequest<'_>) -> Result<(), Problem> {
    let is_own = |id: &[u8]| id == request.gateway().cluster().to_string().as_bytes();
    if request.header(HeaderName::from_static(CLUSTER_HEADER)).all(is_own) {
        return Ok(());
    }
    Err(Problem::new(ErrorCode::NotReady, "this address now belongs to another cluster"))
}

fn number(request: &HttpRequest<'_>, parameter: &str) -> Result<u64, Problem> {
    parse_number(parameter, required(request, parameter)?)
}

/// `GET /v1/backup?interval=`
pub(super) fn interval_of(request: &HttpRequest<'_>) -> Result<Option<Duration>, Problem> {
    let Some(text) = request.query.text("interval")? else { return Ok(None) };
    match parse_duration(text) {
        Ok(interval) if Backup::INTERVALS.contains(&interval) => Ok(Some(interval)),
        _ => Err(Problem::new(ErrorCode::BadParameter, "invalid interval: expected 100ms to 1h")),
    }
}

/// `POST /v1/backup?role=`
pub(super) fn point_note(
    request: &HttpRequest<'_>,
    point_ms: u64,
) -> Result<Option<AdminAction>, Problem> {
    let Some(text) = request.query.text("role")? else { return Ok(None) };
    let role = ArchiveRole::ALL.into_iter().find(|role| role.as_str() == text);
    let role = role.ok_or_else(|| {
        Problem::new(ErrorCode::BadParameter, "invalid role: expected backup or standby")
    })?;
    let point = || {
        let late_after_ms = number(request, "late_after_ms")?;
        Ok::<_, Problem>(PointStatus { point_ms, late_after_ms, loaded: loaded_point(request)? })
    };
    let Some(name) = short_text(request, "name")? else {
        let point = (point_ms > 0).then(point).transpose()?;
        return Ok(Some(AdminAction::NotePoint { role, point }));
    };
    let is_waiting = role == ArchiveRole::Standby && point().is_ok_and(|own| own.late_after_ms > 0);
    if point_ms == 0 && !is_waiting {
        return Ok(Some(AdminAction::ForgetArchive { role, name }));
    }
    if name.is_empty() {
        return Err(Problem::new(ErrorCode::BadParameter, "invalid name: it is empty"));
    }
    let base_ms = request.query.value("base_ms").map(|_| number(request, "base_ms")).transpose()?;
    let warning = short_text(request, "warning")?;
    Ok(Some(AdminAction::NoteArchive(ArchiveStatus {
        role,
        name,
        point: point()?,
        base_ms,
        warning,
    })))
}

fn short_text(request: &HttpRequest<'_>, parameter: &str) -> Result<Option<String>, Problem> {
    let Some(text) = request.query.text(parameter)? else { return Ok(None) };
    let max = ArchiveStatus::TEXT_BYTES_MAX;
    if text.len() <= max && !text.contains(char::is_control) {
        return Ok(Some(text.to_owned()));
    }
    let detail = format!("invalid {parameter}: expected up to {max} bytes of printable text");
    Err(Problem::new(ErrorCode::BadParameter, detail))
}

fn loaded_point(request: &HttpRequest<'_>) -> Result<Option<LoadedPoint>, Problem> {
    if request.query.text("file")?.is_none() {
        return Ok(None);
    }
    Ok(Some(LoadedPoint {
        file: number(request, "file")?,
        keys: number(request, "keys")?,
        internal_keys: number(request, "internal_keys")?,
        position: number(request, "position")?,
    }))
}

/// `GET /v1/restore`
pub(super) async fn progress(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    let reading = Progress::read(request.gateway());
    let progress =
        request.server.until(request.deadline(), reading).await?.map_err(feed_problem)?;
    let document = progress.map(|Progress { restore, began, loaded, touched, checksum, phase }| {
        // The number of a restore is too large for many readers of JSON.
        let restore = restore.to_string();
        json!({
            "restore": restore,
            "began_ms": began.0, "loaded": loaded, "touched": touched, "checksum": checksum,
            "phase": phase.as_str(),
        })
    });
    Ok(Response::json(StatusCode::OK, format!("{}\n", json!(document))))
}

/// `POST /v1/restore?restore=`
pub(super) fn step_of(request: &HttpRequest<'_>) -> Result<Option<FileStep>, Problem> {
    if request.query.text("restore")?.is_none() {
        return Ok(None);
    }
    Ok(Some(FileStep {
        restore: number(request, "restore")?,
        after: number(request, "previous")?,
        file: number(request, "file")?,
        checksum: number(request, "checksum")?,
        is_last: is_set(request, "last")?,
    }))
}

pub(super) async fn load_file(
    request: &HttpRequest<'_>,
    body: &mut RequestBody,
    step: FileStep,
    outcome: &mut Outcome,
) -> Result<Response, Problem> {
    let blocks = number(request, "blocks")?;
    let mut upload = Upload::new(request, BlockReader::for_part());
    // A body that is not a backup must not close the cluster.
    let first = upload.next_block(request, body).await?;
    let first = first.ok_or_else(|| Problem::new(ErrorCode::BadBackup, "the body has no block"))?;
    *outcome = Outcome::Unknown;
    let mut file = FileLoad::begin(request.gateway(), step, blocks).await.map_err(feed_problem)?;
    file.load(first).await.map_err(feed_problem)?;
    while let Some(block) = upload.next_block(request, body).await? {
        file.load(block).await.map_err(feed_problem)?;
    }
    file.finish().await.map_err(feed_problem)?;
    Ok(Response::json(StatusCode::OK, "{}\n"))
}
