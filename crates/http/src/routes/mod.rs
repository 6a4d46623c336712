//! One function per route. It parses the request, executes it and builds the response.

mod admin;
mod archive;
mod backup;
mod batch;
mod cluster;
mod collection;
mod dashboard;
mod databases;
mod delete_range;
mod functions;
mod indexes;
pub mod join;
mod join_tokens;
mod monitoring;
mod openapi;
mod read;
mod rows;
mod scan;
mod stats;
mod transaction;
mod users;
mod watch;
mod write;

pub(super) use dashboard::DashboardFile;
pub(super) use indexes::SEARCH_PARAMETERS;
pub use join_tokens::join_tokens_json;

pub(super) use watch::parse_filter;

use crate::request::HttpRequest;
use crate::request_body::RequestBody;
use crate::response::{Response, problem_of};
use crate::route::Route;
use flotilla_api::{ErrorCode, Problem};
use flotilla_feed::FeedError;
use flotilla_types::WriteRefusal;

/// Calls the function of `route`. Rare routes are boxed, which keeps the future of requests for one
/// key small.
pub(super) async fn respond(
    route: Route<'_>,
    request: &HttpRequest<'_>,
    body: &mut RequestBody,
) -> Result<Response, Problem> {
    match route {
        Route::KvGet(key) if let Some(time) = request.query.wait()? => {
            Box::pin(watch::get_after_change(request, key, time)).await
        }
        Route::KvGet(key) => read::get(request, key).await,
        Route::KvPut(key) => write::put(request, key, body).await,
        Route::KvDelete(key) => write::delete(request, key).await,
        Route::KvIncrement(key) => write::increment(request, key, body).await,
        Route::Scan => Box::pin(scan::scan(request)).await,
        Route::DeleteRange => Box::pin(delete_range::delete_range(request)).await,
        Route::Libraries => Box::pin(functions::list(request)).await,
        Route::LibraryGet(name) => Box::pin(functions::get(request, name)).await,
        Route::LibraryPut(name) => Box::pin(functions::put(request, name, body)).await,
        Route::LibraryDelete(name) => Box::pin(functions::delete(request, name)).await,
        Route::Indexes => Box::pin(indexes::list(request)).await,
        Route::IndexGet(name) => Box::pin(indexes::get(request, name)).await,
        Route::IndexPut(name) => Box::pin(indexes::put(request, name, body)).await,
        Route::IndexDelete(name) => Box::pin(indexes::delete(request, name)).await,
        Route::IndexAlter(name) => Box::pin(indexes::add_fields(request, name, body)).await,
        Route::AliasPut(name) => Box::pin(indexes::aliases::put(request, name, body)).await,
        Route::AliasDelete(name) => Box::pin(indexes::aliases::delete(request, name)).await,
        Route::Search(name) => Box::pin(indexes::search(request, name)).await,
        Route::SearchWithBody(name) => {
            Box::pin(indexes::search_with_body(request, name, body)).await
        }
        Route::Batch => Box::pin(batch::batch(request, body)).await,
        Route::Transaction => Box::pin(transaction::transaction(request, body)).await,
        Route::Watch => Box::pin(watch::watch(request)).await,
        Route::Backup
        | Route::BackupRecord
        | Route::Restore
        | Route::RestoreProgress
        | Route::Databases
        | Route::DatabaseSet(_)
        | Route::Users
        | Route::UserCreate
            if let Err(problem) = archive::check_cluster(request) =>
        {
            Err(problem)
        }
        Route::Backup => Box::pin(backup::backup(request)).await,
        Route::BackupRecord => Box::pin(admin::record_backup(request)).await,
        Route::RestoreProgress => Box::pin(archive::progress(request)).await,
        Route::Restore => Box::pin(backup::restore(request, body)).await,
        Route::Cluster => Box::pin(cluster::status(request)).await,
        Route::Locate(key) => cluster::locate(request, key),
        Route::Join => Box::pin(join::join(request, body)).await,
        Route::JoinTokens => Ok(join_tokens::list(request)),
        Route::JoinTokenCreate => Box::pin(join_tokens::create(request)).await,
        Route::NodeRemove(name) => Box::pin(admin::remove_node(request, name)).await,
        Route::NodeDrain(name) => Box::pin(admin::drain_node(request, name)).await,
        Route::ShardLeader(id) => Box::pin(admin::move_leader(request, id)).await,
        Route::ShardSplit(id) => Box::pin(admin::split_shard(request, id)).await,
        Route::ShardMerge(id) => Box::pin(admin::merge_shards(request, id)).await,
        Route::RequestShards => Box::pin(admin::request_shards(request)).await,
        Route::AvoidSlowNodes => Box::pin(admin::avoid_slow_nodes(request)).await,
        Route::SetReplicas => Box::pin(admin::set_replicas(request)).await,
        Route::SetShards => Box::pin(admin::set_shards(request)).await,
        Route::HotKeys => Box::pin(cluster::hot_keys(request)).await,
        Route::PreferLeaders => Box::pin(admin::prefer_leaders(request)).await,
        Route::Rebalance => Box::pin(admin::rebalance(request)).await,
        Route::Recover => Box::pin(admin::recover(request)).await,
        Route::AuthorityRotate => Box::pin(admin::rotate_authority(request)).await,
        Route::Upgrade => Box::pin(admin::finish_upgrade(request)).await,
        Route::Databases => databases::list(request),
        Route::DatabaseSet(number) => Box::pin(databases::set(request, number)).await,
        Route::UserUpdate(name) => Box::pin(users::update(request, name, body)).await,
        Route::Users => users::list(request),
        Route::Rights => Ok(users::own_rights(request)),
        Route::UserCreate => Box::pin(users::create(request, body)).await,
        Route::UserRotate(name) => Box::pin(users::rotate(request, name, body)).await,
        Route::UserPasswords(name) => Box::pin(users::set_passwords(request, name, body)).await,
        Route::UserImport => Box::pin(users::import(request, body)).await,
        Route::UserDelete(name) => Box::pin(users::delete(request, name)).await,
        Route::Stats => Box::pin(stats::get(request)).await,
        Route::Livez => Ok(monitoring::livez()),
        Route::Readyz => monitoring::readyz(request.server),
        Route::Metrics => Ok(Box::pin(monitoring::metrics(request)).await),
        Route::Authority => monitoring::authorities(request.server),
        Route::OpenApi => openapi::document(request),
        Route::Dashboard(file) => file.response(),
        Route::WrongMethod(allow) => {
            let problem = Problem::new(
                ErrorCode::MethodNotAllowed,
                format!("this path takes {allow}, not {}", request.method()),
            );
            Ok(Response { allow: Some(allow), ..Response::problem(&problem) })
        }
        Route::Unknown => {
            Err(Problem::new(ErrorCode::NoRoute, "unknown path: /openapi.json lists all routes"))
        }
    }
}

