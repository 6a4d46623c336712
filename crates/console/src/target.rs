//! The cluster, database and key that a client command addresses.

use crate::CommandError;
use crate::local_nodes::{default_endpoints, node_at};
use anyhow::Context;
use bytes::Bytes;
use clap::Args;
use flotilla_api::Token;
use flotilla_api::http::{encode_key, parse_database, parse_duration};
use flotilla_client::{
    Authorities, Client, ClientError, Endpoint, Method, Request, Response, Retry, key_files,
};
use flotilla_protocol::databases::DatabaseStatus;
use flotilla_protocol::status::ClusterStatus;
use flotilla_server::LocalNode;
use flotilla_types::{ClusterId, KEY_BYTES_MAX, Space};
use serde::Deserialize;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// The cluster of a client command.
#[derive(Args, Clone, Debug)]
pub struct Target {
    /// URLs of one or more nodes. If one does not respond, the next one is tried [default: the node
    /// on this machine, or http://127.0.0.1:7070].
    #[arg(long, value_name = "URL,URL", value_delimiter = ',', env = "FLOTILLA_ENDPOINT")]
    pub(crate) endpoint: Vec<Endpoint>,
    /// How long to wait for the cluster, over all endpoints.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "5s")]
    pub timeout: Duration,
    /// Token of a user, if the cluster requires credentials. Prefer the variable: other users of
    /// this machine can see flags.
    #[arg(long, value_name = "TOKEN", env = "FLOTILLA_TOKEN", hide_env_values = true)]
    #[arg(value_parser = Token::unchecked)]
    pub token: Option<Token>,
    /// Certificate authority of the cluster, for https://HOST:PORT. Every node has the file at
    /// /ca.pem.
    #[arg(long, value_name = "FILE", env = "FLOTILLA_CA", value_parser = read_authorities)]
    pub(crate) ca: Option<AuthorityFile>,
}

/// The file of `--ca`, and its content at the start of the command.
#[derive(Clone, Debug)]
pub(crate) struct AuthorityFile {
    path: String,
    first: Authorities,
}

impl AuthorityFile {
    /// A rotation can change the file while a command runs. A pipe can be read only once.
    fn current(&self) -> Authorities {
        if Path::new(&self.path).is_file()
            && let Ok(again) = read_authorities(&self.path)
        {
            return again.first;
        }
        self.first.clone()
    }
}

/// The database of a command for keys.
#[derive(Args, Clone, Copy, Debug)]
pub struct Database {
    /// The database, from 0 to 15.
    #[arg(long, value_name = "NUMBER", value_parser = parse_database, default_value = "0")]
    db: Space,
}

impl Database {
    pub fn space(self) -> Space {
        self.db
    }
}

impl Target {
    /// The sizes and limits, for a hint. It does not wait long, and is empty after an error.
    pub async fn databases(&self) -> Vec<DatabaseStatus> {
        let client = self.client().with_timeout(self.timeout.min(Duration::from_secs(2)));
        let body = client.get("/v1/databases").await.unwrap_or_default();
        serde_json::from_slice(&body).unwrap_or_default()
    }

    /// For a command that loads keys into this database, or into any.
    pub async fn warn_about_caches(&self, database: Option<Space>) {
        for DatabaseStatus { db, cache, .. } in self.databases().await {
            if cache && database.is_none_or(|one| one.number() == db) {
                crate::output::warn(format!(
                    "database {db} is a cache, and may evict keys that are loaded into it: \
                     `flotilla db set {db} --none` ends that"
                ));
            }
        }
    }

    /// The nodes, each with the token that it gets.
    pub fn endpoints(&self) -> Vec<Endpoint> {
        let given =
            if self.endpoint.is_empty() { default_endpoints() } else { self.endpoint.clone() };
        let with_token = |endpoint: Endpoint| {
            let token = self
                .token
                .clone()
                .filter(|token| !token.as_str().is_empty())
                .or_else(|| node_at(&endpoint)?.token());
            endpoint.with_token(token)
        };
        given.into_iter().map(with_token).collect()
    }

    /// The first endpoint that is a node on this machine.
    pub fn local_node(&self) -> Option<LocalNode> {
        self.endpoints().iter().find_map(node_at)
    }

    /// For `https` endpoints.
    pub fn authorities(&self) -> Option<Authorities> {
        self.ca.as_ref().map(AuthorityFile::current).or_else(|| {
            let pem = self.local_authorities()?;
            Authorities::from_pem(pem.as_bytes()).ok().map(Authorities::with_cluster_name)
        })
    }

    /// A first node has none while it listens for an existing cluster, so the first call waits.
    fn local_authorities(&self) -> Option<String> {
        static DEADLINE: LazyLock<Instant> =
            LazyLock::new(|| Instant::now() + Duration::from_secs(4));
        loop {
            let node = self.local_node()?;
            if node.authorities.is_some()
                || !node.url.starts_with("https:")
                || Instant::now() > *DEADLINE
            {
                return node.authorities;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    pub fn client(&self) -> Client {
        Client::new(self.endpoints(), self.timeout).with_authorities(self.authorities())
    }

    /// # Errors
    /// If no endpoint responds, or the response is an error.
    pub async fn send(&self, request: &Request) -> Result<Response, ClientError> {
        self.client().send(request).await?.into_success()
    }

    /// Like [`Target::send`], with retries for up to `--timeout`. The request must be safe to
    /// repeat.
    pub async fn send_with_retries(&self, request: &Request) -> Result<Response, ClientError> {
        Retry::first_request(self.timeout).send(&self.client(), request).await?.into_success()
    }

    /// Sends a GET request with retries, and returns the body.
    pub async fn get(&self, path: &str) -> Result<Bytes, ClientError> {
        Ok(self.send_with_retries(&Request::new(Method::GET, path)).await?.body)
    }

    pub async fn cluster_status(&self) -> anyhow::Result<ClusterStatus> {
        let body = self.get("/v1/cluster").await?;
        ClusterStatus::from_json(&body).context("invalid response")
    }

    /// Reads no other field of the status, so it works with every release.
    pub async fn cluster_id(&self) -> anyhow::Result<ClusterId> {
        #[derive(Deserialize)]
        struct Status {
            cluster_id: ClusterId,
        }
        let body = self.get("/v1/cluster").await?;
        let status: Status = serde_json::from_slice(&body).context("invalid response")?;
        Ok(status.cluster_id)
    }
}

fn read_authorities(file: &str) -> Result<AuthorityFile, String> {
    let first = Authorities::from_pem(&key_files::read("--ca", file.as_ref())?)?;
    Ok(AuthorityFile { path: file.to_owned(), first })
}

/// The path of a key below `route`.
pub fn key_path(route: &str, key: &OsStr) -> Result<String, CommandError> {
    if key.is_empty() || key.len() > KEY_BYTES_MAX {
        return Err(CommandError::Usage(format!(
            "invalid key of {} bytes: expected 1 to {KEY_BYTES_MAX} bytes",
            key.len()
        )));
    }
    Ok(format!("{route}/{}", encode_key(key.as_bytes())))
}
