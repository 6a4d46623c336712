//! Nodes in the process of the test, with real sockets and disks.

use crate::http::client::{Response, request};
use flotilla_config::{ServerConfig, Settings};
use flotilla_server::{ServerError, Started, run};
use std::assert_matches;
use std::future::Future;
use std::path::Path;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, LocalSet};

pub(crate) struct Server {
    pub(crate) started: Started,
    stop: oneshot::Sender<()>,
    ended: JoinHandle<Result<(), ServerError>>,
}

/// The tests use one thread for connections, unless `FLOTILLA_THREADS` is set.
#[expect(clippy::disallowed_methods, reason = "CI chooses the number of threads")]
fn threads() -> usize {
    std::env::var("FLOTILLA_THREADS").map_or(1, |text| text.parse().expect("a number of threads"))
}

pub(crate) fn config(data_dir: &Path, change: impl FnOnce(&mut Settings)) -> ServerConfig {
    let address = || Some("127.0.0.1:0".to_owned());
    let mut settings = Settings {
        data_dir: Some(data_dir.to_owned()),
        http_addr: address(),
        peer_addr: address(),
        // No test opens a default port.
        resp_addr: Some("none".to_owned()),
        sentinel_addr: Some("none".to_owned()),
        resp_cluster: Some(true),
        strict_ping: Some(false),
        shards: Some(4),
        threads: Some(threads()),
        ..Settings::default()
    };
    change(&mut settings);
    settings.check().expect("valid settings")
}

pub(crate) async fn start(config: ServerConfig) -> Result<Server, ServerError> {
    let (sender, started) = oneshot::channel();
    let (stop, stopped) = oneshot::channel::<()>();
    let on_started = move |started: &Started| sender.send(started.clone()).expect("the test waits");
    let ended = tokio::task::spawn_local(run(config, on_started, async {
        let _ = stopped.await;
    }));
    match started.await {
        Ok(started) => Ok(Server { started, stop, ended }),
        Err(_) => Err(ended.await.expect("no panic").expect_err("it ended before it started")),
    }
}

impl Server {
    pub(crate) async fn stop(self) {
        self.stop.send(()).expect("it runs");
        self.ended.await.expect("no panic").expect("a graceful end");
    }

    /// Waits until the node ends, and returns the reason.
    pub(crate) async fn last_words(self) -> String {
        self.ended.await.expect("no panic").expect_err("the node ends with an error").to_string()
    }

    pub(crate) async fn send(
        &self,
        method: &str,
        path: &str,
        headers: &[&str],
        body: impl AsRef<[u8]>,
    ) -> Response {
        request(self.started.http, method, path, headers, body).await
    }

    /// Sends a request and returns status and body.
    pub(crate) async fn ask(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        let response = self.send(method, path, &[], body).await;
        (response.status, String::from_utf8(response.body).expect("text"))
    }

    /// Repeats a request until the response has this status. Only for what takes time; to read a
    /// key, use [`Server::read`].
    pub(crate) async fn ask_until(
        &self,
        desired: u16,
        method: &str,
        path: &str,
        body: &str,
    ) -> String {
        loop {
            let (status, response) = self.ask(method, path, body).await;
            if status == desired {
                return response;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Repeats a request while the shard has no leader. Any other response is final.
    pub(crate) async fn ask_leader(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        loop {
            let (status, response) = self.ask(method, path, body).await;
            if !matches!(status, 503 | 504) {
                return (status, response);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Reads a key that must exist. A 404 is a stale read: it is not retried.
    pub(crate) async fn read(&self, key: &str) -> String {
        let (status, value) = self.ask_leader("GET", &format!("/v1/kv/{key}"), "").await;
        assert_eq!(status, 200, "{key}: {value}");
        value
    }

    /// Writes a key. A write with unknown outcome is repeated, which is harmless.
    pub(crate) async fn put(&self, key: &str, value: &str) {
        let (status, response) = self.ask_leader("PUT", &format!("/v1/kv/{key}"), value).await;
        assert_matches!(status, 200 | 201, "{key}: {status} {response}");
    }

    /// Creates a user that reads `r/`, writes `w/`, and does both with `rw/`. Returns its token.
    pub(crate) async fn create_user(&self, name: &str) -> String {
        let user = serde_json::json!({"name": name, "read": ["r/", "rw/"], "write": ["w/", "rw/"]});
        let response: serde_json::Value = serde_json::from_str(
            &self.ask_until(200, "POST", "/v1/users", &user.to_string()).await,
        )
        .expect("JSON");
        response["token"].as_str().expect("a token").to_owned()
    }

    pub(crate) fn url(&self) -> Vec<String> {
        vec![format!("http://{}", self.started.http)]
    }

    /// A counter without labels.
    pub(crate) async fn metric(&self, name: &str) -> u64 {
        let (_, text) = self.ask("GET", "/metrics", "").await;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.expect(name).parse().expect("a count")
    }
}

/// Runs a test on one thread, as the server does, with a time limit.
pub(crate) fn on_one_thread<F: Future<Output = ()>>(test: impl FnOnce(tempfile::TempDir) -> F) {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let directory = tempfile::tempdir().expect("a temporary directory");
    let limited = async {
        tokio::time::timeout(Duration::from_secs(90), test(directory))
            .await
            .expect("the test hangs")
    };
    LocalSet::new().block_on(&runtime, limited);
}
