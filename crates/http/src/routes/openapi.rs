//! `GET /openapi.json`: the OpenAPI document, with an `ETag` of its content.

use super::read;
use crate::request::HttpRequest;
use crate::response::Response;
use bytes::Bytes;
use flotilla_api::{OPENAPI, Problem};
use flotilla_gateway::requests::{Found, Row};
use flotilla_types::{Tag, Version};
use hyper::StatusCode;

pub(super) fn document(request: &HttpRequest<'_>) -> Result<Response, Problem> {
    let version = Version(u64::from(crc32c::crc32c(OPENAPI.as_bytes())));
    let document = Row {
        version,
        tag: Tag::STRING,
        value: Bytes::from_static(OPENAPI.as_bytes()),
        expires_at: None,
    };
    let response =
        read::response(Found { row: Some(document), lag_ms: None }, &request.condition()?);
    Ok(match response.status {
        StatusCode::OK => Response { content_type: Some("application/json"), ..response },
        _ => response,
    })
}

#[cfg(test)]
mod tests {
    use super::super::dashboard::DashboardFile;
    use super::*;
    use crate::route::Route;
    use serde_json::{Map, Value};
    use std::collections::BTreeSet;

    const METHODS: [&str; 8] =
        ["get", "head", "put", "delete", "post", "options", "patch", "trace"];

    fn paths() -> Map<String, Value> {
        let document: Value = serde_json::from_str(OPENAPI).expect("JSON");
        document["paths"].as_object().expect("paths").clone()
    }

