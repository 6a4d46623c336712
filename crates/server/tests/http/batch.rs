//! Tests `POST /v1/batch`.

use super::client::{Server, with_server};
use bytes::Bytes;
use flotilla_listener::ListenerOptions;
use flotilla_protocol::request::Request;
use flotilla_types::{Key, Version};
use serde_json::{Value, json};

/// Executes operations and returns their results.
async fn batch(server: &Server, ops: Value) -> Vec<Value> {
    let response = server.request("POST", "/v1/batch", &[], &json!({"ops": ops}).to_string()).await;
    assert_eq!((response.status, response.header("flotilla-outcome")), (200, None), "{response:?}");
    response.json()["results"].as_array().unwrap().clone()
}

#[test]
fn each_operation_has_its_own_result() {
    with_server(ListenerOptions::default(), |server| async move {
        let ops = json!([{"get":{"key":"a"}}, {"put":{"key":"a","value":"1"}},
            {"put":{"key":"b","value":"2","if_version":7}},
            {"get":{"key":"a"}}, {"put":{"key":"a","value":"3","if_version":0}},
                {"delete":{"key":"a"}}, {"get":{"key":"a"}}]);
        let results = batch(&server, ops).await;
        assert_eq!(
            (&results[0]["status"], &results[0]["code"], &results[0]["outcome"]),
            (&json!(404), &json!("key_absent"), &Value::Null)
        );
        assert_eq!(results[1], json!({"status":201,"version":1}));
        assert_eq!(
            (&results[2]["status"], &results[2]["outcome"]),
            (&json!(412), &json!("not-applied"))
        );
        assert_eq!(results[2]["version"], Value::Null);
        assert_eq!(results[3], json!({"status":200,"value":"1","version":1}));
        assert_eq!(
            (&results[4]["code"], &results[4]["version"]),
            (&json!("condition_failed"), &json!(1))
        );
        assert_eq!(results[5], json!({"status":200,"deleted":true}));
        assert_eq!(results[6]["status"], 404);
    });
}

#[test]
fn different_keys_are_written_in_parallel() {
    with_server(ListenerOptions::default(), |server| async move {
        server.node.awaited.set(500);
        let puts: Vec<Value> =
            (0..500).map(|n| json!({"put":{"key":format!("k{n}"),"value":"v"}})).collect();
        let results = batch(&server, json!(puts)).await;
        let (rows, seen) = (server.node.rows.borrow(), server.node.seen.borrow());
        assert_eq!((results.len(), seen.len()), (500, 500));
        for (n, (result, request)) in results.iter().zip(&*seen).enumerate() {
            let key = format!("k{n}");
            assert_eq!(
                request.key().map(Key::as_bytes),
                Some(key.as_bytes()),
                "requests are sent in order"
            );
            assert_eq!(result["version"], json!(rows[key.as_bytes()].0.0));
        }
    });
}

#[test]
fn reads_in_parallel_and_their_bytes_are_limited() {
    with_server(ListenerOptions::default(), |server| async move {
        let gets: Vec<Value> = (0..3_000).map(|n| json!({"get":{"key":format!("k{n}")}})).collect();
        assert_eq!(batch(&server, json!(gets)).await.len(), 3_000);
        assert_eq!(server.node.in_flight_max.get(), 64);
        server
            .node
            .rows
            .borrow_mut()
            .insert(b"big".to_vec(), (Version(1), Bytes::from(vec![b'v'; 9 << 20])));
        let results = batch(
            &server,
            json!([{"get":{"key":"big"}}, {"get":{"key":"big"}}, {"get":{"key":"k"}}]),
        )
        .await;
        assert_eq!(
            (&results[0]["status"], &results[1]["status"], &results[2]["status"]),
            (&json!(200), &json!(413), &json!(404))
        );
    });
}

#[test]
fn key_is_not_written_after_unknown_outcome() {
    with_server(ListenerOptions::default(), |server| async move {
        let put = |key: &str| json!({"put":{"key":key,"value":"1"}});
        let get = json!({"get":{"key":"fail-timeout"}});
        let results =
            batch(&server, json!([put("fail-timeout"), put("fail-timeout"), get, put("other")]))
                .await;
        assert_eq!(
            (&results[0]["outcome"], &results[1]["outcome"]),
            (&json!("unknown"), &json!("not-applied"))
        );
        assert_eq!(results[3]["status"], 201);
        let seen = server.node.seen.borrow();
        assert_eq!(
            (seen.len(), seen.iter().filter(|request| request.is_write()).count()),
            (4, 2),
            "the key is still read, with two tries"
        );
    });
}

