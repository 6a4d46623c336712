//! The routes of operators: drain and remove nodes, move leaders, split and merge shards,
//! rebalance, record a backup, recover, rotate the certificate authority, finish an upgrade.

use crate::request::HttpRequest;
use crate::response::Response;
use flotilla_api::http::{MOVE_RATE_MIN, decode_segment, parse_move_rate};
use flotilla_api::{ErrorCode, Problem};
use flotilla_gateway::requests;
use flotilla_protocol::admin::{
    AdminAction, AdminReply, AdminRequest, AdminStatus, REPLICA_COUNTS, RemovalMode,
};
use flotilla_types::{ByteSize, SLOT_COUNT, Timestamp};
use hyper::StatusCode;
use std::str::FromStr;
use std::time::UNIX_EPOCH;

const PREFERRED_NAMES_MAX: usize = 16;

/// `DELETE /v1/cluster/nodes/{name}`
pub(super) async fn remove_node(
    request: &HttpRequest<'_>,
    name: &str,
) -> Result<Response, Problem> {
    let mode = match (is_set(request, "force")?, is_set(request, "allow_degraded")?) {
        (true, _) => RemovalMode::Force,
        (false, true) => RemovalMode::AllowDegraded,
        (false, false) => RemovalMode::Safe,
    };
    run(request, AdminAction::Remove { node: decode_segment(name)?, mode }).await
}

/// `POST /v1/cluster/nodes/{name}/drain`
pub(super) async fn drain_node(request: &HttpRequest<'_>, name: &str) -> Result<Response, Problem> {
    let node = decode_segment(name)?;
    let action = if is_set(request, "undo")? {
        AdminAction::Undrain { node }
    } else {
        AdminAction::Drain { node }
    };
    run(request, action).await
}

/// `POST /v1/shards/{id}/leader`
pub(super) async fn move_leader(request: &HttpRequest<'_>, id: &str) -> Result<Response, Problem> {
    let to = request.query.text("to")?.map(str::to_owned);
    run(request, AdminAction::MoveLeader { shard: parse_shard(id)?, to }).await
}

/// `POST /v1/shards/{id}/split`
pub(super) async fn split_shard(request: &HttpRequest<'_>, id: &str) -> Result<Response, Problem> {
    let slot = request.query.text("slot")?.map(|slot| parse_number("slot", slot)).transpose()?;
    run(request, AdminAction::Split { shard: parse_shard(id)?, slot }).await
}

/// `POST /v1/shards/{id}/merge`
pub(super) async fn merge_shards(request: &HttpRequest<'_>, id: &str) -> Result<Response, Problem> {
    let shards = [parse_shard(id)?, parse_shard(required(request, "with")?)?];
    run(request, AdminAction::Merge { shards }).await
}

/// `POST /v1/cluster/split`
pub(super) async fn request_shards(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    let total = parse_number("total", required(request, "total")?)?;
    run(request, AdminAction::RequestShards { total }).await
}

/// `POST /v1/cluster/rebalance`
pub(super) async fn rebalance(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    let rate = rate_of(request)?;
    let paused = request.query.switch("paused")?;
    run(request, AdminAction::SetRebalancing { paused, bytes_per_second: rate.map(|rate| rate.0) })
        .await
}

/// `POST /v1/cluster/avoid-slow-nodes`
pub(super) async fn avoid_slow_nodes(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    required(request, "on")?;
    run(request, AdminAction::AvoidSlowNodes { is_on: is_set(request, "on")? }).await
}

/// `POST /v1/cluster/prefer-leaders`
pub(super) async fn prefer_leaders(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    let mut names: Vec<String> = Vec::new();
    for name in required(request, "names")?.split_terminator(',') {
        if names.iter().any(|earlier| earlier == name) {
            let detail = format!("repeated name {name:?}: give it once");
            return Err(Problem::new(ErrorCode::BadParameter, detail));
        }
        if names.len() == PREFERRED_NAMES_MAX {
            let detail = format!("more than {PREFERRED_NAMES_MAX} names: name zones instead");
            return Err(Problem::new(ErrorCode::BadParameter, detail));
        }
        names.push(name.to_owned());
    }
    run(request, AdminAction::PreferLeaders { names }).await
}

/// `POST /v1/cluster/set-replicas`
pub(super) async fn set_replicas(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    let count = parse_number("count", required(request, "count")?)?;
    if !REPLICA_COUNTS.contains(&count) {
        let detail = format!("invalid count {count}: expected 1, 3, 5 or 7");
        return Err(Problem::new(ErrorCode::BadParameter, detail));
    }
    let may_lower = is_set(request, "force")? || is_set(request, "dry_run")?;
    run(request, AdminAction::SetReplicas { count, may_lower }).await
}

