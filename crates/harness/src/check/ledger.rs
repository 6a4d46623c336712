//! Checks that a cluster is one moment of a history of bank transfers.
//!
//! A *session* is a series of transfers on one connection, and ends at its first error. Each
//! transfer also increments the counter of its session. So the counters say exactly which transfers
//! a cluster contains, and the balances must follow from those. So must the hash [`PAID`].

use crate::redis_client::RedisClient;
use anyhow::{Context, ensure};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Enough to reach every shard of a small cluster. Each begins with a balance of zero.
pub const ACCOUNTS: usize = 256;
/// For each account, the sum of its transfers with a receipt. The hash is large enough for pages.
pub const PAID: &str = "paid";
/// A node reads its clock, and then has this long to confirm the point.
const POINT_DELAY_MS_MAX: u64 = 2_000;
const KEYS_PER_READ: usize = 100;

#[derive(Debug, Default)]
pub struct Ledger {
    pub sessions: Vec<Session>,
}

#[derive(Debug)]
pub struct Session {
    pub node: SocketAddr,
    pub transfers: Vec<Transfer>,
}

#[derive(Clone, Debug, Default)]
pub struct Transfer {
    pub from: usize,
    pub to: usize,
    pub amount: i64,
    pub has_receipt: bool,
    /// Unix time.
    pub sent_ms: u64,
    pub ended_ms: u64,
    /// A transfer with an error may take effect at any later time, or never.
    pub error: Option<String>,
}

pub fn account_key(account: usize) -> String {
    format!("account:{account}")
}

pub fn session_key(session: usize) -> String {
    format!("session:{session}")
}

impl Ledger {
    pub fn acknowledged(&self) -> usize {
        let transfers = self.sessions.iter().flat_map(|session| &session.transfers);
        transfers.filter(|transfer| transfer.error.is_none()).count()
    }

    /// The cluster must be the moment `point_ms`. Returns how many transfers it contains.
    pub async fn check(&self, client: &mut RedisClient, point_ms: u64) -> anyhow::Result<usize> {
        let counters = read(client, (0..self.sessions.len()).map(session_key).collect()).await?;
        let balances = read(client, (0..ACCOUNTS).map(account_key).collect()).await?;
        let paid = client.texts(&["HGETALL", PAID]).await?;
        let transfers = self.compare(&counters, &balances, point_ms);
        let transfers = transfers.with_context(|| format!("point {point_ms}"))?;
        self.compare_paid(&counters, &paid).with_context(|| format!("point {point_ms}"))?;
        Ok(transfers)
    }

    /// `words` are the fields and values of [`PAID`].
    fn compare_paid(&self, counters: &[i64], words: &[String]) -> anyhow::Result<()> {
        let mut expected = BTreeMap::<usize, i64>::new();
        for (session, counter) in self.sessions.iter().zip(counters) {
            let present = &session.transfers[..*counter as usize];
            for transfer in present.iter().filter(|transfer| transfer.has_receipt) {
                *expected.entry(transfer.from).or_default() += transfer.amount;
            }
        }
        let mut found = BTreeMap::new();
        for [account, sum] in words.as_chunks().0 {
            found.insert(account.parse()?, sum.parse()?);
        }
        ensure!(found == expected, "the hash {PAID} has {found:?}, not {expected:?}");
        Ok(())
    }

    fn compare(&self, counters: &[i64], balances: &[i64], point_ms: u64) -> anyhow::Result<usize> {
        let sum: i64 = balances.iter().sum();
        ensure!(sum == 0, "the sum of all accounts is {sum}, not 0");
        let mut present = Vec::new();
        let mut absent = Vec::new();
        for (session, counter) in self.sessions.iter().zip(counters) {
            let parts = session.transfers.split_at_checked(*counter as usize);
            let (before, after) = parts.context("a session has more transfers than it sent")?;
            present.extend(before);
            absent.extend(after.first().filter(|transfer| transfer.error.is_none()));
        }

        let first_absent = absent.iter().min_by_key(|transfer| transfer.ended_ms);
        if let Some(first) = first_absent {
            ensure!(first.ended_ms >= point_ms, "lost: {first:?}");
        }
        if let Some(last) = present.iter().max_by_key(|transfer| transfer.sent_ms) {
            ensure!(last.sent_ms <= point_ms + POINT_DELAY_MS_MAX, "after the point: {last:?}");
            let is_in_order = first_absent.is_none_or(|first| last.sent_ms <= first.ended_ms);
            ensure!(is_in_order, "not one moment: it has {last:?} without {first_absent:?}");
        }

        let mut expected = vec![0; balances.len()];
        for transfer in &present {
            expected[transfer.from] -= transfer.amount;
            expected[transfer.to] += transfer.amount;
        }
        for (account, (found, expected)) in balances.iter().zip(expected).enumerate() {
            ensure!(*found == expected, "account {account} has {found}, not {expected}");
        }
        Ok(present.len())
    }
}

async fn read(client: &mut RedisClient, keys: Vec<String>) -> anyhow::Result<Vec<i64>> {
    let mut numbers = Vec::new();
    for keys in keys.chunks(KEYS_PER_READ) {
        for text in client.texts(&[&["MGET".to_owned()], keys].concat()).await? {
            numbers.push(if text.is_empty() { 0 } else { text.parse()? });
        }
    }
    Ok(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Transfers of 1, 2 and 4, one after the other. The first one has failed.
    fn ledger() -> Ledger {
        let session = |amount: i64| {
            let sent_ms = 5_000 + 10 * amount as u64;
            let error = (amount == 1).then(String::new);
            let ended_ms = sent_ms + 5;
            let transfer =
                Transfer { from: 0, to: 1, amount, has_receipt: true, sent_ms, ended_ms, error };
            Session { node: ([127, 0, 0, 1], 0).into(), transfers: vec![transfer] }
        };
        Ledger { sessions: [1, 2, 4].map(session).into() }
    }

    #[test]
    fn failed_transfer_may_be_present_or_absent() {
        assert_eq!(ledger().compare(&[0, 1, 0], &[-2, 2], 5_030).unwrap(), 1);
        assert_eq!(ledger().compare(&[1, 1, 0], &[-3, 3], 5_030).unwrap(), 2);
    }

    #[test]
    fn hash_must_have_the_sums_of_the_present_transfers() {
        for (sum, is_right) in [("6", true), ("7", false), ("2", false)] {
            let words = ["0".to_owned(), sum.to_owned()];
            assert_eq!(ledger().compare_paid(&[0, 1, 1], &words).is_ok(), is_right, "{sum}");
        }
    }

    #[test]
    fn each_kind_of_wrong_state_is_found() {
        for (counters, balances, point_ms, expected) in [
            ([0, 1, 0], [-2, 0], 5_030, "the sum"),
            ([0, 1, 0], [0, 0], 5_030, "account 0"),
            ([0, 2, 0], [-4, 4], 5_030, "more transfers"),
            ([0, 0, 0], [0, 0], 5_030, "lost"),
            ([0, 1, 0], [-2, 2], 1_000, "after the point"),
            ([0, 0, 1], [-4, 4], 5_000, "not one moment"),
        ] {
            let error = ledger().compare(&counters, &balances, point_ms).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
