//! A user with rules for commands may use a route only if it may run the Redis commands that have
//! the same effect. Otherwise HTTP would be a way around those rules.

use crate::route::Route;
use flotilla_api::{ErrorCode, Problem};
use flotilla_commands::Command;
use flotilla_types::Rights;

/// HTTP reads and writes keys of all types, with their deadlines.
const READS: &str = "get pttl type hgetall lrange smembers zrange xrange json.get";
const WRITES: &str = "set del pexpire hset rpush sadd zadd xadd json.set";

/// # Errors
/// Names the first command that the user lacks.
pub(super) fn check_equivalents(route: Route<'_>, rights: &Rights) -> Result<(), Problem> {
    let mut needed = equivalents(route, rights).into_iter().flat_map(str::split_ascii_whitespace);
    let is_denied = |name: &&str| {
        let command = Command::named(name.as_bytes()).expect("the lists have only commands");
        !command.is_allowed_by(rights)
    };
    let Some(name) = needed.find(is_denied) else { return Ok(()) };
    let detail = format!(
        "permission denied: this request can do what the Redis command '{name}' does, which this \
         user may not run"
    );
    Err(Problem::new(ErrorCode::Forbidden, detail))
}

fn equivalents(route: Route<'_>, rights: &Rights) -> [&'static str; 3] {
    // The operations of a batch are not known yet.
    let reads = if rights.read.is_empty() { "" } else { READS };
    let writes = if rights.write.is_empty() { "" } else { WRITES };
    let only = match route {
        Route::Scan => return [READS, "scan", ""],
        Route::Watch => return [READS, "scan", "subscribe psubscribe"],
        Route::Batch => return [reads, writes, ""],
        Route::Transaction => return [reads, writes, "watch multi exec"],
        Route::KvGet(_) => READS,
        Route::KvPut(_) => WRITES,
        Route::KvDelete(_) => "del",
        Route::KvIncrement(_) => "incrby",
        Route::DeleteRange => "del flushdb flushall",
        Route::Libraries | Route::LibraryGet(_) => "function|list",
        Route::LibraryPut(_) => "function|load",
        Route::LibraryDelete(_) => "function|delete",
        Route::Indexes => "ft._list ft.info",
        Route::IndexGet(_) => "ft.info",
        Route::IndexPut(_) => "ft.create",
        Route::IndexAlter(_) => "ft.alter",
        Route::AliasPut(_) => "ft.aliasupdate",
        Route::AliasDelete(_) => "ft.aliasdel",
        Route::IndexDelete(_) => "ft.dropindex",
        Route::Search(_) | Route::SearchWithBody(_) => "ft.search",
        Route::Cluster | Route::Locate(_) | Route::Stats | Route::Metrics | Route::Databases => {
            "info"
        }
        // The others are for everyone, for nodes, or only for administrators.
        _ => "",
    };
    [only, "", ""]
}
