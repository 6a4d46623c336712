//! A connection to a Redis server.

use crate::Address;
use crate::info::Info;
use anyhow::{Context, anyhow, bail};
use bytes::{Buf, Bytes, BytesMut};
use flotilla_api::redis::{ReplyReader, Value};
use flotilla_client::{Resolver, Stream, dial, encode_command};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

const CONNECT_TIME_MAX: Duration = Duration::from_secs(10);
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Twice the largest string of Redis.
const REPLY_BYTES_MAX: usize = 1 << 30;
const READ_BYTES: usize = 64 << 10;
const TEMPORARY_ERRORS: [&str; 5] =
    ["BUSY ", "CLUSTERDOWN ", "LOADING ", "MASTERDOWN ", "TRYAGAIN "];

/// A failure that may pass. The next attempt needs a new connection.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unavailable(pub String);

pub(super) struct Connection {
    stream: Box<dyn Stream>,
    reader: ReplyReader,
    received: BytesMut,
    unsent: BytesMut,
    /// One entry for each command without a reply.
    awaited: VecDeque<Reply>,
    database: u32,
    has_failed: bool,
}

#[derive(PartialEq)]
enum Reply {
    Returned,
    Ignored,
}

impl Connection {
    pub(super) async fn open(address: &Address) -> anyhow::Result<Connection> {
        let mut connection = Connection::open_anonymously(address).await?;
        connection.log_in(address).await?;
        Ok(connection)
    }

    pub(super) async fn open_anonymously(address: &Address) -> anyhow::Result<Connection> {
        let opened = timeout(CONNECT_TIME_MAX, open_stream(address)).await;
        // Without TLS, Redis takes the handshake for the start of a command, and waits.
        let hint = if address.is_tls { "; if it has no TLS, use redis://" } else { "" };
        let opened = opened.unwrap_or_else(|_| Err(anyhow!("it did not respond in time{hint}")));
        Ok(Connection {
            stream: opened.with_context(|| Unavailable(cannot_connect(address)))?,
            reader: ReplyReader::new(REPLY_BYTES_MAX),
            received: BytesMut::new(),
            unsent: BytesMut::new(),
            awaited: VecDeque::new(),
            database: 0,
            has_failed: false,
        })
    }

