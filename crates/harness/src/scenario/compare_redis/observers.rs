//! Hears all that a cluster tells about its keys: watch events, keyspace events and invalidations.

use super::{REPLY_TIME_MAX, exchange};
use crate::redis_client::{RedisClient, last_text};
use anyhow::{Context, bail};
use flotilla_api::redis::Value;
use flotilla_client::{Connection, encode_request};
use flotilla_local_cluster::cluster::Cluster;
use std::collections::BTreeMap;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// These keys are written after each pipeline. There are enough to have one in each shard.
const MARK: &str = "~mark";
const MARKS: usize = 40;

/// The events for each kind of observer and each key.
pub(super) type Heard = BTreeMap<(String, String), Vec<String>>;

pub(super) struct Observers {
    writer: RedisClient,
    watch: Lines<BufReader<TcpStream>>,
    subscriber: Connection,
}

impl Observers {
    pub(super) async fn open(
        cluster: &Cluster,
        setting: Option<&str>,
    ) -> anyhow::Result<Observers> {
        let address = cluster.redis_addresses()[0];
        let mut writer = RedisClient::new(address);
        if let Some(letters) = setting {
            writer.call(&["CONFIG", "SET", "notify-keyspace-events", letters]).await?;
        }
        let mut socket = TcpStream::connect(cluster.addresses()[0]).await?;
        socket.write_all(&encode_request("GET", "/v1/watch?prefix=", "", &[])).await?;
        let mut watch = BufReader::new(socket).lines();
        timeout(REPLY_TIME_MAX, watch.next_line()).await??;
        let mut subscriber = Connection::open(address).await?;
        let lines = ["hello 3", "client tracking on bcast", "psubscribe __keyspace@*"];
        exchange(&mut subscriber, &lines.map(|line| line.split(' ').map(str::to_owned).collect()))
            .await?;
        Ok(Observers { writer, watch, subscriber })
    }

    /// Returns the events of all commands that were answered since the last call.
    pub(super) async fn read(&mut self) -> anyhow::Result<Heard> {
        // It waits for the commits of answered transactions, whose events must precede the marks.
        for database in ["1", "0"] {
            self.writer.call(&["SELECT", database]).await?;
            self.writer.call(&["KEYS", "*"]).await?;
        }
        let marks = Vec::from_iter((0..MARKS).map(|number| format!("{MARK}{number}")));
        let pairs = marks.iter().flat_map(|mark| [mark, "1"]);
        self.writer.call(&Vec::from_iter(["MSET"].into_iter().chain(pairs))).await?;
        let mut heard = Heard::new();
        timeout(REPLY_TIME_MAX, self.read_watch(&mut heard)).await??;
        timeout(REPLY_TIME_MAX, self.read_pushes(&mut heard)).await??;
        heard.retain(|(_, key), _| !key.starts_with(MARK));
        Ok(heard)
    }

    async fn read_watch(&mut self, heard: &mut Heard) -> anyhow::Result<()> {
        let (mut marks, mut name) = (0, String::new());
        while marks < MARKS {
            let line = self.watch.next_line().await?.context("the watch has ended")?;
            if let Some(event) = line.strip_prefix("event: ") {
                event.clone_into(&mut name);
            }
            let Some(data) = line.strip_prefix("data: ") else { continue };
            let data: serde_json::Value = serde_json::from_str(data)?;
            let Some(key) = data["key"].as_str() else { continue };
            marks += usize::from(key.starts_with(MARK) && name == "put");
            let mut event = name.clone();
            for field in
                ["value", "value_b64", "type", "length"].iter().filter_map(|field| data.get(field))
            {
                event += &format!(" {field}");
            }
            event += if data["expires_at_ms"].is_null() { "" } else { " expires" };
            let events = heard.entry(("watch".to_owned(), key.to_owned())).or_default();
            // A consumer's time is written only if the clock has advanced since its last command.
            if data["type"] != "stream" || events.last() != Some(&event) {
                events.push(event);
            }
        }
        Ok(())
    }

    /// A connection sends its invalidations before its messages.
    async fn read_pushes(&mut self, heard: &mut Heard) -> anyhow::Result<()> {
        let mut marks = 0;
        while marks < MARKS {
            let push = Value::parse(self.subscriber.read_redis_reply().await?)?;
            let Value::Push(parts) = &push else { bail!("a subscriber got {push:?}") };
            match Vec::from_iter(parts.iter().filter_map(last_text))[..] {
                // Those of one key are merged while they wait.
                ["invalidate", key] => {
                    heard.insert(("cache".to_owned(), key.to_owned()), vec!["invalid".to_owned()]);
                }
                ["pmessage", _, channel, event] => {
                    let (kind, key) = channel.split_once(':').context("a channel names its key")?;
                    marks += usize::from(key.starts_with(MARK) && event == "set");
                    heard
                        .entry((kind.to_owned(), key.to_owned()))
                        .or_default()
                        .push(event.to_owned());
                }
                _ => {}
            }
        }
        Ok(())
    }
}
