//! The report that each node sends to the voters of the control group, twice per second.
//!
//! Reports are neither replicated nor stored. The latest one counts.

use crate::copies::WaitingCopy;
use crate::databases::UsageReport;
use crate::probes::Probes;
use crate::status::{IndexHalt, IndexReport};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::wire::{DecodeError, decode_with_format, encode_with_format};
use flotilla_types::{
    GroupId, IdMap, Instant, LogIndex, Membership, NodeId, ReplicaId, ReplicaKey, ShardId, Slots,
    Term, Timestamp,
};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

const FORMAT: u8 = 9;
/// The same, followed by each [`SlotReport::clock_ahead_ms`] that is not 0.
const FORMAT_WITH_CLOCKS: u8 = 10;
/// The same, followed by [`Report::unsure`].
const FORMAT_WITH_UNSURE: u8 = 11;
/// The same, followed by [`Report::hot_keys`].
const FORMAT_WITH_HOT_KEYS: u8 = 12;
/// The same, followed by [`Report::probes`].
const FORMAT_WITH_PROBES: u8 = 13;
/// The same with optional probes, followed by [`Report::usage`].
const FORMAT_WITH_USAGE: u8 = 14;
/// The same, followed by [`Probes::loop_delay`].
const FORMAT_WITH_LOOP_DELAY: u8 = 15;
/// Precedes [`Report::waiting_copies`] and [`Report::has_damaged_table`], which a report of another
/// format follows.
const FORMAT_WITH_COPIES: u8 = 16;
/// Precedes [`Report::indexes`], which a report of another format follows.
const FORMAT_WITH_INDEXES: u8 = 17;
/// Precedes [`Report::sentinel`], which a report of another format follows.
const FORMAT_WITH_SENTINEL: u8 = 18;
/// [`FORMAT_WITH_INDEXES`], with the halt of each index after them. Not at level 6.
const FORMAT_WITH_HALTS: u8 = 19;

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Report {
    /// The time on the clock of the reporting node. The response repeats it.
    pub at: Instant,
    /// The epoch of the control state that the node has.
    pub epoch: u64,
    pub replicas: u64,
    pub bytes: u64,
    pub keys: u64,
    /// The node stops, or it awaits its removal and has no clients left.
    pub shutting_down: bool,
    /// Damaged replicas that must be replaced.
    pub damaged: Vec<ReplicaKey>,
    /// The members that the node monitors, and for how long it has not reached them; `None`: it
    /// reaches them. The state of other links is unknown.
    #[borsh(serialize_with = "serialize_links", deserialize_with = "deserialize_links")]
    pub links: IdMap<NodeId, Option<Duration>>,
    /// The groups that the node leads.
    pub groups: IdMap<GroupId, GroupReport>,
    pub figures: Figures,
    #[borsh(skip)]
    pub unsure: Vec<UnsureReplica>,
    /// For each busy shard with a hot slot: the keys of [`SlotReport::by_load`], hottest first.
    #[borsh(skip)]
    pub hot_keys: IdMap<GroupId, Vec<HotKey>>,
    #[borsh(skip)]
    pub probes: Option<Probes>,
    #[borsh(skip)]
    pub usage: UsageReport,
    #[borsh(skip)]
    pub waiting_copies: Vec<WaitingCopy>,
    /// A node announces only one reason for being degraded, and others can hide this one.
    #[borsh(skip)]
    pub has_damaged_table: bool,
    /// Summed over the shards that the node leads.
    #[borsh(skip)]
    pub indexes: IndexReport,
    /// HOST:PORT of the node's Sentinel.
    #[borsh(skip)]
    pub sentinel: Option<String>,
}

/// A key with much of the load of its slot.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct HotKey {
    pub database: u8,
    pub name: Vec<u8>,
    /// Whether `name` is only the beginning of the key.
    pub is_truncated: bool,
    /// Its share of the slot's load, or in a [`KeyLoad`] of the shard's.
    pub percent: u8,
}

/// One item in the answer to `Topic::HotKeys`.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct KeyLoad {
    pub key: HotKey,
    pub shard: ShardId,
    /// In the unit of [`GroupReport::load`].
    pub load: u64,
}