/// `POST /v1/cluster/set-shards`
pub(super) async fn set_shards(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    let minimum = parse_number("count", required(request, "count")?)?;
    if !(1..=SLOT_COUNT).contains(&minimum) {
        let detail = format!("invalid count {minimum}: expected 1 to {SLOT_COUNT}");
        return Err(Problem::new(ErrorCode::BadParameter, detail));
    }
    run(request, AdminAction::SetShards { minimum }).await
}

/// `?bytes_per_second=`
pub(super) fn rate_of(request: &HttpRequest<'_>) -> Result<Option<ByteSize>, Problem> {
    let Some(text) = request.query.text("bytes_per_second")? else { return Ok(None) };
    let rate = parse_move_rate(text).map_err(|error| {
        Problem::new(ErrorCode::BadParameter, format!("invalid bytes_per_second: {error}"))
    })?;
    if rate != ByteSize(0) && rate < MOVE_RATE_MIN {
        tracing::warn!("bytes_per_second is only {rate}: copying the data may take days");
    }
    Ok(Some(rate))
}

/// `POST /v1/backup`
pub(super) async fn record_backup(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    let point: u64 = parse_number("restore_point_ms", required(request, "restore_point_ms")?)?;
    if let Some(action) = super::archive::point_note(request, point)? {
        return run(request, action).await;
    }
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
    // Other clocks may be a little ahead.
    if point > now + 600_000 {
        return Err(Problem::new(ErrorCode::BadParameter, "restore_point_ms is in the future"));
    }
    run(request, AdminAction::NoteBackup { point: Timestamp(point.min(now)) }).await
}

/// `POST /v1/cluster/recover`
pub(super) async fn recover(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    run(request, AdminAction::Recover { plan: request.query.text("plan")?.map(str::to_owned) })
        .await
}

/// `POST /v1/cluster/authority`
pub(super) async fn rotate_authority(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    if is_set(request, "finish")? {
        return run(request, AdminAction::RetireAuthority).await;
    }
    let authority = request
        .server
        .backend
        .new_authority()
        .map_err(|error| Problem::new(ErrorCode::Internal, error))?;
    run(request, AdminAction::AddAuthority { authority, is_successor: true }).await
}

/// `POST /v1/cluster/upgrade`
pub(super) async fn finish_upgrade(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    run(request, AdminAction::FinishUpgrade { is_held: is_set(request, "hold")? }).await
}

fn parse_shard(id: &str) -> Result<u32, Problem> {
    let digits = id.trim_prefix('s');
    // `parse` would accept a sign.
    if digits.bytes().all(|byte| byte.is_ascii_digit())
        && let Ok(shard) = digits.parse()
    {
        return Ok(shard);
    }
    Err(Problem::new(ErrorCode::ShardAbsent, format!("invalid shard {id:?}: expected its number")))
}

pub(super) fn parse_number<T: FromStr>(parameter: &str, text: &str) -> Result<T, Problem> {
    text.parse().map_err(|_| {
        Problem::new(
            ErrorCode::BadParameter,
            format!("invalid {parameter} {text:?}: not a number, or too large"),
        )
    })
}

pub(super) fn required<'a>(
    request: &'a HttpRequest<'_>,
    parameter: &str,
) -> Result<&'a str, Problem> {
    request.query.text(parameter)?.ok_or_else(|| {
        Problem::new(ErrorCode::BadParameter, format!("the parameter {parameter} is missing"))
    })
}

pub(super) fn is_set(request: &HttpRequest<'_>, parameter: &str) -> Result<bool, Problem> {
    Ok(request.query.switch(parameter)?.unwrap_or(false))
}

pub(super) async fn run(
    request: &HttpRequest<'_>,
    action: AdminAction,
) -> Result<Response, Problem> {
    let dry_run = is_set(request, "dry_run")?;
    let admin = AdminRequest { action, dry_run, token: request.token() };
    Ok(request.submit(requests::admin(admin))?.await.map_or_else(Response::failure, response))
}

fn response(AdminReply { status, body }: AdminReply) -> Response {
    let refusal = |code: ErrorCode| {
        Response::problem(&Problem::new(code, String::from_utf8_lossy(&body).into_owned()))
    };
    match status {
        AdminStatus::Done => Response::json(StatusCode::OK, body),
        AdminStatus::InProgress => Response::json(StatusCode::ACCEPTED, body),
        AdminStatus::UnknownNode => refusal(ErrorCode::NodeAbsent),
        AdminStatus::UnknownShard => refusal(ErrorCode::ShardAbsent),
        AdminStatus::UnknownUser => refusal(ErrorCode::UserAbsent),
        AdminStatus::NameTaken => refusal(ErrorCode::NameTaken),
        AdminStatus::Unsafe => refusal(ErrorCode::UnsafeStep),
    }
}
