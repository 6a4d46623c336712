//! Chooses the key of each request.

use clap::ValueEnum;
use flotilla_protocol::status::{ClusterStatus, ShardStatus};
use flotilla_types::{Key, Rng};
use std::net::SocketAddr;

/// The default of YCSB.
const ZIPF_THETA: f64 = 0.99;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Distribution {
    Uniform,
    Zipfian,
}

/// The leaders of all shards.
#[derive(Clone, Debug)]
pub struct ShardMap {
    /// The last slot of each shard, and the index of its target.
    pub leaders: Vec<(u16, usize)>,
}

#[derive(Clone, Debug)]
pub struct KeyChooser {
    key_count: u64,
    zipf: Option<Zipf>,
}

/// The constants of Gray et al., "Quickly generating billion-record synthetic databases" (1994).
#[derive(Clone, Debug)]
struct Zipf {
    zeta: f64,
    alpha: f64,
    eta: f64,
}

impl KeyChooser {
    /// For Zipf's law, this takes one step per key.
    ///
    /// # Panics
    /// If there are no keys.
    pub fn new(key_count: u64, distribution: Distribution) -> KeyChooser {
        assert!(key_count > 0, "the load needs keys");
        let zipf = (distribution == Distribution::Zipfian).then(|| {
            let zeta: f64 = (1..=key_count).map(|rank| (rank as f64).powf(-ZIPF_THETA)).sum();
            let zeta_of_2 = 1.0 + 0.5f64.powf(ZIPF_THETA);
            let eta =
                (1.0 - (2.0 / key_count as f64).powf(1.0 - ZIPF_THETA)) / (1.0 - zeta_of_2 / zeta);
            Zipf { zeta, alpha: 1.0 / (1.0 - ZIPF_THETA), eta }
        });
        KeyChooser { key_count, zipf }
    }

    pub fn choose(&self, rng: &mut Rng) -> u64 {
        let Some(zipf) = &self.zipf else { return rng.below(self.key_count) };
        let unit = rng.unit();
        let rank = match unit * zipf.zeta {
            uz if uz < 1.0 => 0,
            uz if uz < 1.0 + 0.5f64.powf(ZIPF_THETA) => 1,
            _ => {
                (self.key_count as f64 * (zipf.eta * unit - zipf.eta + 1.0).powf(zipf.alpha)) as u64
            }
        };
        // Spreads the most frequent keys over the key space.
        rank.min(self.key_count - 1).wrapping_mul(0x9E37_79B9_7F4A_7C15) % self.key_count
    }
}

/// All keys have the same length, so requests can be prepared.
pub fn key_of(number: u64) -> String {
    format!("bench/{number:012}")
}

impl ShardMap {
    /// # Errors
    /// If a shard has no leader, or its leader is not one of the targets.
    pub fn of(cluster: &ClusterStatus, targets: &[SocketAddr]) -> Result<ShardMap, String> {
        let leader_of = |shard: &ShardStatus| {
            let name =
                shard.leader.as_deref().ok_or_else(|| format!("{} has no leader", shard.id))?;
            let http = cluster.node(name).and_then(|node| node.http.as_deref()).unwrap_or_default();
            let at = targets.iter().position(|target| target.to_string() == http);
            at.map(|at| (shard.slots[1], at)).ok_or_else(|| {
                format!(
                    "the leader of {} is {name} at {http:?}, which is not an endpoint",
                    shard.id
                )
            })
        };
        Ok(ShardMap { leaders: cluster.shards.iter().map(leader_of).collect::<Result<_, _>>()? })
    }

    /// The index of the target that leads the key's shard.
    pub fn target_of(&self, key: &Key) -> usize {
        let slot = key.slot().0;
        self.leaders
            .get(self.leaders.partition_point(|(last, _)| *last < slot))
            .map_or(0, |(_, target)| *target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zipfian_prefers_few_keys() {
        let hottest = |distribution| {
            let chooser = KeyChooser::new(1000, distribution);
            let mut rng = Rng::new(1);
            let mut counts = vec![0u32; 1000];
            for _ in 0..100_000 {
                counts[chooser.choose(&mut rng) as usize] += 1;
            }
            counts.into_iter().max().expect("keys")
        };
        // 1/zeta(1000, 0.99) is 13 %. With a uniform distribution it is 0.1 %.
        assert!((11_000..15_000).contains(&hottest(Distribution::Zipfian)));
        assert!(hottest(Distribution::Uniform) < 200);
    }

    #[test]
    fn one_key_is_enough() {
        for distribution in [Distribution::Uniform, Distribution::Zipfian] {
            assert_eq!(KeyChooser::new(1, distribution).choose(&mut Rng::new(7)), 0);
        }
    }
}
