//! The Redis connections of the witness. Each reply becomes one line of text.

use super::{RETRY_TIME_MAX, TIMEOUT, retry};
use anyhow::{Context, ensure};
use flotilla_api::Token;
use flotilla_api::redis::OUTCOME_UNKNOWN;
use flotilla_client::{Authorities, Connection, Stream, encode_command};
use flotilla_local_cluster::NodeSpec;
use flotilla_types::Rng;
use std::cell::RefCell;
use std::net::SocketAddr;
use tokio::time::timeout;

/// These errors promise that nothing was applied.
const REFUSALS: [&str; 4] = ["-CLUSTERDOWN", "-LOADING", "-TRYAGAIN", "-MISCONF"];

/// The Redis listeners of a cluster.
pub(super) struct Redis {
    addresses: Vec<SocketAddr>,
    credentials: Option<(Authorities, Token)>,
    /// In a fixed order, each step of a round could always get the same node.
    rng: RefCell<Rng>,
}

pub(super) struct Session(Connection<Box<dyn Stream>>);

impl Redis {
    pub(super) fn new(nodes: &[NodeSpec], credentials: Option<(Authorities, Token)>) -> Redis {
        let addresses = nodes.iter().map(|node| node.resp.expect("a Redis listener")).collect();
        Redis { addresses, credentials, rng: RefCell::new(Rng::new(1)) }
    }

    /// Repeats the commands at random nodes, until no reply is transient.
    pub(super) async fn ask(&self, commands: &[&[&str]]) -> anyhow::Result<Vec<String>> {
        retry(async || {
            let mut session = self.connect().await?;
            let mut replies = Vec::new();
            for command in commands {
                let reply = session.ask(command).await?;
                ensure!(!is_transient(&reply), "{}: {reply}", command[0]);
                replies.push(reply);
            }
            Ok(replies)
        })
        .await
    }

    /// Tries one random node.
    pub(super) async fn connect(&self) -> anyhow::Result<Session> {
        let node = self.rng.borrow_mut().below(self.addresses.len() as u64);
        self.connect_to(self.addresses[node as usize]).await
    }

    /// Skips the nodes that do not answer.
    pub(super) async fn connect_to_all(&self) -> Vec<Session> {
        let mut sessions = Vec::new();
        for address in &self.addresses {
            sessions.extend(self.connect_to(*address).await);
        }
        sessions
    }

    async fn connect_to(&self, address: SocketAddr) -> anyhow::Result<Session> {
        let authorities = self.credentials.as_ref().map(|(authorities, _)| authorities);
        let connection = timeout(TIMEOUT, Connection::open_with(address, authorities)).await??;
        let mut session = Session(connection);
        if let Some((_, token)) = &self.credentials {
            // After a wrong refusal of the token, the next reply fails the run.
            let reply = session.ask(&["AUTH", token.as_str()]).await?;
            ensure!(!is_transient(&reply), "AUTH: {reply}");
        }
        Ok(session)
    }
}

impl Session {
    pub(super) async fn ask(&mut self, command: &[&str]) -> anyhow::Result<String> {
        self.send(command).await?;
        timeout(TIMEOUT, self.read()).await?
    }

    pub(super) async fn send(&mut self, command: &[&str]) -> anyhow::Result<()> {
        Ok(self.0.send(&encode_command(command)).await?)
    }

    /// Waits for a reply that the node owes. `None` if the connection ends instead.
    pub(super) async fn wait(&mut self) -> anyhow::Result<Option<String>> {
        let reply = timeout(RETRY_TIME_MAX, self.read()).await;
        Ok(reply.context("the node neither answers nor closes the connection")?.ok())
    }

    async fn read(&mut self) -> anyhow::Result<String> {
        let reply = String::from_utf8_lossy(self.0.read_redis_reply().await?);
        Ok(reply.trim_end().replace("\r\n", " "))
    }
}

pub(super) fn is_refusal(reply: &str) -> bool {
    REFUSALS.iter().any(|error| reply.starts_with(error))
}

/// Whether a client tries again after this reply.
pub(super) fn is_transient(reply: &str) -> bool {
    is_refusal(reply) || reply.starts_with(&format!("-{OUTCOME_UNKNOWN}"))
}

/// A reply without the lengths of its arrays and strings.
pub(super) fn content(reply: &str) -> String {
    let words: Vec<&str> = reply.split(' ').filter(|word| !word.starts_with(['*', '$'])).collect();
    words.join(" ")
}
