//! Imports into a server with prepared responses.

use super::*;
use std::cell::RefCell;
use std::rc::Rc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::LocalSet;

const PROBE: &str = "{\"ops\":[]}\n";
const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

async fn read_through(stream: &mut TcpStream, end: &str) -> String {
    let mut text = String::new();
    while !text.ends_with(end) {
        text.push(stream.read_u8().await.expect("a request").into());
    }
    text
}

/// Returns the next connection, and the body of its request.
async fn accept(listener: &TcpListener) -> (TcpStream, String) {
    let (mut stream, _) = listener.accept().await.expect("a client");
    read_through(&mut stream, "\r\n\r\n").await;
    stream.write_all(CONTINUE).await.expect("the client reads");
    let body = read_through(&mut stream, "]}\n").await;
    (stream, body)
}

async fn respond(mut stream: TcpStream, statuses: &[u16]) {
    let result = |status| format!("{{\"status\":{status},\"detail\":\"reason\"}}");
    let results: Vec<String> = statuses.iter().map(result).collect();
    let body = format!("{{\"results\":[{}]}}", results.join(","));
    let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    stream.write_all(response.as_bytes()).await.expect("the client reads");
}

/// Responds to each batch with the next list of statuses. If it is empty, closes the
/// connection. Returns the received bodies.
async fn serve(responses: &'static [&'static [u16]]) -> (Endpoint, Rc<RefCell<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let endpoint = Endpoint::from(listener.local_addr().expect("bound"));
    let bodies = Rc::new(RefCell::new(Vec::new()));
    let received = bodies.clone();
    tokio::task::spawn_local(async move {
        for statuses in responses {
            let (mut stream, mut body) = accept(&listener).await;
            while body == PROBE {
                respond(stream, &[]).await;
                (stream, body) = accept(&listener).await;
            }
            received.borrow_mut().push(body);
            if !statuses.is_empty() {
                respond(stream, statuses).await;
            }
        }
    });
    (endpoint, bodies)
}

fn put(line: u64, key: &str, value: &str) -> Put {
    Put { offset: line * 10, line, key: key.into(), value: value.into(), ..Put::default() }
}

fn import(endpoint: Endpoint, only_absent: bool) -> Import {
    let timeout = Duration::from_secs(20);
    let retry_for = Duration::from_secs(60);
    Import::new(
        ImportPlan {
            endpoints: vec![endpoint],
            authorities: None,
            timeout,
            lanes: 1,
            retry_for,
            only_absent,
            deliveries: Deliveries::default(),
        },
        0,
    )
}

fn run(test: impl Future<Output = ()>) {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    LocalSet::new().block_on(&runtime, test);
}

#[test]
fn failed_line_is_sent_again_with_later_lines_of_its_key() {
    run(async {
        let (endpoint, bodies) = serve(&[&[], &[503, 200, 200], &[201, 200]]).await;
        let mut import = import(endpoint, false);
        for (line, (key, value)) in [("a", "1"), ("b", "1"), ("a", "2")].into_iter().enumerate() {
            import
                .put(put(line as u64, key, value), line as u64 * 10 + 10)
                .await
                .expect("no failure");
        }
        assert_eq!(import.acknowledged_offset(), 0);
        import.finish().await.expect("the third attempt succeeds");
        assert_eq!(import.acknowledged_offset(), 30);
        assert_eq!(
            import.count(),
            ImportCount { written: 3, repeated: 5, ..ImportCount::default() }
        );
        let bodies = bodies.borrow();
        assert_eq!(bodies[0], bodies[1], "a batch without a response is sent again");
        assert_eq!(
            bodies[2],
            "{\"ops\":[\n{\"put\":{\"key\":\"a\",\"value\":\"1\"}},\n\
             {\"put\":{\"key\":\"a\",\"value\":\"2\"}}]}\n"
        );
    });
}

#[test]
fn batch_that_is_not_answered_in_time_is_sent_again_in_parts() {
    run(async {
        let node = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let mut import = import(node.local_addr().expect("bound").into(), false);
        import.plan.timeout = Duration::from_secs(2);
        for line in 1..=8 {
            import.write(put(line, "k", &line.to_string())).await.expect("queued");
        }
        let answer_small_batches = async {
            let (mut values, mut unanswered) = (String::new(), Vec::new());
            while values.len() < 8 {
                let (stream, body) = accept(&node).await;
                let lines = String::from_iter(body.chars().filter(char::is_ascii_digit));
                if lines.len() == 8 {
                    unanswered.push(stream);
                    assert_eq!(unanswered.len(), 1, "the whole batch was sent again");
                } else {
                    values += &lines;
                    respond(stream, &vec![200; lines.len()]).await;
                }
            }
            values
        };
        let (finished, values) = tokio::join!(import.finish(), answer_small_batches);
        finished.expect("the parts are answered");
        assert_eq!(values, "12345678");
    });
}

