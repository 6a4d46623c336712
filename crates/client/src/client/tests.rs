use super::*;
use crate::Retry;
use std::assert_matches;
use std::cell::Cell;
use std::rc::Rc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
const NOT_APPLIED: &str =
    "HTTP/1.1 503 x\r\nflotilla-outcome: not-applied\r\ncontent-length: 0\r\n\r\n";
const UNKNOWN: &str = "HTTP/1.1 503 x\r\nflotilla-outcome: unknown\r\ncontent-length: 0\r\n\r\n";
const BAD_GATEWAY: &str = "HTTP/1.1 502 x\r\ncontent-length: 6\r\n\r\n<html>";

/// A server that gives every request the same response. If that is empty, it closes the connection.
/// Counts requests.
async fn serve(response: &'static str) -> (Endpoint, Rc<Cell<u32>>) {
    let (endpoint, listener) = listen().await;
    let requests = Rc::new(Cell::new(0));
    let count = requests.clone();
    tokio::task::spawn_local(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut bytes = [0; 4096];
            let _ = stream.read(&mut bytes).await;
            count.set(count.get() + 1);
            let _ = stream.write_all(response.as_bytes()).await;
        }
    });
    (endpoint, requests)
}

/// A server that never responds.
async fn listen() -> (Endpoint, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    (listener.local_addr().expect("bound").into(), listener)
}

fn run<F: Future>(future: F) -> F::Output {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    tokio::task::LocalSet::new().block_on(&runtime, future)
}

fn put() -> Request {
    Request::new(Method::PUT, "/v1/kv/a").body("1")
}

#[test]
fn write_is_retried_only_if_it_was_not_applied() {
    run(async {
        let (good, requests) = serve(OK).await;
        let (refusing, _) = serve(NOT_APPLIED).await;
        let (stopped, _) = listen().await;
        let client = Client::new(vec![stopped, refusing, good.clone()], Duration::from_secs(5));
        assert_eq!(client.send(&put()).await.expect("the third endpoint takes it").status, 200);
        assert_eq!(requests.get(), 1);

        let (unsure, _) = serve(UNKNOWN).await;
        let client = Client::new(vec![unsure, good.clone()], Duration::from_secs(5));
        assert_eq!(
            client.send(&put()).await.expect("a response").outcome(),
            Some(Outcome::Unknown)
        );
        let (closing, _) = serve("").await;
        let client = Client::new(vec![closing, good], Duration::from_secs(5));
        let error =
            client.send(&put()).await.expect_err("the connection closes without a response");
        assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
        assert_eq!(requests.get(), 1, "a write with unknown outcome was repeated");
    });
}

#[test]
fn read_is_retried_after_any_failure() {
    run(async {
        let (good, _) = serve(OK).await;
        let (closing, _) = serve("").await;
        let client = Client::new(vec![closing, good], Duration::from_secs(5));
        assert_eq!(client.get("/v1/kv/a").await.expect("the second endpoint responds"), "ok");
    });
}

#[test]
fn write_is_repeated_after_a_502_only_by_a_retry() {
    run(async {
        let (proxy, _) = serve(BAD_GATEWAY).await;
        let (good, requests) = serve(OK).await;
        let client = Client::new(vec![proxy, good], Duration::from_secs(20));
        let error = client.send(&put()).await.and_then(Response::into_success).expect_err("502");
        assert_eq!((error.outcome(), requests.get()), (Outcome::Unknown, 0));
        let response = Retry::new(client.timeout()).send(&client, &put()).await;
        assert_eq!((response.expect("a response").status, requests.get()), (200, 1));
        assert_eq!(client.get("/v1/kv/a").await.expect("the second endpoint responds"), "ok");
    });
}

#[test]
fn retry_repeats_only_temporary_failures_until_its_time_is_over() {
    run(async {
        let time_max = Duration::from_secs(1);
        for (retry, response, expected) in [
            (Retry::first_request as fn(Duration) -> Retry, BAD_GATEWAY, 2..=4),
            (Retry::first_request, "", 1..=1),
            (Retry::new, "", 2..=4),
            (Retry::new, "HTTP/1.1 403 x\r\ncontent-length: 0\r\n\r\n", 1..=1),
        ] {
            let (endpoint, requests) = serve(response).await;
            let client = Client::new(vec![endpoint], Duration::from_secs(20));
            let result = retry(time_max).send(&client, &put()).await;
            result.and_then(Response::into_success).expect_err("every attempt fails");
            assert!(expected.contains(&requests.get()), "{requests:?} times {response:?}");
        }
    });
}

#[test]
fn timeout_limits_request_over_all_endpoints() {
    run(async {
        let (first, second, third) = (listen().await, listen().await, listen().await);
        let endpoints = vec![first.0.clone(), second.0, third.0];
        let client = Client::new(endpoints, Duration::from_millis(800));
        let get = Request::new(Method::GET, "/v1/kv/a");
        for request in [&get, &put()] {
            let start = Instant::now();
            client.send(request).await.expect_err("no endpoint responds");
            assert!(start.elapsed() < Duration::from_millis(1600), "{:?}", start.elapsed());
        }
        let start = Instant::now();
        client.stream(&get).await.expect_err("no endpoint responds");
        assert!(start.elapsed() < Duration::from_millis(1600), "{:?}", start.elapsed());

        let (good, _) = serve(OK).await;
        let client = Client::new(vec![first.0, good], Duration::from_secs(2));
        assert_eq!(client.get("/v1/kv/a").await.expect("the second endpoint has time left"), "ok");
    });
}

#[test]
fn failures_are_distinguished() {
    run(async {
        let (other, _) = serve("SSH-2.0-OpenSSH_9.9\r\n").await;
        let error =
            Client::new(vec![other], Duration::from_secs(5)).get("/").await.expect_err("no HTTP");
        assert_matches!(error, ClientError::NotHttp { .. });
        let (refusing, _) = serve(NOT_APPLIED).await;
        let error = Client::new(vec![refusing], Duration::from_secs(5))
            .get("/")
            .await
            .expect_err("status 503");
        assert_matches!(error, ClientError::Refused(_));
    });
}

#[test]
fn write_goes_to_the_next_address_of_a_name_only_if_it_was_not_applied() {
    // The name lists the ports of its addresses.
    let resolver = Resolver::with(|name| {
        let ports = name.trim_end_matches(":1").split('-');
        Ok(ports.map(|port| format!("127.0.0.1:{port}").parse().expect("a port")).collect())
    });
    run(async {
        for (response, status, repeats) in [(NOT_APPLIED, 200, 1), (UNKNOWN, 503, 0)] {
            let (first, _) = serve(response).await;
            let (second, requests) = serve(OK).await;
            let ports = [first, second].map(|at| at.authority().replace("127.0.0.1:", ""));
            let name = format!("{}:1", ports.join("-")).parse().expect("a name");
            let mut client = Client::new(vec![name], Duration::from_secs(20));
            client.resolver = resolver.clone();
            assert_eq!(client.send(&put()).await.expect("a response").status, status);
            assert_eq!(requests.get(), repeats);
        }
    });
}