    fn route<'a>(method: &str, path: &'a str) -> Route<'a> {
        Route::of(&method.to_uppercase().parse().expect("a method"), path)
    }

    /// Enumerates the routes. The match makes sure that a new route is added here, and so must be
    /// documented.
    fn after(route: Route<'_>) -> Option<Route<'static>> {
        Some(match route {
            Route::KvGet(_) => Route::KvPut("x"),
            Route::KvPut(_) => Route::KvDelete("x"),
            Route::KvDelete(_) => Route::KvIncrement("x"),
            Route::KvIncrement(_) => Route::Scan,
            Route::Scan => Route::DeleteRange,
            Route::DeleteRange => Route::Batch,
            Route::Batch => Route::Transaction,
            Route::Transaction => Route::Libraries,
            Route::Libraries => Route::LibraryGet("x"),
            Route::LibraryGet(_) => Route::LibraryPut("x"),
            Route::LibraryPut(_) => Route::LibraryDelete("x"),
            Route::LibraryDelete(_) => Route::Indexes,
            Route::Indexes => Route::IndexGet("x"),
            Route::IndexGet(_) => Route::IndexPut("x"),
            Route::IndexPut(_) => Route::IndexDelete("x"),
            Route::IndexDelete(_) => Route::IndexAlter("x"),
            Route::IndexAlter(_) => Route::AliasPut("x"),
            Route::AliasPut(_) => Route::AliasDelete("x"),
            Route::AliasDelete(_) => Route::Search("x"),
            Route::Search(_) => Route::SearchWithBody("x"),
            Route::SearchWithBody(_) => Route::Watch,
            Route::Watch => Route::Backup,
            Route::Backup => Route::BackupRecord,
            Route::BackupRecord => Route::Restore,
            Route::Restore => Route::RestoreProgress,
            Route::RestoreProgress => Route::Cluster,
            Route::Cluster => Route::Join,
            Route::Join => Route::JoinTokens,
            Route::JoinTokens => Route::JoinTokenCreate,
            Route::JoinTokenCreate => Route::NodeRemove("x"),
            Route::NodeRemove(_) => Route::NodeDrain("x"),
            Route::NodeDrain(_) => Route::ShardLeader("x"),
            Route::ShardLeader(_) => Route::ShardSplit("x"),
            Route::ShardSplit(_) => Route::ShardMerge("x"),
            Route::ShardMerge(_) => Route::RequestShards,
            Route::RequestShards => Route::Rebalance,
            Route::Rebalance => Route::AvoidSlowNodes,
            Route::AvoidSlowNodes => Route::PreferLeaders,
            Route::PreferLeaders => Route::SetReplicas,
            Route::SetReplicas => Route::SetShards,
            Route::SetShards => Route::HotKeys,
            Route::HotKeys => Route::Recover,
            Route::Recover => Route::AuthorityRotate,
            Route::AuthorityRotate => Route::Upgrade,
            Route::Upgrade => Route::Locate("x"),
            Route::Locate(_) => Route::Users,
            Route::Users => Route::UserCreate,
            Route::UserCreate => Route::UserUpdate("x"),
            Route::UserUpdate(_) => Route::Databases,
            Route::Databases => Route::DatabaseSet("x"),
            Route::DatabaseSet(_) => Route::UserRotate("x"),
            Route::UserRotate(_) => Route::UserPasswords("x"),
            Route::UserPasswords(_) => Route::UserImport,
            Route::UserImport => Route::UserDelete("x"),
            Route::UserDelete(_) => Route::Rights,
            Route::Rights => Route::Stats,
            Route::Stats => Route::Livez,
            Route::Livez => Route::Readyz,
            Route::Readyz => Route::Metrics,
            Route::Metrics => Route::Authority,
            Route::Authority => Route::OpenApi,
            Route::OpenApi => Route::Dashboard(DashboardFile::Page),
            Route::Dashboard(DashboardFile::Page) => Route::Dashboard(DashboardFile::Script),
            Route::Dashboard(DashboardFile::Script) => Route::Dashboard(DashboardFile::Module("x")),
            Route::Dashboard(DashboardFile::Module(_)) => Route::Dashboard(DashboardFile::Style),
            Route::Dashboard(DashboardFile::Style) | Route::WrongMethod(_) | Route::Unknown => {
                return None;
            }
        })
    }

    #[test]
    fn document_has_exactly_the_routes() {
        let mut documented = Vec::new();
        for (template, item) in paths() {
            let path = template
                .replace("{key}", "x")
                .replace("{name}", "x")
                .replace("{shard}", "x")
                .replace("{library}", "x")
                .replace("{index}", "x")
                .replace("{alias}", "x")
                .replace("{module}", "x")
                .replace("{number}", "x")
                .replace("{user}", "x");
            let methods: BTreeSet<&str> =
                METHODS.into_iter().filter(|method| item.get(method).is_some()).collect();
            for method in METHODS {
                let route = route(method, &path);
                if item.get(method).is_none() {
                    // A key may end in `/incr`. The other methods of this path belong to
                    // `/v1/kv/{key}`.
                    let of_other_path = template.ends_with("/incr")
                        && matches!(route, Route::KvGet(_) | Route::KvPut(_) | Route::KvDelete(_));
                    let Route::WrongMethod(allow) = route else {
                        assert!(
                            of_other_path,
                            "{method} {template} is {route:?} and not documented"
                        );
                        continue;
                    };
                    let allow: BTreeSet<String> =
                        allow.split(", ").map(str::to_lowercase).collect();
                    assert!(
                        methods.iter().all(|method| allow.contains(*method)),
                        "{template}: {methods:?} are not {allow:?}"
                    );
                    continue;
                };

                assert!(
                    !matches!(route, Route::WrongMethod(_) | Route::Unknown),
                    "{method} {template} is {route:?}"
                );
                documented.push(format!("{route:?}"));
            }
        }
        let mut next = Some(Route::KvGet("x"));
        while let Some(route) = next {
            assert!(documented.contains(&format!("{route:?}")), "{route:?} is not documented");
            next = after(route);
        }
    }

    #[test]
    fn document_has_exactly_the_parameters() {
        for (template, item) in paths() {
            let path = template
                .replace("{key}", "x")
                .replace("{name}", "x")
                .replace("{shard}", "x")
                .replace("{library}", "x")
                .replace("{index}", "x")
                .replace("{alias}", "x")
                .replace("{module}", "x")
                .replace("{number}", "x")
                .replace("{user}", "x");
            for method in METHODS {
                let Some(operation) = item.get(method) else { continue };
                let named = operation["parameters"].as_array().into_iter().flatten();
                let named = named.map(|parameter| {
                    parameter["$ref"]
                        .as_str()
                        .expect("a reference")
                        .rsplit('/')
                        .next()
                        .expect("a name")
                });
                let headers = ["if_match", "if_none_match", "idempotency_key", "last_event_id"];
                let named: BTreeSet<&str> = named
                    .filter(|name| !headers.contains(name))
                    .map(|name| name.trim_start_matches("watched_").trim_start_matches("item_"))
                    .map(|name| name.trim_start_matches("archive_").trim_start_matches("database_"))
                    .map(|name| name.trim_start_matches("replicas_").trim_start_matches("shards_"))
                    .map(|name| name.trim_start_matches("search_").trim_start_matches("acl_"))
                    .collect();
                let taken: BTreeSet<&str> = route(method, &path)
                    .parameters()
                    .expect("documented routes have parameters")
                    .iter()
                    .copied()
                    .collect();
                assert_eq!(named, taken, "{method} {template}");
            }
        }
    }
}