#[test]
fn paused_node_gets_no_batch_that_it_could_apply_later() {
    run(async {
        let paused = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let mut import = import(paused.local_addr().expect("bound").into(), false);
        import.plan.timeout = Duration::from_secs(1);
        import.plan.retry_for = Duration::ZERO;
        import.write(put(1, "k", "outdated")).await.expect("queued");
        import.finish().await.expect_err("no response");
        let (mut stream, _) = paused.accept().await.expect("a client");
        let mut text = String::new();
        stream.read_to_string(&mut text).await.expect("a request");
        assert!(text.starts_with("POST") && !text.contains("outdated"), "{text}");
    });
}

#[test]
fn node_that_pauses_during_the_probe_is_not_taken_for_a_proxy() {
    run(async {
        let node = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let mut import = import(node.local_addr().expect("bound").into(), false);
        import.plan.timeout = Duration::from_secs(3);
        import.plan.retry_for = Duration::ZERO;
        import.write(put(1, "k", "outdated")).await.expect("queued");
        let pause_twice = async {
            let (mut stream, _) = node.accept().await.expect("a client");
            read_through(&mut stream, PROBE).await;
            stream.write_all(CONTINUE).await.expect("the client reads");
            respond(stream, &[]).await;
            loop {
                let (mut stream, _) = node.accept().await.expect("a client");
                let mut text = read_through(&mut stream, "\r\n\r\n").await;
                if !text.contains(&format!("content-length: {}\r", PROBE.len())) {
                    stream.read_to_string(&mut text).await.expect("a request");
                    return text;
                }
                stream.write_all(CONTINUE).await.expect("the client reads");
                read_through(&mut stream, PROBE).await;
                respond(stream, &[]).await;
            }
        };
        let pause_twice = tokio::time::timeout(Duration::from_secs(60), pause_twice);
        let (finished, text) = tokio::join!(import.finish(), pause_twice);
        finished.expect_err("no response");
        assert!(!text.expect("the head of the batch").contains("outdated"));
    });
}

#[test]
fn unfinished_collection_is_not_acknowledged() {
    run(async {
        let (endpoint, _) = serve(&[&[201], &[412]]).await;
        let mut import = import(endpoint, false);
        let part = |number| {
            let value_type = flotilla_types::ValueType::List;
            let kind = Kind::Items(Part { value_type, number, is_last: number == 2 });
            Put { kind, ..put(number, "k", r#"[{"value":"v"}]"#) }
        };
        import.put(part(1), 20).await.expect("the first part");
        let error = import.put(part(2), 30).await.expect_err("another writer");
        assert!(format!("{error:#}").contains("line 2: the key has changed"), "{error:#}");
        assert_eq!(import.acknowledged_offset(), 0);
    });
}

#[test]
fn permanent_error_names_the_line() {
    run(async {
        let (endpoint, _) = serve(&[&[200, 413]]).await;
        let mut import = import(endpoint, false);
        for line in 1..3 {
            import
                .put(put(line, &format!("k{line}"), "v"), line * 10 + 10)
                .await
                .expect("no failure");
        }
        let error = import.finish().await.expect_err("status 413");
        assert_eq!(format!("{error:#}"), "line 2 was refused: reason (status 413)");
        assert_eq!(import.acknowledged_offset(), 10, "no line of the batch counts as acknowledged");
    });
}

#[test]
fn only_absent_skips_existing_keys() {
    run(async {
        let (endpoint, bodies) = serve(&[&[412]]).await;
        let mut import = import(endpoint, true);
        import.put(put(1, "k", "v"), 20).await.expect("no failure");
        import.finish().await.expect("the key is skipped");
        assert_eq!(import.count().skipped, 1);
        assert!(bodies.borrow()[0].contains("\"if_version\":0"));
    });
}

#[test]
fn hash_with_expiring_fields_is_not_continued_after_its_eviction() {
    run(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let plan = import(listener.local_addr().unwrap().into(), false).plan.clone();
        tokio::task::spawn_local(async move {
            for statuses in [&[][..], &[200]] {
                respond(accept(&listener).await.0, statuses).await;
            }
            let (stream, body) = accept(&listener).await;
            respond(stream, if body.contains("if_version") { &[412] } else { &[200] }).await;
            let (mut stream, _) = listener.accept().await.unwrap();
            read_through(&mut stream, "\r\n\r\n").await;
            let response = "HTTP/1.1 404 Not Found\r\n\
                            content-type: application/problem+json\r\n\
                            \r\n{\"code\":\"key_absent\"}";
            stream.write_all(response.as_bytes()).await.unwrap();
        });
        let mut upload = parts::Upload::new(plan, &Put::default(), ProgressBar::hidden());
        let mut add = async |number| {
            let part = Part { value_type: flotilla_types::ValueType::Hash, number, is_last: false };
            let items = r#"[{"field":"f","value":"v","expires_at_ms":4102444800000}]"#;
            let put = Put { kind: Kind::Items(part), ..put(number, "k", items) };
            upload.add(&put, part, &mut ImportCount::default()).await
        };
        add(1).await.unwrap();
        let error = add(2).await.unwrap_err();
        assert!(error.to_string().contains("evicted"), "{error:#}");
    });
}