impl KeyLoad {
    /// A leader samples one key for so much load. It is a prime, so that samples do not follow the
    /// rhythm of a client.
    pub const PER_SAMPLE: u64 = 31;
    const LISTED_MAX: usize = 20;
    const FORMAT: u8 = 1;

    /// The first few, hottest first.
    pub fn hottest(all: impl Iterator<Item = KeyLoad>) -> Vec<KeyLoad> {
        let mut all = Vec::from_iter(all);
        all.sort_by_key(|one| std::cmp::Reverse(one.load));
        all.truncate(KeyLoad::LISTED_MAX);
        all
    }

    pub fn encode_all(all: &[KeyLoad]) -> Bytes {
        encode_with_format(KeyLoad::FORMAT, &all)
    }

    pub fn decode_all(bytes: Bytes) -> Result<Vec<KeyLoad>, DecodeError> {
        decode_with_format(KeyLoad::FORMAT, "hot keys", bytes)
    }
}

/// A replica that may have forgotten votes or entries. It is not a healthy voter.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct UnsureReplica {
    pub key: ReplicaKey,
    /// The nodes whose replicas must still answer. If there are none, it waits for entries or for
    /// the current control state.
    pub waits_for: Vec<NodeId>,
    /// It has waited so long for them that it should be replaced.
    pub is_overdue: bool,
}

/// What the process of a node measures.
#[derive(
    Clone,
    Debug,
    Default,
    PartialEq,
    Eq,
    BorshSerialize,
    BorshDeserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct Figures {
    /// Of Flotilla.
    pub version: String,
    /// Requests in the last second, without probes and administration.
    pub reads: u64,
    pub writes: u64,
    /// Reads and writes with a 5xx response.
    pub errors: u64,
    /// Of reads and writes; null if there were none.
    pub p50_us: Option<u64>,
    pub p99_us: Option<u64>,
    /// Resident memory of the process.
    pub memory_bytes: u64,
    /// Free space for the data directory; null if the system does not say.
    pub disk_free_bytes: Option<u64>,
}

/// The part of a report about a group, from the group's leader.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct GroupReport {
    /// The leader's node.
    pub leader: NodeId,
    /// The leader's term. Of two reports, the one with the higher term counts.
    pub term: Term,
    /// The applied configuration.
    pub membership: Membership,
    /// Whether a configuration change is proposed but not yet applied.
    pub change_pending: bool,
    /// The epoch of the group's record that the leader works towards.
    pub record_epoch: u64,
    pub bytes: u64,
    /// Client requests in reads per second; a write counts as four reads. `None`: the leader is too
    /// new to know.
    pub load: Option<u64>,
    /// The planner ignores scrubs.
    pub scrub: ScrubReport,
    /// Other replicas that do not respond to the leader or lack data.
    pub lagging: Vec<ReplicaId>,
    /// The snapshot that the leader is sending.
    pub sending: Option<Sending>,
    pub is_restoring: bool,
    pub slots: SlotReport,
}

impl GroupReport {
    /// The report of an empty, idle group.
    pub fn new(leader: NodeId, term: Term, membership: Membership) -> GroupReport {
        GroupReport {
            slots: Default::default(),
            leader,
            term,
            membership,
            change_pending: false,
            record_epoch: 0,
            bytes: 0,
            load: None,
            scrub: Default::default(),
            lagging: Vec::new(),
            sending: None,
            is_restoring: false,
        }
    }
}

/// What the control leader needs for splits and merges.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct SlotReport {
    /// The last migration in which the shard has done all its part; 0 during one.
    pub finished: u64,
    /// The last migration whose slots are released. A target that has finished a later one has
    /// aborted it.
    pub released: u64,
    /// Bytes that the shard has received, or has yet to delete.
    pub foreign_bytes: u64,
    /// Of the copy under this leader.
    pub bytes_per_second: u64,
    /// Whether transactions delay the shard's next step: a release while it sends slots, and
    /// otherwise its removal.
    pub has_transactions: bool,
    pub is_disk_full: bool,
    /// Only for shards above the size limit.
    pub by_size: Option<Median>,
    pub by_load: Option<Median>,
    /// How far the shard's clock is ahead of its leader's time.
    #[borsh(skip)]
    pub clock_ahead_ms: u64,
}