pub(super) fn not_built(part: &str) -> Problem {
    Problem::new(ErrorCode::NotBuilt, format!("{part} is not supported"))
}

fn feed_problem(error: FeedError) -> Problem {
    let code = match error {
        FeedError::Failed(failure) => return problem_of(failure),
        FeedError::Expired => ErrorCode::Compacted,
        FeedError::NotEmpty(_) | FeedError::AlreadyRestored => ErrorCode::NotEmpty,
        FeedError::Invalid(_) => ErrorCode::BadBackup,
    };
    Problem::new(code, error.to_string())
}

fn condition_problem() -> Problem {
    Problem::new(ErrorCode::ConditionFailed, "the key does not have the required version")
}

fn refusal_problem(refusal: WriteRefusal) -> Problem {
    match refusal {
        WriteRefusal::WrongType => Problem::new(
            ErrorCode::WrongType,
            "the key is a collection or a document, not a string",
        ),
        WriteRefusal::NotAnInteger => {
            Problem::new(ErrorCode::NotAnInteger, "the value is not a 64-bit decimal integer")
        }
        WriteRefusal::Overflow => Problem::new(
            ErrorCode::IncrementOverflow,
            "the sum does not fit into a signed 64-bit integer",
        ),
        WriteRefusal::IdReused => Problem::new(
            ErrorCode::IdempotencyKeyReused,
            "another request used this Idempotency-Key",
        ),
        WriteRefusal::NotAFloat
        | WriteRefusal::NotFinite
        | WriteRefusal::TooLong
        | WriteRefusal::TooManyRewrites => {
            Problem::new(ErrorCode::Internal, "the node answered a Redis command: this is a bug")
        }
        WriteRefusal::TableFull => {
            let detail = "the key's shard cannot remember more requests with an Idempotency-Key";
            Problem::new(ErrorCode::IdempotencyTableFull, detail)
        }
    }
}
