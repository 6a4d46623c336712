//! Runs the curl commands of `docs/reference/http-api.md`, and compares all responses with the
//! OpenAPI document.

use super::curl::{CurlCommand, curl_commands};
use super::schema::Document;
use crate::servers::{Server, config, on_one_thread, start};
use std::collections::BTreeSet;

/// Runs a test with a node that is ready.
fn with_server(test: impl AsyncFnOnce(&Server)) {
    on_one_thread(async |directory| {
        let server = start(config(directory.path(), |_| ())).await.expect("a start");
        server.ask_until(200, "GET", "/readyz", "").await;
        test(&server).await;
        server.stop().await;
    });
}

async fn document(server: &Server) -> Document {
    let response = server.send("GET", "/openapi.json", &[], b"").await;
    assert_eq!((response.status, response.header("content-type")), (200, Some("application/json")));
    Document(serde_json::from_slice(&response.body).expect("JSON"))
}

/// `42` stands for the current version of the key.
async fn insert_version(server: &Server, command: &mut CurlCommand) {
    let own_path = command.target.split('?').next().unwrap_or_default().to_owned();
    for header in command.headers.iter_mut().filter(|header| header.ends_with("\"42\"")) {
        let present = server.send("GET", &own_path, &[], b"").await;
        *header = header
            .replace("\"42\"", present.header("etag").expect("an earlier command wrote the key"));
    }
}

#[test]
fn examples_of_the_last_release_keep_their_status() {
    with_server(async |server| {
        let commands = curl_commands(include_str!("examples/0.7.0.txt"));
        assert!(commands.len() > 30);
        for mut command in commands {
            insert_version(server, &mut command).await;
            let headers: Vec<&str> = command.headers.iter().map(String::as_str).collect();
            let response =
                server.send(&command.method, &command.target, &headers, &command.body).await;
            assert_eq!(response.status, command.status, "{command:?}: {response:?}");
        }
    });
}

#[test]
fn curl_commands_have_documented_status() {
    with_server(async |server| {
        let document = document(server).await;
        let mut shown = BTreeSet::new();
        for mut command in curl_commands(include_str!("../../../../docs/reference/http-api.md")) {
            insert_version(server, &mut command).await;
            let headers: Vec<&str> = command.headers.iter().map(String::as_str).collect();
            let response =
                server.send(&command.method, &command.target, &headers, &command.body).await;
            assert_eq!(response.status, command.status, "{command:?}: {response:?}");
            let errors = document.errors(&command.method, &command.target, &response);
            assert!(errors.is_empty(), "{command:?}: {errors:#?}");
            let (template, _) = document
                .operation(&command.method, &command.target)
                .expect("the operation is documented");
            shown.insert(format!("{} {template}", command.method));
            if command.method == "GET" {
                let head = server.send("HEAD", &command.target, &headers, b"").await;
                assert_eq!(
                    (head.status, head.header("etag")),
                    (response.status, response.header("etag")),
                    "{command:?}"
                );
                let errors = document.errors("HEAD", &command.target, &head);
                assert!(errors.is_empty(), "HEAD of {command:?}: {errors:#?}");
            }
        }
        let rebalancing = server.send("POST", "/v1/cluster/rebalance", &[], b"").await;
        let rebalancing: serde_json::Value =
            serde_json::from_slice(&rebalancing.body).expect("JSON");
        assert_eq!(rebalancing["paused"], false, "the last example resumes rebalancing");
        for (template, item) in document.0["paths"].as_object().expect("paths") {
            for method in ["get", "put", "delete", "post"] {
                if item.get(method).is_some() {
                    let operation = format!("{} {template}", method.to_uppercase());
                    assert!(
                        shown.contains(&operation),
                        "docs/reference/http-api.md has no curl command for {operation}"
                    );
                }
            }
        }
    });
}