/// The slot that has the middle of a shard's bytes or requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Median {
    pub slot: u16,
    /// The share of all earlier slots.
    pub percent_below: u8,
    pub percent: u8,
}

impl Median {
    /// A split must leave each shard at least this share.
    const PERCENT_MIN: u8 = 10;

    pub fn of(weights: &BTreeMap<u16, u64>) -> Option<Median> {
        let total: u64 = weights.values().sum();
        let mut sum = 0;
        let (slot, weight) = weights.iter().find(|(_, weight)| {
            sum += **weight;
            2 * sum > total
        })?;
        Some(Median {
            slot: *slot,
            percent_below: (100 * (sum - weight) / total) as u8,
            percent: (100 * weight / total) as u8,
        })
    }

    /// The slots that the most even split moves, and the share of the smaller part.
    pub fn split(self, slots: Slots) -> Option<(Slots, u8)> {
        let above = 100u8.saturating_sub(self.percent_below).saturating_sub(self.percent);
        // The median slot joins the side with the smaller share.
        let (share, start) = if self.percent_below > above {
            (self.percent_below, self.slot)
        } else {
            (above, self.slot.saturating_add(1))
        };
        let is_inside = slots.start < start && start < slots.end;
        if share < Median::PERCENT_MIN || !is_inside {
            return None;
        }
        Some((Slots { start, ..slots }, share))
    }
}

/// Progress of a snapshot transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Sending {
    /// The receiving node.
    pub to: NodeId,
    /// Bytes sent.
    pub bytes_done: u64,
    /// Time since the start.
    #[borsh(serialize_with = "serialize_duration", deserialize_with = "deserialize_duration")]
    pub elapsed: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum ScrubResult {
    /// All replicas have the same rows.
    Agreed,
    /// The compared replicas have the same rows, but some replicas were not compared.
    Incomplete,
    /// A minority differed and gets replaced.
    Differed,
    /// The replicas differ and no majority agrees, so the shard refuses writes.
    Undecided,
}

/// The last scrub of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct LastScrub {
    /// The log index at which the rows were compared.
    pub index: LogIndex,
    /// The end of the scrub on the leader's wall clock.
    pub at: Timestamp,
    pub result: ScrubResult,
    /// The number of compared replicas.
    pub copies: u32,
}

/// Scrubs of a shard, as its leader reports them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ScrubReport {
    /// The last scrub that ended under this leader.
    pub last: Option<LastScrub>,
    /// Bytes that the leader has read for the scrub in progress.
    pub bytes_done: Option<u64>,
}

impl Report {
    pub fn encode(&self) -> Bytes {
        let rest = self.encode_without_sentinel();
        match &self.sentinel {
            Some(address) => encode_with_format(FORMAT_WITH_SENTINEL, &(address, rest)),
            None => rest,
        }
    }

    pub fn decode(bytes: Bytes) -> Result<Report, DecodeError> {
        if bytes.first() != Some(&FORMAT_WITH_SENTINEL) {
            return Report::decode_without_sentinel(bytes);
        }
        let (address, rest) = decode_with_format(FORMAT_WITH_SENTINEL, "report", bytes)?;
        Ok(Report { sentinel: Some(address), ..Report::decode_without_sentinel(rest)? })
    }

    fn encode_without_sentinel(&self) -> Bytes {
        let rest = self.encode_without_indexes();
        if self.indexes.is_empty() {
            return rest;
        }
        let halts = Vec::from_iter(self.indexes.values().map(|usage| usage.halt));
        if halts.iter().any(Option::is_some) {
            return encode_with_format(FORMAT_WITH_HALTS, &(&self.indexes, halts, rest));
        }
        encode_with_format(FORMAT_WITH_INDEXES, &(&self.indexes, rest))
    }

    fn decode_without_sentinel(bytes: Bytes) -> Result<Report, DecodeError> {
        if bytes.first() == Some(&FORMAT_WITH_HALTS) {
            let (mut indexes, halts, rest): (IndexReport, Vec<Option<IndexHalt>>, _) =
                decode_with_format(FORMAT_WITH_HALTS, "report", bytes)?;
            for (usage, halt) in indexes.values_mut().zip(halts) {
                usage.halt = halt;
            }
            return Ok(Report { indexes, ..Report::decode_without_indexes(rest)? });
        }
        if bytes.first() != Some(&FORMAT_WITH_INDEXES) {
            return Report::decode_without_indexes(bytes);
        }
        let (indexes, rest) = decode_with_format(FORMAT_WITH_INDEXES, "report", bytes)?;
        Ok(Report { indexes, ..Report::decode_without_indexes(rest)? })
    }

