//! The names of the keys that change in Redis, from `CLIENT TRACKING`. It names no database.
//!
//! A task reads them all the time, so they do not fill the memory of Redis.

use super::connection::strings;
use super::{Address, Connection};
use anyhow::{Context, anyhow, bail};
use bytes::Bytes;
use flotilla_api::redis::Value;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;

const PING_INTERVAL: Duration = Duration::from_millis(20);

pub struct Changes {
    state: watch::Sender<State>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct State {
    names: BTreeSet<Bytes>,
    pongs: u64,
    failure: Option<String>,
}

impl Changes {
    /// Must run inside a `LocalSet`.
    ///
    /// # Errors
    /// If the server has no tracking.
    pub async fn track(address: &Address) -> anyhow::Result<Changes> {
        let mut connection = Connection::open(address).await?;
        for command in [&["HELLO", "3"][..], &["CLIENT", "TRACKING", "ON", "BCAST"]] {
            connection
                .call(command)
                .await
                .context("--follow needs the tracking of Redis 6 or later")?;
        }
        let state = watch::Sender::new(State::default());
        let shared = state.clone();
        let task = tokio::task::spawn_local(async move {
            let Err(error) = listen(connection, &shared).await;
            shared.send_modify(|state| state.failure = Some(format!("{error:#}")));
        });
        Ok(Changes { state, task })
    }

    pub fn backlog(&self) -> usize {
        self.state.borrow().names.len()
    }

    /// The names of all changes before this call. It never returns after a failure.
    pub async fn take(&self) -> Vec<Bytes> {
        // One ping may be in flight. Redis answers the next before the changes of the same turn.
        let pongs = self.state.borrow().pongs + 3;
        let _ = self.state.subscribe().wait_for(|state| state.pongs >= pongs).await;
        let mut names = Vec::new();
        self.state.send_modify(|state| names.extend(std::mem::take(&mut state.names)));
        names
    }

    /// Waits until changes may have been missed.
    pub async fn failure(&self) -> anyhow::Error {
        let _ = self.state.subscribe().wait_for(|state| state.failure.is_some()).await;
        anyhow!(self.state.borrow().failure.clone().unwrap_or_default())
    }
}

impl Drop for Changes {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn listen(
    mut connection: Connection,
    state: &watch::Sender<State>,
) -> anyhow::Result<Infallible> {
    connection.queue(&["PING"]);
    loop {
        match connection.reply().await.context("the connection that tracks changes is lost")? {
            Value::Push(message) => match &message[..] {
                [Value::Bulk(kind), ..] if kind != "invalidate" => {}
                [_, Value::Array(names)] => {
                    state.send_modify(|state| state.names.extend(strings(names)))
                }
                _ => bail!("a database of Redis was flushed"),
            },
            _ => {
                state.send_modify(|state| state.pongs += 1);
                tokio::time::sleep(PING_INTERVAL).await;
                connection.queue(&["PING"]);
            }
        }
    }
}
