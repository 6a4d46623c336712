//! Counts the subscriptions of all nodes, for `PUBSUB`.

use super::Subscribers;
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_commands::SubscriptionKind;
use flotilla_protocol::call::{Answers, Question, Topic};
use flotilla_types::wire::{DecodeError, decode_with_format, encode_with_format};
use std::collections::BTreeMap;

const FORMAT: u8 = 1;

/// The number of subscribers by channel or pattern.
type Counts = BTreeMap<Bytes, u64>;

/// A question about some channels or patterns.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Census {
    Named(SubscriptionKind, Vec<Bytes>),
    WithPrefix(SubscriptionKind, Bytes),
}

impl Census {
    pub fn question(&self) -> Question {
        Question { topic: Topic::Subscribers, body: encode_with_format(FORMAT, self) }
    }

    /// Only names with subscribers are in the result. Silent nodes count as having none.
    ///
    /// # Errors
    /// If an answer is invalid.
    pub fn add_up(answers: Answers) -> Result<Counts, DecodeError> {
        let mut total = Counts::new();
        for (_, body) in answers.bodies.into_iter().filter(|(_, body)| !body.is_empty()) {
            for (name, count) in decode_with_format::<Counts>(FORMAT, "subscribers", body)? {
                let sum = total.entry(name).or_default();
                *sum = sum.saturating_add(count);
            }
        }
        Ok(total)
    }
}

impl Subscribers {
    /// This node's answer to [`Census::question`].
    pub fn answer(&self, question: Bytes) -> Bytes {
        let Ok(census) = decode_with_format(FORMAT, "census", question) else {
            return Bytes::new();
        };
        let registry = self.lock();
        let found: Vec<_> = match census {
            Census::Named(kind, names) => {
                names.iter().filter_map(|name| registry.names(kind).get_key_value(name)).collect()
            }
            Census::WithPrefix(kind, prefix) => {
                let from_prefix = registry.names(kind).range(prefix.clone()..);
                from_prefix.take_while(|(name, _)| name.starts_with(&prefix)).collect()
            }
        };
        let counts = found.into_iter().map(|(name, audience)| (name.clone(), audience.size()));
        encode_with_format(FORMAT, &counts.collect::<Counts>())
    }
}
