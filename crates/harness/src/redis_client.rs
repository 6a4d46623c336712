//! A Redis client that connects again after a failure. It never repeats a command.

use anyhow::{Context, bail};
use flotilla_api::Token;
use flotilla_api::redis::Value;
use flotilla_client::{Authorities, Connection, Stream, encode_command};
use std::net::SocketAddr;
use std::time::Duration;

/// Longer than a node tries to find the outcome of a pop.
pub const REPLY_TIME_MAX: Duration = Duration::from_secs(60);

/// For nodes with TLS and users.
#[derive(Clone)]
pub struct Credentials {
    pub authorities: Authorities,
    pub token: Token,
}

pub struct RedisClient {
    address: SocketAddr,
    credentials: Option<Credentials>,
    connection: Option<Connection<Box<dyn Stream>>>,
}

impl RedisClient {
    pub fn new(address: SocketAddr) -> RedisClient {
        RedisClient { address, credentials: None, connection: None }
    }

    pub fn with_credentials(self, credentials: Option<Credentials>) -> RedisClient {
        RedisClient { credentials, ..self }
    }

    async fn connect(&self) -> anyhow::Result<Connection<Box<dyn Stream>>> {
        let authorities = self.credentials.as_ref().map(|credentials| &credentials.authorities);
        let mut connection = Connection::open_with(self.address, authorities).await?;
        if let Some(Credentials { token, .. }) = &self.credentials {
            connection.send(&encode_command(&["AUTH", token.as_str()])).await?;
            if let Value::Error(error) = Value::parse(connection.read_redis_reply().await?)? {
                bail!(error);
            }
        }
        Ok(connection)
    }

    /// An error reply is an error.
    pub async fn call(&mut self, words: &[impl AsRef<[u8]>]) -> anyhow::Result<Value> {
        self.pipeline(&[encode_command(words)]).await
    }

    pub async fn integer(&mut self, words: &[&str]) -> anyhow::Result<i64> {
        match self.call(words).await? {
            Value::Integer(number) => Ok(number),
            other => bail!("{}: expected an integer, got {other:?}", words[0]),
        }
    }

    /// For a command that returns an array. A null becomes an empty string.
    pub async fn texts(&mut self, words: &[impl AsRef<[u8]>]) -> anyhow::Result<Vec<String>> {
        let Value::Array(items) = self.call(words).await? else { bail!("expected an array") };
        Ok(items.iter().map(|item| last_text(item).unwrap_or_default().to_owned()).collect())
    }

    /// Sends encoded commands together. Returns the first error, or the last reply.
    pub async fn pipeline(&mut self, commands: &[Vec<u8>]) -> anyhow::Result<Value> {
        let mut connection = self.send(commands).await?;
        let mut last = Value::Null;
        for _ in commands {
            let reply = tokio::time::timeout(REPLY_TIME_MAX, connection.read_redis_reply()).await;
            last = Value::parse(reply.context("no reply")??)?;
            if let Value::Error(error) = last {
                bail!(error);
            }
        }
        self.connection = Some(connection);
        Ok(last)
    }

    /// Sends encoded commands together. Returns the bytes of all replies, also those of errors.
    pub async fn raw_replies(&mut self, commands: &[Vec<u8>]) -> anyhow::Result<Vec<Vec<u8>>> {
        let mut connection = self.send(commands).await?;
        let mut replies = Vec::new();
        for _ in commands {
            let reply = tokio::time::timeout(REPLY_TIME_MAX, connection.read_redis_reply()).await;
            replies.push(reply.context("no reply")??.to_vec());
        }
        self.connection = Some(connection);
        Ok(replies)
    }

    /// The caller puts the connection back once it has read all replies.
    async fn send(&mut self, commands: &[Vec<u8>]) -> anyhow::Result<Connection<Box<dyn Stream>>> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => tokio::time::timeout(REPLY_TIME_MAX, self.connect()).await??,
        };
        connection.send(&commands.concat()).await?;
        Ok(connection)
    }
}

/// The string that a reply is, or ends with.
pub fn last_text(reply: &Value) -> Option<&str> {
    match reply {
        Value::Bulk(bytes) => std::str::from_utf8(bytes).ok(),
        Value::Array(items) => last_text(items.last()?),
        _ => None,
    }
}
