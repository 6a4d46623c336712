//! Lists each key that a database has throughout the scan, also while slots move.
//!
//! `SCAN` returns a key if the server has it at every step. So each step also asks the server for
//! its slots, and a pass over a server counts only for the slots whose share has never changed.
//! The other slots need another pass. A slot may stay half moved. Its keys move in one direction,
//! so a pass over the old owner and then one over the new owner find them all.

use crate::Source;
use crate::cluster_nodes::{CLUSTER_NODES, ClusterNodes, Holdings, ServerId, Share, all_slots};
use crate::connection::Unavailable;
use crate::source::Attempts;
use bytes::Bytes;
use flotilla_types::Slot;
use std::collections::BTreeMap;

pub struct KeyScan {
    database: u32,
    /// The slots that are not listed yet. With a server, only the keys that have moved there.
    missing: BTreeMap<Slot, Option<ServerId>>,
    pass: Option<Pass>,
    /// Passes in a row that have completed no slot.
    futile_passes: Attempts,
}

/// One `SCAN` of one server.
struct Pass {
    server: ServerId,
    cursor: Bytes,
    /// At the last step.
    holdings: Holdings,
    /// The missing slots for which the pass still counts.
    shares: BTreeMap<Slot, Share>,
}

impl KeyScan {
    pub fn new(database: u32) -> KeyScan {
        let missing = all_slots().map(|slot| (slot, None)).collect();
        KeyScan { database, missing, pass: None, futile_passes: Attempts::default() }
    }

    /// Some keys, or `None` at the end. A key may be returned several times.
    pub async fn next(&mut self, source: &mut Source) -> anyhow::Result<Option<Vec<Bytes>>> {
        let mut attempts = Attempts::default();
        while let Some(&Slot(first)) = self.missing.keys().next() {
            // After a failover, the new primary needs a new pass.
            self.pass.take_if(|pass| !source.primaries().contains_key(&pass.server));
            if self.pass.is_none() {
                let error = Unavailable(format!("slot {first} of the Redis Cluster keeps moving"));
                source.recover(error.into(), &mut self.futile_passes).await?;
                self.pass = self.choose_pass(source.primaries());
            }
            let Some(pass) = &mut self.pass else { continue };
            match pass.step(source, self.database).await {
                Ok(keys) => {
                    if let Some(pass) = self.pass.take_if(|pass| pass.has_ended()) {
                        self.finish(pass);
                    }
                    return Ok(Some(keys));
                }
                Err(error) => source.recover(error, &mut attempts).await?,
            }
        }
        Ok(None)
    }

    /// The pass that covers the most missing slots.
    fn choose_pass(&self, primaries: &BTreeMap<ServerId, Holdings>) -> Option<Pass> {
        let passes = primaries.iter().map(|(server, holdings)| {
            let shares = self.missing.iter().filter_map(|(slot, rest_at)| {
                let share = holdings.share(*slot);
                let is_needed = match &share {
                    Share::None => false,
                    Share::All => true,
                    Share::MigratingTo(target) => rest_at.as_ref() != Some(target),
                    Share::Importing => rest_at.as_ref() == Some(server),
                };
                is_needed.then_some((*slot, share))
            });
            let shares = shares.collect();
            Pass { server: server.clone(), cursor: "0".into(), holdings: holdings.clone(), shares }
        });
        passes.filter(|pass| !pass.shares.is_empty()).max_by_key(|pass| pass.shares.len())
    }

    fn finish(&mut self, pass: Pass) {
        for (slot, share) in pass.shares {
            if let Share::MigratingTo(target) = share {
                self.missing.insert(slot, Some(target));
            } else {
                self.missing.remove(&slot);
            }
            self.futile_passes = Attempts::default();
        }
    }
}

impl Pass {
    async fn step(&mut self, source: &mut Source, database: u32) -> anyhow::Result<Vec<Bytes>> {
        let is_cluster = source.is_cluster();
        let server = source.server(&self.server);
        let address = server.address.clone();
        let redis = server.connection().await?;
        redis.select(database).await?;
        if !is_cluster {
            redis.queue_scan(&self.cursor);
            let (keys, cursor) = redis.scan_reply().await?;
            self.cursor = cursor;
            return Ok(keys);
        }
        redis.queue(&CLUSTER_NODES);
        redis.queue_scan(&self.cursor);
        redis.queue(&CLUSTER_NODES);
        let before = redis.reply().await?;
        let (mut keys, cursor) = redis.scan_reply().await?;
        for reply in [before, redis.reply().await?] {
            self.observe(ClusterNodes::parse(&reply, &address)?.own.unwrap_or_default());
        }
        self.cursor = cursor;
        keys.retain(|key| self.shares.contains_key(&Slot::of(key)));
        Ok(keys)
    }

    fn observe(&mut self, holdings: Holdings) {
        if holdings != self.holdings {
            self.shares.retain(|slot, share| holdings.share(*slot) == *share);
            self.holdings = holdings;
        }
    }

    fn has_ended(&self) -> bool {
        self.cursor == "0" || self.shares.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holdings(slots: &str) -> Holdings {
        Holdings::parse(0, &Vec::from_iter(slots.split(' '))).unwrap()
    }

    #[test]
    fn slot_that_leaves_and_returns_during_a_pass_stays_missing() {
        let mut scan = KeyScan::new(0);
        let primaries = [(ServerId::default(), Holdings::everything())].into();
        let mut pass = scan.choose_pass(&primaries).unwrap();
        pass.observe(holdings("1-16383 [7->-b]"));
        pass.observe(Holdings::everything());
        scan.finish(pass);
        assert_eq!(scan.missing, [(Slot(0), None), (Slot(7), None)].into());
    }

    #[test]
    fn half_moved_slot_is_listed_at_its_new_owner_last() {
        let mut scan = KeyScan::new(0);
        let primaries = [("a", "0-9 [7->-b]"), ("b", "10-16383 [7-<-a]")]
            .map(|(id, slots)| (ServerId(id.to_owned()), holdings(slots)))
            .into();
        for expected in ["b", "a", "b"] {
            let pass = scan.choose_pass(&primaries).unwrap();
            assert_eq!(pass.server.0, expected);
            scan.finish(pass);
        }
        assert!(scan.missing.is_empty());
    }
}
