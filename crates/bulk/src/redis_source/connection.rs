//! A connection to a Redis server.

use super::Address;
use anyhow::{Context, anyhow, bail};
use bytes::{Buf, Bytes, BytesMut};
use flotilla_api::redis::{ReplyReader, Value};
use flotilla_client::{Resolver, Stream, dial, encode_command};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

const CONNECT_TIME_MAX: Duration = Duration::from_secs(10);
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Twice the largest string of Redis.
const REPLY_BYTES_MAX: usize = 1 << 30;
const READ_BYTES: usize = 64 << 10;

pub struct Connection {
    stream: Box<dyn Stream>,
    reader: ReplyReader,
    received: BytesMut,
    unsent: Vec<u8>,
    database: u32,
}

/// The keys of a database.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyCount {
    pub all: u64,
    pub expiring: u64,
}

impl Connection {
    /// # Errors
    /// If the server is unreachable, or refuses the credentials.
    pub async fn open(address: &Address) -> anyhow::Result<Connection> {
        let opened = timeout(CONNECT_TIME_MAX, Connection::connect(address)).await;
        // Without TLS, Redis takes the handshake for the start of a command, and waits.
        let hint = if address.is_tls { "; if it has no TLS, use redis://" } else { "" };
        let opened = opened.unwrap_or_else(|_| Err(anyhow!("it did not respond in time{hint}")));
        opened.with_context(|| format!("cannot connect to Redis at {address}"))
    }

    async fn connect(address: &Address) -> anyhow::Result<Connection> {
        let addresses = Resolver::default().resolve(&address.to_string()).await?;
        let (socket, _) = dial(&addresses, CONNECT_TIME_MAX).await?;
        socket.set_nodelay(true)?;
        let stream: Box<dyn Stream> = if address.is_tls {
            let authorities = address.authorities.as_ref().context("TLS needs --from-ca")?;
            let secured = authorities.connect(address.host.trim_matches(['[', ']']), socket).await;
            Box::new(secured.context("TLS failed (a private authority needs --from-ca)")?)
        } else {
            Box::new(socket)
        };
        let mut connection = Connection {
            stream,
            reader: ReplyReader::new(REPLY_BYTES_MAX),
            received: BytesMut::new(),
            unsent: Vec::new(),
            database: 0,
        };
        match (&address.user, &address.password) {
            (Some(user), Some(password)) => connection.queue(&["AUTH", user, password]),
            (None, Some(password)) => connection.queue(&["AUTH", password]),
            (_, None) => connection.queue(&["PING"]),
        }
        let reply = connection.reply().await;
        match reply.context("check the port, and whether it needs rediss://")? {
            Value::Error(error) if error.starts_with("NOAUTH") => {
                bail!("it needs a password: set REDISCLI_AUTH")
            }
            // The error for an unknown command repeats its arguments.
            Value::Error(error) => {
                bail!("{}", error.split(", with args").next().unwrap_or_default())
            }
            _ => Ok(connection),
        }
    }

    /// The command is sent with the next call of [`Connection::reply`].
    pub fn queue(&mut self, words: &[impl AsRef<[u8]>]) {
        self.unsent.extend(encode_command(words));
    }

    /// The next reply, which may be an error.
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn reply(&mut self) -> anyhow::Result<Value> {
        let silent = |_| anyhow!("Redis has not responded for {} s", SILENCE_MAX.as_secs());
        if !self.unsent.is_empty() {
            let unsent = std::mem::take(&mut self.unsent);
            let send = async {
                self.stream.write_all(&unsent).await?;
                self.stream.flush().await
            };
            timeout(SILENCE_MAX, send).await.map_err(silent)?.context("cannot send to Redis")?;
        }
        loop {
            let mut rest = &self.received[..];
            let reply = self.reader.next(&mut rest).context("invalid reply")?;
            let taken = self.received.len() - rest.len();
            self.received.advance(taken);
            if let Some(reply) = reply {
                return Ok(reply);
            }
            self.received.reserve(READ_BYTES);
            let read = timeout(SILENCE_MAX, self.stream.read_buf(&mut self.received)).await;
            if read.map_err(silent)?.context("cannot read from Redis")? == 0 {
                bail!("Redis closed the connection");
            }
        }
    }

    /// # Errors
    /// If the connection fails, or the reply is an error.
    pub async fn call(&mut self, words: &[impl AsRef<[u8]>]) -> anyhow::Result<Value> {
        self.queue(words);
        match self.reply().await? {
            Value::Error(error) => {
                bail!("Redis refused {}: {error}", words[0].as_ref().escape_ascii())
            }
            reply => Ok(reply),
        }
    }

    pub(super) async fn select(&mut self, database: u32) -> anyhow::Result<()> {
        if database != self.database {
            self.call(&["SELECT", &database.to_string()]).await?;
            self.database = database;
        }
        Ok(())
    }

    /// Some keys, and the next cursor. The first and the last cursor are 0.
    pub(super) async fn scan(&mut self, cursor: &[u8]) -> anyhow::Result<(Vec<Bytes>, Bytes)> {
        if let Value::Array(reply) = self.call(&[b"SCAN", cursor, b"COUNT", b"1000"]).await?
            && let [Value::Bulk(next), Value::Array(keys)] = &reply[..]
        {
            return Ok((strings(keys).collect(), next.clone()));
        }
        bail!("unexpected reply to SCAN")
    }

    /// The databases that have keys.
    ///
    /// # Errors
    /// If the server does not report them.
    pub async fn key_counts(&mut self) -> anyhow::Result<BTreeMap<u32, KeyCount>> {
        let parse = |line: &str| {
            let (number, fields) = line.split_once(':')?;
            let field =
                |name| fields.split(',').find_map(|field| field.strip_prefix(name)?.parse().ok());
            let count = KeyCount { all: field("keys=")?, expiring: field("expires=").unwrap_or(0) };
            Some((number.parse().ok()?, count))
        };
        let info = self.info("keyspace").await?;
        let lines = info.lines().filter_map(|line| line.strip_prefix("db"));
        lines.map(|line| parse(line).context("unexpected reply to INFO keyspace")).collect()
    }

    /// # Errors
    /// If the server refuses `INFO`.
    pub async fn info(&mut self, section: &str) -> anyhow::Result<String> {
        match self.call(&["INFO", section]).await? {
            Value::Bulk(text) => Ok(String::from_utf8_lossy(&text).into_owned()),
            _ => bail!("unexpected reply to INFO"),
        }
    }
}

pub(super) fn strings(values: &[Value]) -> impl Iterator<Item = Bytes> {
    values.iter().filter_map(|value| match value {
        Value::Bulk(bytes) => Some(bytes.clone()),
        _ => None,
    })
}