    fn encode_without_indexes(&self) -> Bytes {
        let rest = self.encode_without_copies();
        if self.waiting_copies.is_empty() && !self.has_damaged_table {
            return rest;
        }
        encode_with_format(
            FORMAT_WITH_COPIES,
            &(&self.waiting_copies, self.has_damaged_table, rest),
        )
    }

    fn decode_without_indexes(bytes: Bytes) -> Result<Report, DecodeError> {
        if bytes.first() != Some(&FORMAT_WITH_COPIES) {
            return Report::decode_without_copies(bytes);
        }
        let (waiting_copies, has_damaged_table, rest) =
            decode_with_format(FORMAT_WITH_COPIES, "report", bytes)?;
        Ok(Report { waiting_copies, has_damaged_table, ..Report::decode_without_copies(rest)? })
    }

    fn encode_without_copies(&self) -> Bytes {
        let clocks = self.groups.iter().map(|(group, one)| (*group, one.slots.clock_ahead_ms));
        let ahead: IdMap<GroupId, u64> = clocks.filter(|(_, ms)| *ms > 0).collect();
        let parts = (self, &ahead, &self.unsure, &self.hot_keys, self.probes, &self.usage);
        if let Some(loop_delay) = self.probes.and_then(|probes| probes.loop_delay) {
            return encode_with_format(FORMAT_WITH_LOOP_DELAY, &(parts, loop_delay));
        }
        if self.usage != UsageReport::default() {
            return encode_with_format(FORMAT_WITH_USAGE, &parts);
        }
        if let Some(probes) = &self.probes {
            let parts = (self, ahead, &self.unsure, &self.hot_keys, probes);
            return encode_with_format(FORMAT_WITH_PROBES, &parts);
        }
        if !self.hot_keys.is_empty() {
            let parts = (self, ahead, &self.unsure, &self.hot_keys);
            return encode_with_format(FORMAT_WITH_HOT_KEYS, &parts);
        }
        if !self.unsure.is_empty() {
            return encode_with_format(FORMAT_WITH_UNSURE, &(self, ahead, &self.unsure));
        }
        if ahead.is_empty() {
            return encode_with_format(FORMAT, self);
        }
        encode_with_format(FORMAT_WITH_CLOCKS, &(self, ahead))
    }

    fn decode_without_copies(bytes: Bytes) -> Result<Report, DecodeError> {
        let (mut report, ahead): (Report, IdMap<GroupId, u64>) = match bytes.first() {
            Some(&FORMAT_WITH_LOOP_DELAY) => {
                let (report, ahead, unsure, hot_keys, probes, usage, delay) =
                    decode_with_format(FORMAT_WITH_LOOP_DELAY, "report", bytes)?;
                let probes = Option::map(probes, |own| Probes { loop_delay: Some(delay), ..own });
                (Report { unsure, hot_keys, probes, usage, ..report }, ahead)
            }
            Some(&FORMAT_WITH_USAGE) => {
                let (report, ahead, unsure, hot_keys, probes, usage) =
                    decode_with_format(FORMAT_WITH_USAGE, "report", bytes)?;
                (Report { unsure, hot_keys, probes, usage, ..report }, ahead)
            }
            Some(&FORMAT_WITH_PROBES) => {
                let (report, ahead, unsure, hot_keys, probes) =
                    decode_with_format(FORMAT_WITH_PROBES, "report", bytes)?;
                (Report { unsure, hot_keys, probes: Some(probes), ..report }, ahead)
            }
            Some(&FORMAT_WITH_HOT_KEYS) => {
                let (report, ahead, unsure, hot_keys) =
                    decode_with_format(FORMAT_WITH_HOT_KEYS, "report", bytes)?;
                (Report { unsure, hot_keys, ..report }, ahead)
            }
            Some(&FORMAT_WITH_UNSURE) => {
                let (report, ahead, unsure) =
                    decode_with_format(FORMAT_WITH_UNSURE, "report", bytes)?;
                (Report { unsure, ..report }, ahead)
            }
            Some(&FORMAT_WITH_CLOCKS) => decode_with_format(FORMAT_WITH_CLOCKS, "report", bytes)?,
            _ => return decode_with_format(FORMAT, "report", bytes),
        };
        for (group, one) in &mut report.groups {
            one.slots.clock_ahead_ms = ahead.get(group).copied().unwrap_or(0);
        }
        Ok(report)
    }
}