    pub(super) async fn log_in(&mut self, address: &Address) -> anyhow::Result<()> {
        match (&address.user, &address.password) {
            (Some(user), Some(password)) => self.queue(&["AUTH", user, password]),
            (None, Some(password)) => self.queue(&["AUTH", password]),
            (_, None) => self.queue(&["PING"]),
        }
        let error = match self.receive().await {
            // In TLS 1.3, the server refuses a client only after the handshake.
            Err(error) if address.is_tls => error.context(
                "with `tls-auth-clients yes`, it needs a certificate that it trusts in --from-cert \
                 and --from-key",
            ),
            Err(error) => error.context("check the port, and whether it needs rediss://"),
            Ok(Value::Error(error)) if error.starts_with("NOAUTH") => {
                anyhow!("it needs a password: set REDISCLI_AUTH")
            }
            // The error for an unknown command repeats its arguments.
            Ok(Value::Error(error)) if !is_temporary(&error) => {
                anyhow!("{}", error.split(", with args").next().unwrap_or_default())
            }
            Ok(_) => return Ok(()),
        };
        Err(error.context(cannot_connect(address)))
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// The command is sent when a reply is needed.
    pub(super) fn queue(&mut self, words: &[impl AsRef<[u8]>]) {
        self.unsent.extend_from_slice(&encode_command(words));
        self.awaited.push_back(Reply::Returned);
    }

    pub(super) fn queue_ignoring_reply(&mut self, command: &str) {
        self.unsent.extend_from_slice(&encode_command(&[command]));
        self.awaited.push_back(Reply::Ignored);
    }

    /// Sends the queued commands. It is safe to cancel.
    pub(super) async fn flush(&mut self) -> std::io::Result<()> {
        self.stream.write_all_buf(&mut self.unsent).await?;
        self.stream.flush().await
    }

    /// The next reply. It may be an error, but a temporary one becomes [`Unavailable`].
    pub(super) async fn reply(&mut self) -> anyhow::Result<Value> {
        match self.receive().await? {
            Value::Error(error) if is_temporary(&error) => Err(self.fail(error)),
            reply => Ok(reply),
        }
    }

    /// The next reply or push message, whatever it is.
    pub(super) async fn receive(&mut self) -> anyhow::Result<Value> {
        loop {
            let value = self.read().await.map_err(|error| self.fail(format!("{error:#}")))?;
            if matches!(value, Value::Push(_)) || self.awaited.pop_front() != Some(Reply::Ignored) {
                return Ok(value);
            }
        }
    }

    fn fail(&mut self, reason: String) -> anyhow::Error {
        self.has_failed = true;
        Unavailable(reason).into()
    }

    async fn read(&mut self) -> anyhow::Result<Value> {
        let silent = |_| anyhow!("Redis has not responded for {} s", SILENCE_MAX.as_secs());
        loop {
            let mut rest = &self.received[..];
            let reply = self.reader.next(&mut rest).context("invalid reply")?;
            let taken = self.received.len() - rest.len();
            self.received.advance(taken);
            if let Some(reply) = reply {
                return Ok(reply);
            }
            let sent = timeout(SILENCE_MAX, self.flush()).await;
            sent.map_err(silent)?.context("cannot send to Redis")?;
            self.received.reserve(READ_BYTES);
            let read = timeout(SILENCE_MAX, self.stream.read_buf(&mut self.received)).await;
            if read.map_err(silent)?.context("cannot read from Redis")? == 0 {
                bail!("Redis closed the connection");
            }
        }
    }

    /// The reply to the command `name`, which must not be an error.
    pub(super) async fn success(&mut self, name: &str) -> anyhow::Result<Value> {
        match self.reply().await? {
            Value::Error(error) => bail!("Redis refused {name}: {error}"),
            reply => Ok(reply),
        }
    }

    pub(super) async fn call(&mut self, words: &[&str]) -> anyhow::Result<Value> {
        self.queue(words);
        self.success(words[0]).await
    }

    pub(super) async fn select(&mut self, database: u32) -> anyhow::Result<()> {
        if database != self.database {
            self.call(&["SELECT", &database.to_string()]).await?;
            self.database = database;
        }
        Ok(())
    }

    pub(super) fn queue_scan(&mut self, cursor: &[u8]) {
        self.queue(&[b"SCAN", cursor, b"COUNT", b"1000"]);
    }

    /// Some keys, and the next cursor. The first and the last cursor are 0.
    pub(super) async fn scan_reply(&mut self) -> anyhow::Result<(Vec<Bytes>, Bytes)> {
        if let Value::Array(reply) = self.success("SCAN").await?
            && let [Value::Bulk(next), Value::Array(keys)] = &reply[..]
        {
            return Ok((strings(keys).collect(), next.clone()));
        }
        bail!("unexpected reply to SCAN")
    }

    pub(super) async fn info(&mut self, section: &str) -> anyhow::Result<Info> {
        text(&self.call(&["INFO", section]).await?).map(Info).context("unexpected reply to INFO")
    }
}

async fn open_stream(address: &Address) -> anyhow::Result<Box<dyn Stream>> {
    let socket = open_socket(address).await?;
    if !address.is_tls {
        return Ok(Box::new(socket));
    }
    let authorities = address.authorities.as_ref().context("TLS needs --from-ca")?;
    let mut secured = authorities.connect(address.host.trim_matches(['[', ']']), socket).await;
    // Nodes often announce IP addresses, but share a certificate for the name of their service.
    if secured.is_err() && address.url_host != address.host {
        let name = address.url_host.trim_matches(['[', ']']);
        secured = authorities.connect(name, open_socket(address).await?).await.or(secured);
    }
    Ok(Box::new(secured.context(
        "TLS failed (a private authority needs --from-ca, and `tls-auth-clients` --from-cert)",
    )?))
}

async fn open_socket(address: &Address) -> anyhow::Result<TcpStream> {
    let addresses = Resolver::default().resolve(&address.to_string()).await?;
    let (socket, _) = dial(&addresses, CONNECT_TIME_MAX).await?;
    socket.set_nodelay(true)?;
    Ok(socket)
}

fn cannot_connect(address: &Address) -> String {
    format!("cannot connect to Redis at {address}")
}

fn is_temporary(error: &str) -> bool {
    TEMPORARY_ERRORS.iter().any(|start| error.starts_with(start))
}

pub(super) fn text(value: &Value) -> Option<String> {
    match value {
        Value::Bulk(bytes) | Value::Verbatim(_, bytes) => {
            Some(String::from_utf8_lossy(bytes).into_owned())
        }
        Value::Text(text) => Some(text.clone()),
        _ => None,
    }
}

/// A string in a map of RESP2, where names and values alternate.
pub(super) fn field<'a>(map: &'a Value, name: &str) -> Option<&'a Bytes> {
    let Value::Array(items) = map else { return None };
    items.chunks(2).find_map(|pair| match pair {
        [Value::Bulk(key), Value::Bulk(value)] if key == name => Some(value),
        _ => None,
    })
}

pub(super) fn strings(values: &[Value]) -> impl Iterator<Item = Bytes> {
    values.iter().filter_map(|value| match value {
        Value::Bulk(bytes) => Some(bytes.clone()),
        _ => None,
    })
}
