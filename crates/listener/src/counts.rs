//! Counts the keys and the Redis clients of the whole cluster, for `INFO` and the dashboard.

use bytes::Bytes;
use flotilla_gateway::ranges::{self, TimeLimit};
use flotilla_gateway::{Gateway, requests};
use flotilla_protocol::call::{Question, Topic};
use flotilla_protocol::counts::DatabaseCounts;
use flotilla_types::Space;
use flotilla_types::wire::{decode_with_format, encode_with_format};
use std::time::Duration;

const FORMAT: u8 = 1;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientCounts {
    pub connected: u64,
    pub blocked: u64,
}

impl ClientCounts {
    /// The answer to [`Topic::ClientCounts`].
    pub fn encode(self) -> Bytes {
        encode_with_format(FORMAT, &[self.connected, self.blocked])
    }

    /// `None` for a node without a Redis listener.
    fn decode(answer: Bytes) -> Option<ClientCounts> {
        let [connected, blocked] = decode_with_format(FORMAT, "counts of clients", answer).ok()?;
        Some(ClientCounts { connected, blocked })
    }
}

/// Of the nodes that answer in time.
pub async fn count_clients(node: &dyn Gateway, time_max: Duration) -> Option<ClientCounts> {
    let question = Question { topic: Topic::ClientCounts, body: Bytes::new() };
    let answers = requests::ask_all_nodes(question).send(node, time_max).await.ok()?;
    let mut total = ClientCounts::default();
    for counts in answers.bodies.into_iter().filter_map(|(_, body)| ClientCounts::decode(body)) {
        total.connected = total.connected.saturating_add(counts.connected);
        total.blocked = total.blocked.saturating_add(counts.blocked);
    }
    Some(total)
}

/// `None` unless all shards answer in time.
pub async fn count_keys(node: &dyn Gateway, time_max: Duration) -> Option<DatabaseCounts> {
    let limit = TimeLimit::PerRequest(time_max);
    let count = async {
        let mut totals = DatabaseCounts::default();
        for shard in ranges::count(node, time_max).await.ok()? {
            for (total, database) in totals.iter_mut().zip(Space::databases()) {
                *total += shard.keys_in(database, node, limit).await.ok()?;
            }
        }
        Some(totals)
    };
    tokio::time::timeout(time_max, count).await.ok()?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_of_clients_keep_their_encoding() {
        let counts = ClientCounts { connected: 3, blocked: 2 };
        let bytes = Bytes::from_static(&[1, 3, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(counts.encode(), bytes);
        assert_eq!(ClientCounts::decode(bytes), Some(counts));
    }
}
