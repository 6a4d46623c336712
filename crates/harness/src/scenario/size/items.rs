//! Numbered items with incompressible values, in blocks. Most blocks are strings with scattered
//! keys, some have rising keys, and some are a hash.

use anyhow::{bail, ensure};
use flotilla_api::redis::Value;
use flotilla_client::{Connection, encode_command};
use flotilla_types::Rng;
use futures_util::future::try_join_all;
use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

const BLOCK_ITEMS: u64 = 64;
const CLIENTS: usize = 6;
const BLOCK_TIME_MAX: Duration = Duration::from_secs(120);

/// Values are parts of it. Two that overlap hardly ever share a compressed block.
static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    Vec::from_iter((0..2 << 20).map(|seed| Rng::new(seed).next_u64().to_le_bytes()))
        .into_flattened()
});

#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    /// Each round has other values.
    Write {
        round: u64,
    },
    Expect {
        round: u64,
    },
    Expire,
    Delete,
    ExpectNothing,
}

pub(super) struct Items {
    pub(super) addresses: Vec<SocketAddr>,
    pub(super) value_bytes: usize,
}

impl Items {
    pub(super) fn blocks_in(&self, bytes: u64) -> u64 {
        bytes / BLOCK_ITEMS / self.value_bytes as u64
    }

    /// Repeats a block after an error, and returns those errors. A wrong value is a failure.
    pub(super) async fn run(
        &self,
        action: Action,
        blocks: impl Iterator<Item = u64>,
    ) -> anyhow::Result<Vec<String>> {
        let (blocks, errors, turn) = (RefCell::new(blocks), RefCell::new(Vec::new()), Cell::new(0));
        let next = || blocks.borrow_mut().next();
        let client = async |_| {
            let mut connection = Connection::open(
                self.addresses[turn.replace(turn.get() + 1) % self.addresses.len()],
            )
            .await?;
            while let Some(block) = next() {
                let began = Instant::now();
                while let Some(error) =
                    timeout(BLOCK_TIME_MAX, self.send(action, block, &mut connection)).await??
                {
                    ensure!(
                        began.elapsed() < BLOCK_TIME_MAX,
                        "{action:?} of block {block}: {error}"
                    );
                    errors.borrow_mut().push(error);
                    sleep(Duration::from_millis(200)).await;
                }
            }
            Ok(())
        };
        try_join_all((0..CLIENTS).map(client)).await?;
        Ok(errors.take())
    }

    /// Returns the last error reply.
    pub(super) async fn send(
        &self,
        action: Action,
        block: u64,
        connection: &mut Connection,
    ) -> anyhow::Result<Option<String>> {
        let items = block * BLOCK_ITEMS..(block + 1) * BLOCK_ITEMS;
        connection
            .send(&Vec::from_iter(items.clone().map(|item| self.command(action, item))).concat())
            .await?;
        let mut error = None;
        for item in items {
            match (action, Value::parse(connection.read_redis_reply().await?)?) {
                (_, Value::Error(text)) => error = Some(text),
                (Action::Expect { round }, Value::Bulk(found))
                    if found == self.value(item, round) => {}
                (Action::ExpectNothing, Value::Null) => {}
                (Action::Expect { .. } | Action::ExpectNothing, _) => {
                    bail!("item {item} fails {action:?}")
                }
                _ => {}
            }
        }
        Ok(error)
    }

    fn value(&self, item: u64, round: u64) -> Vec<u8> {
        let start = Rng::new(item << 16 | round).below((NOISE.len() - self.value_bytes) as u64);
        NOISE[start as usize..][..self.value_bytes].to_vec()
    }

    fn command(&self, action: Action, item: u64) -> Vec<u8> {
        let block = item / BLOCK_ITEMS;
        let scattered = |number| Rng::new(number).next_u64();
        let (key, field) = match block % 7 {
            0 => (format!("hash:{:x}", scattered(block)), Some(item.to_string())),
            1 => (format!("time:{item:012}"), None),
            _ => (format!("string:{:x}", scattered(item)), None),
        };
        let (name, value) = match action {
            Action::Expire => return encode_command(&["EXPIRE", &key, "1"]),
            Action::Delete => return encode_command(&["DEL", &key]),
            Action::Write { round } => ("SET", Some(self.value(item, round))),
            Action::Expect { .. } | Action::ExpectNothing => ("GET", None),
        };
        let name = if field.is_some() { format!("H{name}") } else { name.to_owned() };
        let words = [name, key].into_iter().chain(field).map(String::into_bytes).chain(value);
        encode_command(&Vec::from_iter(words))
    }
}