#[test]
fn all_responses_match_openapi_document() {
    with_server(async |server| {
        let document = document(server).await;
        server.send("PUT", "/v1/kv/text", &[], b"no number").await;
        server.send("PUT", "/v1/kv/most", &[], i64::MAX.to_string().as_bytes()).await;
        server.send("PUT", "/v1/kv/%ff%00", &[], b"\xff").await;
        let key_4097 = format!("/v1/kv/{}", "k".repeat(4097));
        let header_huge = format!("X: {}", "x".repeat(90_000));
        let drain_last_node = format!("/v1/cluster/nodes/{}/drain", server.started.name);
        type Row<'a> = (&'a str, &'a str, &'a [&'a str], &'a str, u16);
        let table: &[Row<'_>] = &[
            ("GET", "/v1/kv/none", &[], "", 404),
            ("GET", "/v1/kv/none?consistency=stale", &[], "", 404),
            ("GET", "/v1/kv/a%zz", &[], "", 400),
            ("GET", "/v1/kv/text?timeout=61", &[], "", 400),
            ("GET", "/v1/kv/text", &["If-Match: \"9\""], "", 412),
            ("HEAD", "/v1/kv/none", &[], "", 404),
            ("HEAD", &key_4097, &[], "", 414),
            ("PUT", &key_4097, &[], "v", 414),
            ("PUT", "/v1/kv/text", &["If-Match: nonsense"], "v", 400),
            ("PUT", "/v1/kv/text", &["If-None-Match: *"], "v", 412),
            ("PUT", "/v1/kv/none", &["If-Match: *"], "v", 412),
            ("PUT", "/v1/kv/text", &["Idempotency-Key: "], "v", 400),
            ("PUT", "/v1/kv/once", &["Idempotency-Key: 1"], "v", 201),
            ("PUT", "/v1/kv/once", &["Idempotency-Key: 1"], "other", 422),
            ("PUT", "/v1/kv/text", &[&header_huge], "v", 431),
            ("PUT", "/v1/kv/text", &["Content-Length: 99999999"], "", 413),
            ("DELETE", "/v1/kv/none", &["If-Match: *"], "", 412),
            ("DELETE", "/v1/kv/none", &[], "", 200),
            ("POST", "/v1/kv/text/incr", &[], "", 409),
            ("POST", "/v1/kv/most/incr", &[], "", 409),
            ("POST", "/v1/kv/most/incr", &["Origin: http://evil.example"], "", 403),
            ("POST", "/v1/kv/most/incr?by=x", &[], "", 400),
            ("GET", "/v1/kv", &[], "", 200),
            ("GET", "/v1/kv", &["Accept: application/x-ndjson"], "", 200),
            ("GET", "/v1/kv?limit=0", &[], "", 400),
            ("GET", "/v1/kv?cursor=x", &[], "", 400),
            ("DELETE", "/v1/kv", &[], "", 400),
            ("DELETE", "/v1/kv?prefix=none", &["Idempotency-Key: 1"], "", 501),
            (
                "POST",
                "/v1/batch",
                &[],
                "{\"ops\":[{\"get\":{\"key\":\"none\"}},\
                    {\"delete\":{\"key\":\"text\",\"if_version\":0}}]}",
                200,
            ),
            ("PUT", "/v1/kv/brief?ttl=1h", &[], "v", 201),
            ("GET", "/v1/kv/brief", &[], "", 200),
            ("GET", "/v1/kv?prefix=brief", &[], "", 200),
            (
                "POST",
                "/v1/batch",
                &[],
                "{\"ops\":[{\"get\":{\"key\":\"brief\"}},\
                    {\"put\":{\"key\":\"brief\",\"value\":\"\",\"expires_at_ms\":1}}]}",
                200,
            ),
            ("POST", "/v1/batch", &[], "{\"ops\":[{\"get\":{\"key\":\"\"}}]}", 400),
            ("POST", "/v1/batch", &["Origin: http://evil.example"], "{\"ops\":[]}", 403),
            ("PUT", "/v1/indexes/i", &[], r#"{"prefix":"d","fields":{"n":"numeric"}}"#, 201),
            ("PUT", "/v1/indexes/i", &[], r#"{"prefix":"e","fields":{"n":"numeric"}}"#, 409),
            ("PUT", "/v1/indexes/i", &[], "{}", 400),
            ("PUT", "/v1/kv/d%ff?type=json", &[], r#"{"n":1}"#, 201),
            ("PUT", "/v1/kv/d2?type=json", &[], r#"{"n":"x"}"#, 201),
            ("GET", "/v1/indexes/i", &[], "", 200),
            ("GET", "/v1/indexes/i/search", &[], "", 200),
            ("GET", "/v1/indexes/i/search?q=(", &[], "", 400),
            ("POST", "/v1/indexes/none/search", &[], "{}", 404),
            ("DELETE", "/v1/indexes/none", &[], "", 404),
            ("GET", "/v1/cluster", &[], "", 200),
            ("GET", "/v1/cluster?x=1", &[], "", 400),
            ("POST", "/v1/cluster/nodes", &[], "{", 400),
            ("POST", &drain_last_node, &[], "", 409),
            ("POST", "/v1/cluster/nodes", &["Origin: http://evil.example"], "{}", 403),
            ("GET", "/v1/locate/%", &[], "", 400),
            ("GET", "/livez?x=1", &[], "", 400),
            ("GET", "/openapi.json", &["If-None-Match: *"], "", 304),
            ("GET", "/openapi.json", &["If-Match: \"1\""], "", 412),
        ];
        for (method, target, headers, body, status) in table {
            let response = server.send(method, target, headers, body).await;
            let request = format!("{method} {}", &target[..target.len().min(40)]);
            assert_eq!(response.status, *status, "{request}: {response:?}");
            let errors = document.errors(method, target, &response);
            assert!(errors.is_empty(), "{request}: {errors:#?}");
        }
    });
}

#[test]
fn expiry_of_read_can_be_written() {
    with_server(async |server| {
        assert_eq!(server.send("PUT", "/v1/kv/a?ttl=1h", &[], b"v").await.status, 201);
        let response = server.send("GET", "/v1/kv/a", &[], b"").await;
        let deadline: u64 = response
            .header("flotilla-expires-at-ms")
            .expect("the key expires")
            .parse()
            .expect("a number");
        assert_eq!(
            server.send("HEAD", "/v1/kv/a", &[], b"").await.header("flotilla-expires-at-ms"),
            Some(&*deadline.to_string())
        );
        let json = async |method: &str, target: &str, body: String| -> serde_json::Value {
            serde_json::from_slice(&server.send(method, target, &[], body.as_bytes()).await.body)
                .expect("JSON")
        };
        let ops = format!(
            r#"{{"ops":[{{"put":{{"key":"b","value":"v","expires_at_ms":{deadline}}}}},
                {{"get":{{"key":"b"}}}},
                {{"put":{{"key":"a","value":"v","expires_at_ms":1}}}},{{"get":{{"key":"a"}}}}]}}"#
        );
        let results = json("POST", "/v1/batch", ops).await;
        assert_eq!(results["results"][1]["expires_at_ms"], deadline);
        assert_eq!(results["results"][2], serde_json::json!({"status": 200, "expired": true}));
        assert_eq!(results["results"][3]["status"], 404);
        let page = json("GET", "/v1/kv", String::new()).await;
        let keys: Vec<_> = page["items"]
            .as_array()
            .expect("items")
            .iter()
            .map(|item| (&item["key"], &item["expires_at_ms"]))
            .collect();
        assert_eq!(keys, [(&"b".into(), &deadline.into())]);
    });
}
