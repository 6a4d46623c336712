//! What a node of a Redis Cluster reports about slots: `CLUSTER NODES`, and redirects.
//!
//! Only a node's own line counts for its slots. The other lines come from gossip, and may be old.

use crate::Address;
use crate::connection::{Connection, text};
use crate::probe::RIGHTS;
use anyhow::{Context, bail};
use flotilla_api::redis::Value;
use flotilla_types::{SLOT_COUNT, Slot};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

pub(super) const CLUSTER_NODES: [&str; 2] = ["CLUSTER", "NODES"];

/// Empty for a server without cluster mode.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServerId(pub(super) String);

#[derive(Default)]
pub(super) struct ClusterNodes {
    /// `None` if the node is a replica.
    pub(super) own: Option<Holdings>,
    /// Without those that have failed.
    pub(super) primaries: BTreeMap<ServerId, Address>,
}

/// The slots of a primary.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Holdings {
    /// Of two claims to a slot, the one with the higher epoch is valid.
    pub(super) epoch: u64,
    owned: Vec<RangeInclusive<Slot>>,
    migrating: BTreeMap<Slot, ServerId>,
    importing: BTreeSet<Slot>,
}

/// Which keys of a slot a primary has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Share {
    None,
    All,
    /// Those that have not moved to this primary yet.
    MigratingTo(ServerId),
    /// Those that have arrived.
    Importing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Redirect {
    Moved,
    /// The slot is migrating, and its owner does not have the key.
    Ask,
}

pub(super) fn all_slots() -> impl Iterator<Item = Slot> {
    (0..SLOT_COUNT as u16).map(Slot)
}

impl ClusterNodes {
    pub(super) async fn ask(
        redis: &mut Connection,
        address: &Address,
    ) -> anyhow::Result<ClusterNodes> {
        redis.queue(&CLUSTER_NODES);
        ClusterNodes::parse(&redis.reply().await?, address)
    }

    pub(super) fn parse(reply: &Value, asked: &Address) -> anyhow::Result<ClusterNodes> {
        if let Value::Error(error) = reply {
            bail!("an import of a Redis Cluster needs the rights {RIGHTS} +cluster|nodes: {error}");
        }
        let mut nodes = ClusterNodes::default();
        text(reply)
            .and_then(|text| text.lines().try_for_each(|line| nodes.add(line, asked)))
            .context("unexpected reply to CLUSTER NODES")?;
        Ok(nodes)
    }

    fn add(&mut self, line: &str, asked: &Address) -> Option<()> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [id, endpoint, flags, _, _, _, epoch, _, slots @ ..] = &words[..] else { return None };
        let has_flag = |name| flags.split(',').any(|flag| flag == name);
        if !has_flag("master") || ["fail", "noaddr", "handshake"].into_iter().any(has_flag) {
            return Some(());
        }
        if has_flag("myself") {
            self.own = Some(Holdings::parse(epoch.parse().ok()?, slots)?);
        }
        // IP:PORT@BUS-PORT,HOSTNAME
        let (ip, port) = endpoint.split(['@', ',']).next()?.rsplit_once(':')?;
        let hostname = endpoint.split(',').nth(1).filter(|name| !name.is_empty());
        // Certificates usually have names. A node that has never met another knows no address.
        let address = match hostname {
            Some(name) if asked.is_tls => asked.of_peer(name, port.parse().ok()?),
            _ if ip.is_empty() => asked.clone(),
            _ => asked.of_peer(ip, port.parse().ok()?),
        };
        self.primaries.insert(ServerId((*id).to_owned()), address);
        Some(())
    }
}

impl Holdings {
    pub(super) fn everything() -> Holdings {
        Holdings { owned: vec![Slot(0)..=Slot(SLOT_COUNT as u16 - 1)], ..Holdings::default() }
    }

    pub(super) fn parse(epoch: u64, words: &[&str]) -> Option<Holdings> {
        let slot = |text: &str| text.parse().ok().map(Slot);
        let mut holdings = Holdings { epoch, ..Holdings::default() };
        for word in words {
            let word = word.trim_matches(['[', ']']);
            if let Some((number, target)) = word.split_once("->-") {
                holdings.migrating.insert(slot(number)?, ServerId(target.to_owned()));
            } else if let Some((number, _)) = word.split_once("-<-") {
                holdings.importing.insert(slot(number)?);
            } else {
                let (first, last) = word.split_once('-').unwrap_or((word, word));
                holdings.owned.push(slot(first)?..=slot(last)?);
            }
        }
        holdings.owned.sort_by_key(|range| *range.start());
        Some(holdings)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.owned.is_empty() && self.importing.is_empty()
    }

    pub(super) fn owns(&self, slot: Slot) -> bool {
        let index = self.owned.partition_point(|range| *range.end() < slot);
        self.owned.get(index).is_some_and(|range| range.contains(&slot))
    }

    pub(super) fn share(&self, slot: Slot) -> Share {
        if self.owns(slot) {
            self.migrating.get(&slot).cloned().map_or(Share::All, Share::MigratingTo)
        } else if self.importing.contains(&slot) {
            Share::Importing
        } else {
            Share::None
        }
    }
}

impl Redirect {
    pub(super) fn of(error: &str) -> Option<Redirect> {
        match error.split(' ').next()? {
            "MOVED" => Some(Redirect::Moved),
            "ASK" => Some(Redirect::Ask),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn live_primaries_and_own_slots_are_read() {
        let reply = Value::bulk(
            "a :1@11 myself,master - 0 0 7 connected 9 0-5 [5->-b] [6-<-b]\n\
             b ::1:2@12,,shard-id=x master,fail? - 0 0 2 connected 6-8\n\
             c 10.0.0.3:3@13,third master - 0 0 3 connected\n\
             d 10.0.0.4:4@14 slave a 0 0 7 connected\n\
             e 10.0.0.5:5@15 master,fail - 0 0 1 disconnected\n",
        );
        let asked = "rediss://first:1".parse().unwrap();
        let nodes = ClusterNodes::parse(&reply, &asked).unwrap();
        let addresses: Vec<String> = nodes.primaries.values().map(Address::to_string).collect();
        assert_eq!(addresses, ["first:1", "[::1]:2", "third:3"]);
        let own = nodes.own.unwrap();
        let migrating = Share::MigratingTo(ServerId("b".to_owned()));
        assert_eq!(
            [0, 5, 6, 7, 9].map(|slot| own.share(Slot(slot))),
            [Share::All, migrating, Share::Importing, Share::None, Share::All]
        );
        assert!(ClusterNodes::parse(&Value::bulk("a b"), &asked).is_err());
    }
}
