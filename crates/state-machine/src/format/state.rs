//! The state of a replica besides its data: applied index, configuration, counters and clock.
//!
//! It is one row, written in the same batch as the data, so that both always match after a crash.

use crate::transaction::open::OpenTransactions;
use bytes::{BufMut, Bytes, BytesMut};
use flotilla_control::ControlState;
use flotilla_protocol::counts::{KeyCount, SpaceCounts};
use flotilla_protocol::databases::Tally;
use flotilla_protocol::ownership::Ownership;
use flotilla_protocol::restore::RestoreState;
use flotilla_storage::store::layout::RowPrefix;
use flotilla_types::index::Indexes;
use flotilla_types::wire::{DecodeError, Reader, Write};
use flotilla_types::{LogIndex, Membership, ReplicaId, ReplicaKey, Term, Timestamp, Version};
use std::sync::Arc;

/// The logs of a new cluster start after this entry. It stands for the first state, so that later
/// replicas start from a snapshot.
pub const GENESIS_START: (LogIndex, Term) = (LogIndex(1), Term(1));
/// Replicas compare their digests at multiples of this index.
pub const DIGEST_EVERY: u64 = 256;

const FORMAT: u8 = 3;
/// Of a shard that has taken part in a migration.
const FORMAT_WITH_SLOTS: u8 = 4;
/// Of a shard with keys outside of database 0. Their numbers follow, then another format.
const FORMAT_WITH_SPACES: u8 = 5;
/// The tally follows, then another format.
const FORMAT_WITH_TALLY: u8 = 6;

/// Invariants: `generation` <= `generation_highest`. All replicas with the same applied index have
/// the same state, except for `generation`, `generation_highest` and `filed_under`.
/// `Applier::create` asserts the first, and the simulation's `replica_agreement` checks the second.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaState {
    /// The generation of the current rows on this node.
    pub generation: u32,
    /// The highest generation that was ever started on this node.
    pub generation_highest: u32,
    /// The replica id under which the current rows are stored; `None`: its own. A recovery sets it
    /// when the replica takes over the rows of another one. The next installed snapshot resets it.
    pub filed_under: Option<ReplicaId>,
    /// The last applied entry.
    pub applied: (LogIndex, Term),
    /// The applied configuration.
    pub membership: Membership,
    /// The highest version of any key.
    pub version: Version,
    /// The shard's clock. Only entries advance it, and it never goes back.
    pub clock: Timestamp,
    /// The digest of all applied entries.
    pub hash: u64,
    /// The last multiple of [`DIGEST_EVERY`], with the digest there.
    pub marked_digest: Option<(LogIndex, u64)>,
    /// The number of keys in all spaces, including foreign ones.
    pub keys: u64,
    pub spaces: SpaceCounts,
    /// The bytes in keys and values.
    pub bytes: u64,
    /// `None` until the first entry whose rules begin it.
    pub tally: Option<Tally>,
    pub restore: Option<RestoreState>,
    pub ownership: Ownership,
    /// Only in the control group, after the first snapshot. Stored in separate rows.
    pub control: Option<Arc<ControlState>>,
    /// Stored in separate rows.
    pub transactions: OpenTransactions,
    /// Stored in separate rows.
    pub indexes: Indexes,
}

impl ReplicaState {
    /// The state before the first entry or snapshot.
    pub fn new(membership: Membership) -> ReplicaState {
        ReplicaState {
            generation: 1,
            generation_highest: 1,
            filed_under: None,
            applied: (LogIndex(0), Term(0)),
            membership,
            version: Version(0),
            clock: Timestamp(0),
            hash: 0,
            marked_digest: None,
            keys: 0,
            spaces: SpaceCounts::default(),
            bytes: 0,
            tally: None,
            restore: None,
            ownership: Ownership::default(),
            control: None,
            transactions: OpenTransactions::default(),
            indexes: Indexes::default(),
        }
    }

    pub fn key_count(&self) -> KeyCount {
        self.spaces.split(self.keys)
    }

    pub(crate) fn begin_tally(&mut self) -> &mut Tally {
        let keys = self.key_count().databases;
        self.tally.get_or_insert_with(|| Tally::beginning_with(keys))
    }

    /// The location of the current rows.
    pub fn row_prefix(&self, replica: ReplicaKey) -> RowPrefix {
        let under = ReplicaKey { replica: self.filed_under.unwrap_or(replica.replica), ..replica };
        RowPrefix { under, generation: self.generation }
    }