#[test]
fn retry_cannot_reorder_the_writes_of_a_key() {
    with_server(ListenerOptions::default(), |server| async move {
        let (key, other) = ("fail-disk-full", "other");
        let ops = json!({"ops": [{"put":{"key":key,"value":"1"}}, {"delete":{"key":key}},
            {"put":{"key":other,"value":"1","if_version":7}}, {"delete":{"key":other}}]});
        server.request("POST", "/v1/batch", &["Idempotency-Key: x"], &ops.to_string()).await;
        assert_eq!(
            server.node.seen.borrow().len(),
            3,
            "only a false condition lets the delete run"
        );
    });
}

#[test]
fn each_write_has_its_own_id() {
    with_server(ListenerOptions::default(), |server| async move {
        let ops = json!({"ops": [{"put":{"key":"a","value":"1"}}, {"get":{"key":"a"}},
            {"put":{"key":"a","value":"1"}}]});
        for _ in 0..2 {
            server.request("POST", "/v1/batch", &["Idempotency-Key: x"], &ops.to_string()).await;
        }
        let id_of = |request: &Request| {
            if let Request::Write(mutation) = request { mutation.request_id } else { None }
        };
        let ids: Vec<_> = server.node.seen.borrow().iter().filter_map(id_of).collect();
        assert_eq!(ids.len(), 4);
        assert_eq!(ids[..2], ids[2..], "a retry has the same ids");
        assert_ne!(ids[0], ids[1]);
    });
}

#[test]
fn invalid_batch_is_refused_as_a_whole() {
    with_server(ListenerOptions::default(), |server| async move {
        let put = json!({"put":{"key":"a","value":"v"}});
        for (headers, body, status, code) in [
            (&[][..], json!({"ops":[put, {"put":{"key":"","value":"v"}}]}), 400, "key_empty"),
            (&[], json!({"ops":[put, {"append":{"key":"a"}}]}), 400, "bad_body"),
            (&["If-Match: \"1\""], json!({"ops":[]}), 400, "bad_condition"),
            (&["Origin: http://elsewhere"], json!({"ops":[]}), 403, "cross_origin"),
        ] {
            let refused = server.request("POST", "/v1/batch", headers, &body.to_string()).await;
            assert_eq!(refused.problem(), (status, code.to_owned(), Some("not-applied")));
        }
        assert!(server.node.seen.borrow().is_empty());
    });
}

#[test]
fn values_beyond_the_limit_are_not_read() {
    with_server(ListenerOptions::default(), |server| async move {
        let value = Bytes::from(vec![b'v'; 9 << 20]);
        let mut gets = Vec::new();
        for key in (0..40).map(|number| format!("k{number}")) {
            gets.push(json!({"get": {"key": key}}));
            server.node.rows.borrow_mut().insert(key.into(), (Version(1), value.clone()));
        }
        let results = batch(&server, json!(gets)).await;
        assert_eq!(results.iter().filter(|result| result["status"] == 413).count(), 39);
        let seen = server.node.seen.borrow();
        assert_eq!(seen.iter().filter(|request| matches!(request, Request::Get { .. })).count(), 1);
    });
}

#[test]
fn response_in_pieces_has_a_length_and_keeps_its_connection() {
    with_server(ListenerOptions::default(), |server| async move {
        let value = "\0ä\"".repeat(50_000);
        server.request("PUT", "/v1/kv/a", &[], &value).await;
        let body = json!({"ops": [{"get": {"key": "a"}}]}).to_string();
        let rest = "HTTP/1.1\r\nHost: localhost\r\n";
        let mut client = server.connect().await;
        let text = format!("POST /v1/batch {rest}Content-Length: {}\r\n\r\n{body}", body.len());
        assert_eq!(client.request(&text).await.json()["results"][0]["value"], value);
        let head = client.request(&format!("HEAD /v1/kv {rest}\r\n")).await;
        let page = client.request(&format!("GET /v1/kv {rest}\r\n")).await;
        assert_eq!(page.json()["items"][0]["value"], value);
        assert_eq!(head.header("content-length"), Some(&*page.body.len().to_string()));
    });
}

#[test]
fn gets_share_a_request_but_fail_alone() {
    with_server(ListenerOptions::default(), |server| async move {
        server.node.rows.borrow_mut().insert(b"a".to_vec(), (Version(1), "v".into()));
        let statuses = async |keys: [&str; 3]| {
            let results = batch(&server, json!(keys.map(|key| json!({"get": {"key": key}})))).await;
            Vec::from_iter(results.iter().map(|result| result["status"].clone()))
        };
        assert_eq!(statuses(["b", "a", "c"]).await, [404, 200, 404]);
        assert_eq!(server.node.seen.borrow().len(), 1);
        assert_eq!(statuses(["a", "fail-damaged", "c"]).await, [200, 500, 404]);
    });
}
