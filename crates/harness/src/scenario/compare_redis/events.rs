//! Compares the keyspace events of both servers. Only the events of one key have an order.

use super::exchange;
use super::pipelines::Words;
use anyhow::{bail, ensure};
use flotilla_api::redis::Value;
use flotilla_client::{Connection, encode_command};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

const EVENT_TIME_MAX: Duration = Duration::from_secs(20);
/// Valkey also sends these if the command has changed nothing.
const IGNORED: [&str; 2] = ["ltrim", "xsetid"];

/// The events of each channel.
type Heard = BTreeMap<String, Vec<String>>;

pub(super) struct Events {
    ours: Subscriber,
    theirs: Subscriber,
}

struct Subscriber {
    address: SocketAddr,
    connection: Connection,
}

impl Events {
    pub(super) async fn subscribe(ours: SocketAddr, theirs: SocketAddr) -> anyhow::Result<Events> {
        Ok(Events { ours: Subscriber::open(ours).await?, theirs: Subscriber::open(theirs).await? })
    }

    /// Call this after both servers have answered. A surplus event may show only in the next call.
    pub(super) async fn compare(&mut self, commands: &[Words]) -> anyhow::Result<()> {
        // Only Flotilla reports the keys of a flush, and a value that a failed `BITFIELD` has
        // padded.
        if commands.iter().flatten().any(|word| word.starts_with("flush") || word == "fail") {
            return self.restart().await;
        }
        let mut theirs = self.theirs.read_sent().await?;
        // For a deadline in the past, Flotilla has the events of Redis 7.4, such as `del`.
        if theirs.values().flatten().any(|event| event.ends_with("expired")) {
            return self.restart().await;
        }
        let mut ours = self.ours.read_as_many(&theirs).await?;
        // For `MSETEX`, Redis sends `expire` before `set`. Flotilla has the order of `SET`.
        if commands.iter().flatten().any(|word| word == "msetex") {
            for events in ours.values_mut().chain(theirs.values_mut()) {
                events.sort_by_key(|event| event == "expire");
            }
        }
        let mut channels = ours.keys().chain(theirs.keys());
        let Some(channel) = channels.find(|name| ours.get(*name) != theirs.get(*name)) else {
            return Ok(());
        };
        let (_, key) = channel.split_once(':').unwrap_or_default();
        let causes = commands.iter().filter(|words| words.iter().any(|word| word == key));
        let causes: Vec<_> = causes.map(|words| format!("{:.100}", words.join(" "))).collect();
        bail!(
            "{channel:?}\n  Flotilla: {:?}\n  expected: {:?}\n  after {causes:?}",
            ours.get(channel),
            theirs.get(channel)
        )
    }

    async fn restart(&mut self) -> anyhow::Result<()> {
        *self = Events::subscribe(self.ours.address, self.theirs.address).await?;
        Ok(())
    }
}

impl Subscriber {
    async fn open(address: SocketAddr) -> anyhow::Result<Subscriber> {
        let mut connection = Connection::open(address).await?;
        // `KEYS` waits for the commits of answered transactions, whose events must not follow.
        let lines = ["config set notify-keyspace-events KA", "keys *", "psubscribe __keyspace@*"];
        let commands = lines.map(|line| line.split(' ').map(str::to_owned).collect());
        for reply in exchange(&mut connection, &commands).await? {
            ensure!(!reply.starts_with(b"-"), "cannot subscribe: {}", reply.escape_ascii());
        }
        Ok(Subscriber { address, connection })
    }

    /// Valkey sends all earlier events before its reply to a `PING`.
    async fn read_sent(&mut self) -> anyhow::Result<Heard> {
        self.connection.send(&encode_command(&["ping"])).await?;
        let mut heard = Heard::new();
        while self.read_into(&mut heard).await? {}
        Ok(heard)
    }

    /// Returns fewer events if they do not arrive in time.
    async fn read_as_many(&mut self, expected: &Heard) -> anyhow::Result<Heard> {
        let mut heard = Heard::new();
        for (channel, events) in expected {
            while heard.get(channel).map_or(0, Vec::len) < events.len() {
                match tokio::time::timeout(EVENT_TIME_MAX, self.read_into(&mut heard)).await {
                    Ok(result) => result?,
                    Err(_) => return Ok(heard),
                };
            }
        }
        Ok(heard)
    }

    /// Returns false for a reply that is not a message.
    async fn read_into(&mut self, heard: &mut Heard) -> anyhow::Result<bool> {
        let reply = self.connection.read_redis_reply().await?;
        let Ok(Value::Array(parts)) = Value::parse(reply) else {
            bail!("a subscriber got {}", reply.escape_ascii())
        };
        let [_, _, Value::Bulk(channel), Value::Bulk(event)] = &parts[..] else { return Ok(false) };
        let [channel, event] = [channel, event].map(|text| String::from_utf8_lossy(text));
        if !IGNORED.contains(&&*event) {
            heard.entry(channel.into()).or_default().push(event.into());
        }
        Ok(true)
    }
}