    /// Without the control state (docs/internals/formats.md, "The state store").
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(192);
        self.encode_into(&mut out);
        out.freeze()
    }

    pub fn encode_into(&self, out: &mut BytesMut) {
        if let Some(tally) = &self.tally {
            out.put_u8(FORMAT_WITH_TALLY);
            encode_tally(tally, out);
        }
        if !self.spaces.is_empty() {
            out.write_value(&(FORMAT_WITH_SPACES, self.spaces));
        }
        let has_slots = self.ownership.slots.is_some();
        out.put_u8(if has_slots { FORMAT_WITH_SLOTS } else { FORMAT });
        out.put_u32_le(self.generation);
        out.put_u32_le(self.generation_highest);
        let (index, hash) = self.marked_digest.unwrap_or_default();
        let (applied, term) = self.applied;
        let under = self.filed_under.map_or(0, |replica| replica.0);
        for number in [
            applied.0,
            term.0,
            self.version.0,
            self.clock.0,
            self.hash,
            index.0,
            hash,
            self.keys,
            self.bytes,
            under,
        ] {
            out.put_u64_le(number);
        }
        self.membership.encode(out);
        if has_slots {
            out.write_value(&self.ownership);
        }
        if let Some(restore) = &self.restore {
            out.write_value(restore);
        }
    }

    /// Includes the control state. The log stores the first state of a replica in this encoding.
    pub fn encode_with_control(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.write_bytes(&self.encode());
        if let Some(control) = &self.control {
            out.put_slice(&control.encode());
        }
        out.freeze()
    }

    pub fn decode_with_control(bytes: Bytes) -> Result<ReplicaState, DecodeError> {
        let mut reader = Reader::new(bytes);
        let state = ReplicaState::decode(reader.bytes("replica state")?)?;
        let control = if reader.remaining() == 0 {
            None
        } else {
            Some(Arc::new(ControlState::decode(reader.rest())?))
        };
        Ok(ReplicaState { control, ..state })
    }

    pub fn decode(bytes: Bytes) -> Result<ReplicaState, DecodeError> {
        let mut reader = Reader::new(bytes);
        let r = &mut reader;
        let tally = r.skip_if(FORMAT_WITH_TALLY).then(|| r.value("tally")).transpose()?;
        let has_spaces = r.skip_if(FORMAT_WITH_SPACES);
        let spaces = if has_spaces { r.value("keys by space")? } else { SpaceCounts::default() };
        let has_slots = match r.u8("state format")? {
            FORMAT => false,
            FORMAT_WITH_SLOTS => true,
            other => return Err(DecodeError::Format("replica state", other)),
        };
        let state = ReplicaState {
            generation: r.u32("generation")?,
            generation_highest: r.u32("highest generation")?,
            applied: (LogIndex(r.u64("applied index")?), Term(r.u64("applied term")?)),
            version: Version(r.u64("version")?),
            clock: Timestamp(r.u64("clock")?),
            hash: r.u64("hash")?,
            marked_digest: Some((
                LogIndex(r.u64("index of the marked digest")?),
                r.u64("marked digest")?,
            ))
            .filter(|(index, _)| index.0 > 0),
            keys: r.u64("keys")?,
            spaces,
            bytes: r.u64("bytes")?,
            tally,
            filed_under: Some(ReplicaId(r.u64("replica id of the rows")?))
                .filter(|replica| replica.0 != 0),
            membership: Membership::decode(r)?,
            ownership: if has_slots { r.value("slots")? } else { Ownership::default() },
            restore: if r.remaining() > 0 { Some(r.value("restore")?) } else { None },
            control: None,
            transactions: OpenTransactions::default(),
            indexes: Indexes::default(),
        };
        reader.finish()?;
        if has_slots && state.ownership.slots.is_none() {
            return Err(DecodeError::Derived("replica state", "its slots are missing".into()));
        }
        Ok(state)
    }
}

/// Writes its derived encoding in a few copies, because each applied batch stores it.
fn encode_tally(tally: &Tally, out: &mut BytesMut) {
    let Tally { bytes, is_counted, evicted_keys, fence } = tally;
    out.extend_from_slice(bytes.map(u64::to_le_bytes).as_flattened());
    out.extend_from_slice(&[u8::from(*is_counted)]);
    out.extend_from_slice(evicted_keys.map(u64::to_le_bytes).as_flattened());
    out.extend_from_slice(&fence.to_le_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The next encoding of such a state would drop the rest of its ownership.
    #[test]
    fn format_with_slots_is_refused_without_them() {
        let mut bytes = BytesMut::new();
        ReplicaState::new(Membership::default()).encode_into(&mut bytes);
        bytes[0] = FORMAT_WITH_SLOTS;
        bytes.write_value(&Ownership { serial: 7, ..Ownership::default() });

        let error = ReplicaState::decode(bytes.freeze()).unwrap_err();
        assert_eq!(error.to_string(), "invalid replica state: its slots are missing");
    }
}