/// Durations are sent in milliseconds.
fn serialize_duration(duration: &Duration, out: &mut impl io::Write) -> io::Result<()> {
    (duration.as_millis() as u64).serialize(out)
}

fn deserialize_duration(input: &mut impl io::Read) -> io::Result<Duration> {
    u64::deserialize_reader(input).map(Duration::from_millis)
}

fn serialize_links(
    links: &IdMap<NodeId, Option<Duration>>,
    out: &mut impl io::Write,
) -> io::Result<()> {
    let in_ms = |(node, time): (&NodeId, &Option<Duration>)| {
        (*node, time.map(|time| time.as_millis() as u64))
    };
    links.iter().map(in_ms).collect::<IdMap<_, _>>().serialize(out)
}

fn deserialize_links(input: &mut impl io::Read) -> io::Result<IdMap<NodeId, Option<Duration>>> {
    let in_ms = IdMap::<NodeId, Option<u64>>::deserialize_reader(input)?;
    Ok(in_ms.into_iter().map(|(node, time)| (node, time.map(Duration::from_millis))).collect())
}

impl ScrubResult {
    pub fn as_str(self) -> &'static str {
        match self {
            ScrubResult::Agreed => "agreed",
            ScrubResult::Incomplete => "incomplete",
            ScrubResult::Differed => "differed",
            ScrubResult::Undecided => "undecided",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report_with(clock_ahead_ms: u64) -> Report {
        let group = GroupReport {
            slots: SlotReport { clock_ahead_ms, ..SlotReport::default() },
            leader: NodeId(1),
            term: Term(1),
            membership: Membership::default(),
            change_pending: false,
            record_epoch: 0,
            bytes: 0,
            load: None,
            scrub: Default::default(),
            lagging: Vec::new(),
            sending: None,
            is_restoring: false,
        };
        Report {
            indexes: IndexReport::new(),
            sentinel: None,
            usage: UsageReport::default(),
            waiting_copies: Vec::new(),
            has_damaged_table: false,
            probes: None,
            at: Instant::ZERO,
            epoch: 1,
            replicas: 1,
            bytes: 0,
            keys: 0,
            shutting_down: false,
            damaged: Vec::new(),
            links: IdMap::new(),
            groups: [(GroupId(3), group)].into(),
            figures: Figures::default(),
            unsure: Vec::new(),
            hot_keys: Default::default(),
        }
    }

    #[test]
    fn unsure_replicas_follow_the_clocks() {
        let key = ReplicaKey { group: GroupId(3), replica: ReplicaId(4) };
        let unsure = vec![UnsureReplica { key, waits_for: vec![NodeId(5)], is_overdue: true }];
        let report = Report { unsure, ..report_with(7) };
        let list = b"\x01\0\0\0\x03\0\0\0\x04\0\0\0\0\0\0\0\x01\0\0\0\x05\0\0\0\0\0\0\0\x01";
        let expected = Bytes::from([&[11][..], &report_with(7).encode()[1..], list].concat());
        assert_eq!(report.encode(), expected);
        assert_eq!(Report::decode(expected), Ok(report));
    }

    #[test]
    fn halts_follow_the_indexes_only_if_there_are_any() {
        let with = |halt| {
            let usage = crate::status::IndexUsage { halt, ..Default::default() };
            let indexes = [((flotilla_types::Space::DEFAULT, "i".into()), usage)].into();
            Report { indexes, ..report_with(0) }
        };
        let usual = with(None).encode();
        assert_eq!(usual[0], 17);
        let (indexes, rest) = usual[1..].split_at(4 + 1 + 5 + 6 * 8);
        let expected = Bytes::from([&[19][..], indexes, b"\x01\0\0\0\x01\x01", rest].concat());
        assert_eq!(with(Some(IndexHalt::Quota)).encode(), expected);
        assert_eq!(Report::decode(expected), Ok(with(Some(IndexHalt::Quota))));
    }

    #[test]
    fn clocks_that_are_ahead_follow_the_earlier_format() {
        let usual = report_with(0).encode();
        assert_eq!(usual[0], 9);
        let clocks = b"\x01\0\0\0\x03\0\0\0\0\x20\0\0\0\0\0\0";
        let expected = Bytes::from([&[10][..], &usual[1..], &clocks[..]].concat());
        assert_eq!(report_with(0x2000).encode(), expected);
        assert_eq!(Report::decode(expected), Ok(report_with(0x2000)));
    }

    #[test]
    fn hot_keys_follow_the_unsure_replicas() {
        let key = HotKey { database: 2, name: b"k".to_vec(), is_truncated: true, percent: 9 };
        let report = Report { hot_keys: [(GroupId(3), vec![key])].into(), ..report_with(7) };
        let lists = b"\0\0\0\0\x01\0\0\0\x03\0\0\0\x01\0\0\0\x02\x01\0\0\0k\x01\x09";
        let expected = Bytes::from([&[12][..], &report_with(7).encode()[1..], lists].concat());
        assert_eq!(report.encode(), expected);
        assert_eq!(Report::decode(expected), Ok(report));
    }

    #[test]
    fn loop_delay_follows_the_usage() {
        let probes = Probes { loop_delay: Some(crate::probes::Micros(5)), ..Probes::default() };
        let report = Report { probes: Some(probes), ..report_with(7) };
        let rest = borsh::to_vec(&([0u32; 2], report.probes, &report.usage, 5u32)).unwrap();
        let expected = Bytes::from([&[15][..], &report_with(7).encode()[1..], &rest].concat());
        assert_eq!(report.encode(), expected);
        assert_eq!(Report::decode(expected), Ok(report));
    }

    #[test]
    fn waiting_copies_precede_a_report_of_another_format() {
        let old_rows = Some(crate::copies::OldRows { replica: ReplicaId(5), bytes: 6 });
        let copy = WaitingCopy { group: GroupId(3), missing_bytes: 4, old_rows };
        let report = Report { waiting_copies: vec![copy], ..report_with(7) };
        let start = b"\x10\x01\0\0\0\x03\0\0\0\x04\0\0\0\0\0\0\0\
                      \x01\x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\0";
        let rest = report_with(7).encode();
        let length = (rest.len() as u32).to_le_bytes();
        let expected = Bytes::from([&start[..], &length, &rest].concat());
        assert_eq!(report.encode(), expected);
        assert_eq!(Report::decode(expected), Ok(report));
    }

    #[test]
    fn damaged_table_is_reported_also_without_waiting_copies() {
        let report = Report { has_damaged_table: true, ..report_with(7) };
        assert!(report.encode().starts_with(b"\x10\0\0\0\0\x01"));
        assert_eq!(Report::decode(report.encode()), Ok(report));
    }

    #[test]
    fn address_of_a_sentinel_precedes_the_rest() {
        let rest = report_with(7).encode();
        let report = Report { sentinel: Some("s:1".to_owned()), ..report_with(7) };
        let length = (rest.len() as u32).to_le_bytes();
        let expected = Bytes::from([&b"\x12\x03\0\0\0s:1"[..], &length, &rest].concat());
        assert_eq!(report.encode(), expected);
        assert_eq!(Report::decode(expected), Ok(report));
    }

    #[test]
    fn loads_of_keys_keep_their_encoding() {
        let key = HotKey { database: 2, name: b"k".to_vec(), is_truncated: true, percent: 9 };
        let loads = vec![KeyLoad { key, shard: ShardId(3), load: 4 }];
        let bytes = b"\x01\x01\0\0\0\x02\x01\0\0\0k\x01\x09\x03\0\0\0\x04\0\0\0\0\0\0\0";
        assert_eq!(KeyLoad::encode_all(&loads), bytes[..]);
        assert_eq!(KeyLoad::decode_all(Bytes::from_static(bytes)), Ok(loads));
    }
}
