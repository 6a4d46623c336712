//! Finds the route of a request by method and path.

use crate::routes::{DashboardFile, SEARCH_PARAMETERS};
use flotilla_api::http::{BATCH_PARAMETERS, DELETE_RANGE_PARAMETERS, SCAN_PARAMETERS};
use hyper::Method;

/// Keys and names are still percent-encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route<'a> {
    /// `GET` and `HEAD /v1/kv/{key}`
    KvGet(&'a str),
    /// `PUT /v1/kv/{key}`
    KvPut(&'a str),
    /// `DELETE /v1/kv/{key}`
    KvDelete(&'a str),
    /// `POST /v1/kv/{key}/incr`
    KvIncrement(&'a str),
    /// `GET /v1/kv`
    Scan,
    /// `DELETE /v1/kv`
    DeleteRange,
    /// `POST /v1/batch`
    Batch,
    /// `POST /v1/txn`
    Transaction,
    /// `GET /v1/functions`
    Libraries,
    /// `GET /v1/functions/{library}`
    LibraryGet(&'a str),
    /// `PUT /v1/functions/{library}`
    LibraryPut(&'a str),
    /// `DELETE /v1/functions/{library}`
    LibraryDelete(&'a str),
    /// `GET /v1/indexes`
    Indexes,
    /// `GET /v1/indexes/{name}`
    IndexGet(&'a str),
    /// `PUT /v1/indexes/{name}`
    IndexPut(&'a str),
    /// `DELETE /v1/indexes/{name}`
    IndexDelete(&'a str),
    /// `POST /v1/indexes/{name}/fields`
    IndexAlter(&'a str),
    /// `PUT /v1/aliases/{name}`
    AliasPut(&'a str),
    /// `DELETE /v1/aliases/{name}`
    AliasDelete(&'a str),
    /// `GET /v1/indexes/{name}/search`
    Search(&'a str),
    /// `POST /v1/indexes/{name}/search`
    SearchWithBody(&'a str),
    /// `GET /v1/watch`
    Watch,
    /// `GET /v1/backup`
    Backup,
    /// `POST /v1/backup`
    BackupRecord,
    /// `GET /v1/restore`
    RestoreProgress,
    /// `POST /v1/restore`
    Restore,
    /// `GET /v1/cluster`
    Cluster,
    /// `POST /v1/cluster/nodes`
    Join,
    /// `GET /v1/cluster/join-tokens`
    JoinTokens,
    /// `POST /v1/cluster/join-tokens`
    JoinTokenCreate,
    /// `DELETE /v1/cluster/nodes/{name}`
    NodeRemove(&'a str),
    /// `POST /v1/cluster/nodes/{name}/drain`
    NodeDrain(&'a str),
    /// `POST /v1/shards/{id}/leader`
    ShardLeader(&'a str),
    /// `POST /v1/shards/{id}/split`
    ShardSplit(&'a str),
    /// `POST /v1/shards/{id}/merge`
    ShardMerge(&'a str),
    /// `POST /v1/cluster/split`
    RequestShards,
    /// `POST /v1/cluster/rebalance`
    Rebalance,
    /// `POST /v1/cluster/avoid-slow-nodes`
    AvoidSlowNodes,
    /// `POST /v1/cluster/prefer-leaders`
    PreferLeaders,
    /// `POST /v1/cluster/set-replicas`
    SetReplicas,
    /// `POST /v1/cluster/set-shards`
    SetShards,
    /// `GET /v1/cluster/hot-keys`
    HotKeys,
    /// `POST /v1/cluster/recover`
    Recover,
    /// `POST /v1/cluster/authority`
    AuthorityRotate,
    /// `POST /v1/cluster/upgrade`
    Upgrade,
    /// `GET /v1/databases`
    Databases,
    /// `PUT /v1/databases/{number}`
    DatabaseSet(&'a str),
    /// `GET /v1/rights`
    Rights,
    /// `GET /v1/users`
    Users,
    /// `POST /v1/users`
    UserCreate,
    /// `POST /v1/users/{name}/rights`
    UserUpdate(&'a str),
    /// `POST /v1/users/{name}/rotate`
    UserRotate(&'a str),
    /// `POST /v1/users/{name}/passwords`
    UserPasswords(&'a str),
    /// `POST /v1/acl`
    UserImport,
    /// `DELETE /v1/users/{name}`
    UserDelete(&'a str),
    /// `GET /v1/locate/{key}`
    Locate(&'a str),
    /// `GET /v1/stats`
    Stats,
    /// `GET /livez`
    Livez,
    /// `GET /readyz`
    Readyz,
    /// `GET /metrics`
    Metrics,
    /// `GET /ca.pem`
    Authority,
    /// `GET /openapi.json`
    OpenApi,
    /// `GET /` and the files that the page loads.
    Dashboard(DashboardFile<'a>),

    /// With the allowed methods.
    WrongMethod(&'static str),
    Unknown,
}

const INCREMENT: &str = "/incr";

/// The label `route` of metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RouteKind {
    KvGet,
    KvPut,
    KvDelete,
    KvIncrement,
    Scan,
    DeleteRange,
    Batch,
    Transaction,
    Watch,
    Search,
    Cluster,
    Admin,
    Probe,
    Other,
}

impl RouteKind {
    pub(super) const ALL: [RouteKind; 14] = [
        RouteKind::KvGet,
        RouteKind::KvPut,
        RouteKind::KvDelete,
        RouteKind::Scan,
        RouteKind::DeleteRange,
        RouteKind::KvIncrement,
        RouteKind::Batch,
        RouteKind::Transaction,
        RouteKind::Watch,
        RouteKind::Search,
        RouteKind::Cluster,
        RouteKind::Admin,
        RouteKind::Probe,
        RouteKind::Other,
    ];

    pub(super) fn as_str(self) -> &'static str {
        match self {
            RouteKind::KvGet => "kv_get",
            RouteKind::KvPut => "kv_put",
            RouteKind::KvDelete => "kv_delete",
            RouteKind::KvIncrement => "kv_increment",
            RouteKind::Scan => "scan",
            RouteKind::DeleteRange => "delete_range",
            RouteKind::Batch => "batch",
            RouteKind::Transaction => "txn",
            RouteKind::Watch => "watch",
            RouteKind::Search => "search",
            RouteKind::Cluster => "cluster",
            RouteKind::Admin => "admin",
            RouteKind::Probe => "probe",
            RouteKind::Other => "other",
        }
    }
}

impl<'a> Route<'a> {
    pub(super) fn of(method: &Method, path: &'a str) -> Route<'a> {
        let read = method == Method::GET || method == Method::HEAD;
        if let Some(key) = path.strip_prefix("/v1/kv/") {
            return match *method {
                Method::GET | Method::HEAD => Route::KvGet(key),
                Method::PUT => Route::KvPut(key),
                Method::DELETE => Route::KvDelete(key),
                // Keys may end in `/incr`, too. Only with `POST` it is not part of the key.
                Method::POST if key.len() > INCREMENT.len() && key.ends_with(INCREMENT) => {
                    Route::KvIncrement(&key[..key.len() - INCREMENT.len()])
                }
                _ if key.ends_with(INCREMENT) => Route::WrongMethod("GET, HEAD, PUT, DELETE, POST"),
                _ => Route::WrongMethod("GET, HEAD, PUT, DELETE"),
            };
        }
        if let Some(name) = path.strip_prefix("/v1/functions/") {
            return match *method {
                Method::GET | Method::HEAD => Route::LibraryGet(name),
                Method::PUT => Route::LibraryPut(name),
                Method::DELETE => Route::LibraryDelete(name),
                _ => Route::WrongMethod("GET, HEAD, PUT, DELETE"),
            };
        }
        if let Some(rest) = path.strip_prefix("/v1/indexes/") {
            return Route::of_index(method, rest);
        }
        if let Some(name) = path.strip_prefix("/v1/aliases/") {
            return match *method {
                _ if name.is_empty() || name.contains('/') => Route::Unknown,
                Method::PUT => Route::AliasPut(name),
                Method::DELETE => Route::AliasDelete(name),
                _ => Route::WrongMethod("PUT, DELETE"),
            };
        }
        if let Some(key) = path.strip_prefix("/v1/locate/") {
            return if read { Route::Locate(key) } else { Route::WrongMethod("GET, HEAD") };
        }
        let (route, is_method, allow) = match path {
            "/v1/cluster" => (Route::Cluster, read, "GET, HEAD"),
            "/v1/cluster/hot-keys" => (Route::HotKeys, read, "GET, HEAD"),
            "/v1/cluster/set-replicas" => (Route::SetReplicas, method == Method::POST, "POST"),
            "/v1/cluster/set-shards" => (Route::SetShards, method == Method::POST, "POST"),
            "/v1/cluster/nodes" => (Route::Join, method == Method::POST, "POST"),
            "/v1/cluster/join-tokens" if read => (Route::JoinTokens, true, ""),
            "/v1/cluster/join-tokens" => {
                (Route::JoinTokenCreate, method == Method::POST, "GET, HEAD, POST")
            }
            "/v1/cluster/split" => (Route::RequestShards, method == Method::POST, "POST"),
            "/v1/cluster/prefer-leaders" => (Route::PreferLeaders, method == Method::POST, "POST"),
            "/v1/cluster/avoid-slow-nodes" => {
                (Route::AvoidSlowNodes, method == Method::POST, "POST")
            }
            "/v1/cluster/rebalance" => (Route::Rebalance, method == Method::POST, "POST"),
            "/v1/cluster/recover" => (Route::Recover, method == Method::POST, "POST"),
            "/v1/cluster/authority" => (Route::AuthorityRotate, method == Method::POST, "POST"),
            "/v1/cluster/upgrade" => (Route::Upgrade, method == Method::POST, "POST"),
            "/livez" => (Route::Livez, read, "GET, HEAD"),
            "/readyz" => (Route::Readyz, read, "GET, HEAD"),
            "/metrics" => (Route::Metrics, read, "GET, HEAD"),
            "/ca.pem" => (Route::Authority, read, "GET, HEAD"),
            "/openapi.json" => (Route::OpenApi, read, "GET, HEAD"),
            "/" => (Route::Dashboard(DashboardFile::Page), read, "GET, HEAD"),
            "/dashboard.js" => (Route::Dashboard(DashboardFile::Script), read, "GET, HEAD"),
            _ if let Some(name) = path.strip_prefix("/modules/") => {
                (Route::Dashboard(DashboardFile::Module(name)), read, "GET, HEAD")
            }
            "/style.css" => (Route::Dashboard(DashboardFile::Style), read, "GET, HEAD"),
            "/v1/functions" => (Route::Libraries, read, "GET, HEAD"),
            "/v1/indexes" => (Route::Indexes, read, "GET, HEAD"),
            "/v1/databases" => (Route::Databases, read, "GET, HEAD"),
            "/v1/rights" => (Route::Rights, read, "GET, HEAD"),
            "/v1/stats" => (Route::Stats, read, "GET, HEAD"),
            "/v1/kv" if method == Method::DELETE => (Route::DeleteRange, true, ""),
            "/v1/kv" => (Route::Scan, read, "GET, HEAD, DELETE"),
            "/v1/users" if read => (Route::Users, true, ""),
            "/v1/users" => (Route::UserCreate, method == Method::POST, "GET, HEAD, POST"),
            "/v1/acl" => (Route::UserImport, method == Method::POST, "POST"),
            "/v1/batch" => (Route::Batch, method == Method::POST, "POST"),
            "/v1/txn" => (Route::Transaction, method == Method::POST, "POST"),
            "/v1/restore" if read => (Route::RestoreProgress, true, ""),
            "/v1/restore" => (Route::Restore, method == Method::POST, "GET, HEAD, POST"),
            "/v1/watch" => (Route::Watch, read, "GET, HEAD"),
            "/v1/backup" if read => (Route::Backup, true, ""),
            "/v1/backup" => (Route::BackupRecord, method == Method::POST, "GET, HEAD, POST"),
            _ => {
                let Some((route, allow)) = Route::of_named(path) else { return Route::Unknown };
                (route, method == allow, allow)
            }
        };
        if is_method { route } else { Route::WrongMethod(allow) }
    }

    /// A slash in the name of an index must be encoded.
    fn of_index(method: &Method, rest: &'a str) -> Route<'a> {
        let (name, action) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        match (action, method) {
            _ if name.is_empty() => Route::Unknown,
            ("", &Method::GET | &Method::HEAD) => Route::IndexGet(name),
            ("", &Method::PUT) => Route::IndexPut(name),
            ("", &Method::DELETE) => Route::IndexDelete(name),
            ("", _) => Route::WrongMethod("GET, HEAD, PUT, DELETE"),
            ("/fields", &Method::POST) => Route::IndexAlter(name),
            ("/fields", _) => Route::WrongMethod("POST"),
            ("/search", &Method::GET | &Method::HEAD) => Route::Search(name),
            ("/search", &Method::POST) => Route::SearchWithBody(name),
            ("/search", _) => Route::WrongMethod("GET, HEAD, POST"),
            _ => Route::Unknown,
        }
    }

    /// The route of a path that names a node, a database, a user or a shard, with its only method.
    fn of_named(path: &'a str) -> Option<(Route<'a>, &'static str)> {
        const NODES: &str = "/v1/cluster/nodes/";
        const USERS: &str = "/v1/users/";
        const SHARDS: &str = "/v1/shards/";
        const DATABASES: &str = "/v1/databases/";
        let prefix = [NODES, DATABASES, USERS, SHARDS]
            .into_iter()
            .find(|prefix| path.starts_with(prefix))?;
        let rest = &path[prefix.len()..];
        let (name, action) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        if name.is_empty() {
            return None;
        }
        match (prefix, action) {
            (NODES, "") => Some((Route::NodeRemove(name), "DELETE")),
            (NODES, "/drain") => Some((Route::NodeDrain(name), "POST")),
            (USERS, "") => Some((Route::UserDelete(name), "DELETE")),
            (DATABASES, "") => Some((Route::DatabaseSet(name), "PUT")),
            (USERS, "/rights") => Some((Route::UserUpdate(name), "POST")),
            (USERS, "/rotate") => Some((Route::UserRotate(name), "POST")),
            (USERS, "/passwords") => Some((Route::UserPasswords(name), "POST")),
            (SHARDS, "/leader") => Some((Route::ShardLeader(name), "POST")),
            (SHARDS, "/split") => Some((Route::ShardSplit(name), "POST")),
            (SHARDS, "/merge") => Some((Route::ShardMerge(name), "POST")),
            _ => None,
        }
    }

    /// Whether everyone may use the route, whatever credentials they send.
    pub(super) fn is_public(self) -> bool {
        matches!(
            self,
            Route::Livez
                | Route::Readyz
                | Route::Authority
                | Route::OpenApi
                | Route::Dashboard(_)
                | Route::WrongMethod(_)
                | Route::Unknown
        )
    }

    /// Whether the request changes the cluster.
    pub(super) fn is_administrative(self) -> bool {
        self.kind() == RouteKind::Admin
            && !matches!(self, Route::JoinTokens | Route::Users | Route::RestoreProgress)
            || self == Route::Join
    }

    pub(super) fn kind(self) -> RouteKind {
        match self {
            Route::KvGet(_) => RouteKind::KvGet,
            Route::KvPut(_) => RouteKind::KvPut,
            Route::KvDelete(_) => RouteKind::KvDelete,
            Route::KvIncrement(_) => RouteKind::KvIncrement,
            Route::Scan => RouteKind::Scan,
            Route::DeleteRange => RouteKind::DeleteRange,
            Route::Libraries | Route::LibraryGet(_) => RouteKind::Other,
            Route::LibraryPut(_) | Route::LibraryDelete(_) => RouteKind::Admin,
            Route::Indexes | Route::IndexGet(_) | Route::Search(_) | Route::SearchWithBody(_) => {
                RouteKind::Search
            }
            Route::IndexPut(_)
            | Route::IndexDelete(_)
            | Route::IndexAlter(_)
            | Route::AliasPut(_)
            | Route::AliasDelete(_) => RouteKind::Admin,
            Route::Batch => RouteKind::Batch,
            Route::Transaction => RouteKind::Transaction,
            Route::Watch => RouteKind::Watch,
            Route::Backup | Route::BackupRecord | Route::RestoreProgress | Route::Restore => {
                RouteKind::Admin
            }
            Route::Cluster
            | Route::HotKeys
            | Route::Join
            | Route::Locate(_)
            | Route::Databases
            | Route::Rights
            | Route::Stats => RouteKind::Cluster,
            Route::NodeRemove(_)
            | Route::NodeDrain(_)
            | Route::ShardLeader(_)
            | Route::Rebalance
            | Route::AvoidSlowNodes
            | Route::PreferLeaders
            | Route::SetReplicas
            | Route::SetShards
            | Route::Recover
            | Route::ShardSplit(_)
            | Route::ShardMerge(_)
            | Route::RequestShards
            | Route::JoinTokens
            | Route::JoinTokenCreate
            | Route::AuthorityRotate
            | Route::Upgrade
            | Route::Users
            | Route::UserCreate
            | Route::UserRotate(_)
            | Route::UserPasswords(_)
            | Route::UserImport
            | Route::UserUpdate(_)
            | Route::DatabaseSet(_)
            | Route::UserDelete(_) => RouteKind::Admin,
            Route::Livez
            | Route::Readyz
            | Route::Metrics
            | Route::Authority
            | Route::OpenApi
            | Route::Dashboard(_) => RouteKind::Probe,
            Route::WrongMethod(_) | Route::Unknown => RouteKind::Other,
        }
    }

    /// The allowed query parameters; `None` if they are not checked.
    pub(super) fn parameters(self) -> Option<&'static [&'static str]> {
        match self {
            Route::KvGet(_) => {
                Some(&["timeout", "consistency", "wait", "db", "limit", "cursor", "groups", "rows"])
            }
            Route::Watch => {
                Some(&["timeout", "key", "prefix", "initial", "keys_only", "from", "db"])
            }
            Route::Backup => Some(&["timeout", "bytes_per_second", "from", "record", "interval"]),
            Route::BackupRecord => Some(&[
                "timeout",
                "restore_point_ms",
                "role",
                "late_after_ms",
                "file",
                "keys",
                "internal_keys",
                "position",
                "name",
                "base_ms",
                "warning",
            ]),
            Route::Restore => {
                Some(&["timeout", "restore", "file", "previous", "checksum", "blocks", "last"])
            }
            Route::Users => Some(&["timeout", "hashes"]),
            Route::KvPut(_) => Some(&["timeout", "ttl", "type", "db"]),
            Route::KvIncrement(_) => Some(&["timeout", "by", "db"]),
            Route::Scan => Some(SCAN_PARAMETERS),
            Route::Libraries | Route::LibraryGet(_) | Route::LibraryDelete(_) => Some(&["timeout"]),
            Route::LibraryPut(_) => Some(&["timeout", "replace"]),
            Route::Search(_) => Some(SEARCH_PARAMETERS),
            Route::Indexes
            | Route::IndexGet(_)
            | Route::IndexPut(_)
            | Route::IndexDelete(_)
            | Route::IndexAlter(_)
            | Route::AliasPut(_)
            | Route::AliasDelete(_)
            | Route::SearchWithBody(_) => Some(&["timeout", "db"]),
            Route::DeleteRange => Some(DELETE_RANGE_PARAMETERS),
            Route::Batch | Route::Transaction => Some(BATCH_PARAMETERS),
            Route::NodeRemove(_) => Some(&["timeout", "force", "allow_degraded", "dry_run"]),
            Route::NodeDrain(_) => Some(&["timeout", "undo", "dry_run"]),
            Route::ShardLeader(_) => Some(&["timeout", "to", "dry_run"]),
            Route::ShardSplit(_) => Some(&["timeout", "slot", "dry_run"]),
            Route::ShardMerge(_) => Some(&["timeout", "with", "dry_run"]),
            Route::RequestShards => Some(&["timeout", "total", "dry_run"]),
            Route::AvoidSlowNodes => Some(&["timeout", "on"]),
            Route::SetReplicas => Some(&["timeout", "count", "force", "dry_run"]),
            Route::SetShards => Some(&["timeout", "count", "dry_run"]),
            Route::PreferLeaders => Some(&["timeout", "names"]),
            Route::Rebalance => Some(&["timeout", "paused", "bytes_per_second", "dry_run"]),
            Route::Recover => Some(&["timeout", "plan", "dry_run"]),
            Route::AuthorityRotate => Some(&["timeout", "finish"]),
            Route::Upgrade => Some(&["timeout", "hold"]),
            Route::Cluster => Some(&["timeout", "consistency"]),
            Route::UserRotate(_) | Route::UserPasswords(_) => Some(&["timeout", "now"]),
            Route::UserImport => Some(&["timeout", "replace"]),
            Route::JoinTokenCreate => Some(&["timeout", "expires", "rotate", "nodes"]),
            Route::KvDelete(_) | Route::Locate(_) => Some(&["timeout", "db"]),
            Route::Databases | Route::UserUpdate(_) | Route::Join => Some(&["timeout"]),
            Route::DatabaseSet(_) => Some(&["timeout", "bytes_max", "cache", "force"]),
            Route::Stats => Some(&["timeout", "counts"]),
            Route::Rights => Some(&[]),
            Route::JoinTokens
            | Route::HotKeys
            | Route::RestoreProgress
            | Route::UserCreate
            | Route::UserDelete(_) => Some(&["timeout"]),
            Route::Livez
            | Route::Readyz
            | Route::Metrics
            | Route::Authority
            | Route::OpenApi
            | Route::Dashboard(_) => Some(&[]),
            Route::WrongMethod(_) | Route::Unknown => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route<'a>(method: &str, path: &'a str) -> Route<'a> {
        Route::of(&method.parse().expect("a method"), path)
    }

    #[test]
    fn routes_are_found_by_method_and_path() {
        assert_eq!(route("GET", "/v1/kv/a/b"), Route::KvGet("a/b"));
        assert_eq!(route("HEAD", "/v1/kv/a"), Route::KvGet("a"));
        assert_eq!(route("PUT", "/v1/kv/a/incr"), Route::KvPut("a/incr"), "a key may end in /incr");
        assert_eq!(
            route("DELETE", "/v1/kv/"),
            Route::KvDelete(""),
            "decoding refuses the empty key"
        );
        assert_eq!(route("GET", "/v1/kv"), Route::Scan);
        assert_eq!(route("DELETE", "/v1/kv"), Route::DeleteRange);
        assert_eq!(route("POST", "/v1/kv/a/b/incr"), Route::KvIncrement("a/b"));
        assert_eq!(route("POST", "/v1/kv/a/incr/incr"), Route::KvIncrement("a/incr"));
        assert_eq!(route("POST", "/v1/batch"), Route::Batch);
        assert_eq!(route("POST", "/v1/cluster/nodes"), Route::Join);
        assert_eq!(route("DELETE", "/v1/cluster/nodes/n1"), Route::NodeRemove("n1"));
        assert_eq!(route("POST", "/v1/cluster/nodes/n1/drain"), Route::NodeDrain("n1"));
        assert_eq!(route("POST", "/v1/shards/3/leader"), Route::ShardLeader("3"));
        assert_eq!(route("POST", "/v1/cluster/rebalance"), Route::Rebalance);
        assert_eq!(route("POST", "/v1/cluster/recover"), Route::Recover);
        assert_eq!(route("GET", "/v1/locate/x/y"), Route::Locate("x/y"));
        assert_eq!(
            (route("GET", "/v1/users"), route("POST", "/v1/users")),
            (Route::Users, Route::UserCreate)
        );
        assert_eq!(route("DELETE", "/v1/users/shop"), Route::UserDelete("shop"));
        assert_eq!(route("POST", "/v1/users/shop/rotate"), Route::UserRotate("shop"));
    }

    #[test]
    fn other_methods_and_paths_have_no_route() {
        assert_eq!(route("POST", "/v1/kv/a"), Route::WrongMethod("GET, HEAD, PUT, DELETE"));
        assert_eq!(
            route("PATCH", "/v1/kv/a/incr"),
            Route::WrongMethod("GET, HEAD, PUT, DELETE, POST")
        );
        assert_eq!(route("DELETE", "/v1/cluster"), Route::WrongMethod("GET, HEAD"));
        assert_eq!(route("PUT", "/v1/shards/3/leader"), Route::WrongMethod("POST"));
        for path in [
            "",
            "*",
            "/v1",
            "/v1/",
            "/v1/kvx",
            "/v2/kv/a",
            "/x/v1/shards/1/leader",
            "/v1/shards//leader",
            "/v1/cluster/nodes/",
            "/livez/",
        ] {
            assert_eq!(route("GET", path), Route::Unknown, "{path}");
        }
    }
}
