//! Stores the control state as rows: a header, one row for each node and group, and one for all
//! users. A command only writes the rows that it changes (docs/internals/formats.md,
//! "Control commands and control rows").

use crate::client_settings::ClientSettings;
use crate::compact::ShardSetting;
use crate::databases::DatabaseSettings;
use crate::join_limit::JoinLimit;
use crate::layout::Layout;
use crate::state::ControlState;
use crate::verdicts::Verdicts;
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::{BufMut, Bytes, BytesMut};
use flotilla_protocol::status::{ArchivePoints, ArchiveStatus};
use flotilla_types::wire::{DecodeError, decode_with_format, encode_with_format};
use flotilla_types::{EventClasses, GroupId, IdMap, NodeId, SLOT_COUNT};
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RowKey {
    /// Everything that has no other row.
    Header,
    Node(NodeId),
    Group(GroupId),
    Users,
}

/// The format of the rows and of the whole state.
const FORMAT: u8 = 4;
/// The header or the whole state, and then its [`Extras`].
const FORMAT_WITH_EXTRAS: u8 = 5;
/// The same, and then its [`Level4`].
const FORMAT_WITH_LEVEL_4: u8 = 6;
/// The same, and then its `ShardSetting`.
const FORMAT_WITH_SHARD_SETTING: u8 = 7;
/// The header or the whole state, and then its [`Additions`]. From format level 7.
const FORMAT_WITH_ADDITIONS: u8 = 8;
/// The same, and then its [`ClientSettings`].
const FORMAT_WITH_CLIENT_SETTINGS: u8 = 9;

/// The fields that the derived encoding of the state skips, up to its join limits.
#[derive(BorshSerialize, BorshDeserialize)]
pub(super) struct Additions {
    extras: Extras,
    level_4: Level4,
    shard_setting: Option<ShardSetting>,
    join_limits: Vec<JoinLimit>,
}

/// The fields of format level 3. Until one is set, the state keeps its earlier encoding.
#[derive(Default, PartialEq, BorshSerialize, BorshDeserialize)]
pub(super) struct Extras {
    keyspace_events: Option<EventClasses>,
    archive_points: ArchivePoints,
}

/// The fields of format level 4, likewise.
#[derive(Default, PartialEq, BorshSerialize, BorshDeserialize)]
pub(super) struct Level4 {
    verdicts: Verdicts,
    leader_preference: Vec<String>,
    named_archives: Vec<ArchiveStatus>,
    databases: DatabaseSettings,
}

impl RowKey {
    /// The encoded keys have the same order as the keys.
    pub fn encode(self) -> Bytes {
        let mut out = BytesMut::with_capacity(9);
        match self {
            RowKey::Header => out.put_u8(0),
            RowKey::Node(node) => {
                out.put_u8(1);
                out.put_u64(node.0);
            }
            RowKey::Group(group) => {
                out.put_u8(2);
                out.put_u32(group.0);
            }
            RowKey::Users => out.put_u8(3),
        }
        out.freeze()
    }

    pub fn decode(bytes: &[u8]) -> Result<RowKey, DecodeError> {
        match bytes {
            [0] => Ok(RowKey::Header),
            [1, id @ ..] => {
                let id = id.try_into().map_err(|_| DecodeError::Short("node row key"))?;
                Ok(RowKey::Node(NodeId(u64::from_be_bytes(id))))
            }
            [2, id @ ..] => {
                let id = id.try_into().map_err(|_| DecodeError::Short("group row key"))?;
                Ok(RowKey::Group(GroupId(u32::from_be_bytes(id))))
            }
            [3] => Ok(RowKey::Users),
            [kind, ..] => Err(DecodeError::Invalid("control row kind", u64::from(*kind))),
            [] => Err(DecodeError::Short("control row key")),
        }
    }
}

impl ControlState {
    /// The value of a row; `None` if the row does not exist.
    pub fn encode_row(&self, key: RowKey) -> Option<Bytes> {
        Some(match key {
            RowKey::Header => self.header().encode(),
            RowKey::Node(node) => encode_with_format(FORMAT, self.nodes.get(&node)?),
            RowKey::Group(group) => encode_with_format(FORMAT, self.groups.get(&group)?),
            RowKey::Users => encode_with_format(FORMAT, &self.users),
        })
    }

    /// The state without the parts that have rows of their own.
    fn header(&self) -> ControlState {
        ControlState {
            nodes: IdMap::new(),
            groups: IdMap::new(),
            users: BTreeMap::new(),
            authorities: self.authorities.clone(),
            join_tokens: self.join_tokens.clone(),
            join_limits: self.join_limits.clone(),
            client_settings: self.client_settings.clone(),
            layout: self.layout.clone(),
            verdicts: self.verdicts.clone(),
            leader_preference: self.leader_preference.clone(),
            named_archives: self.named_archives.clone(),
            databases: self.databases.clone(),
            ..*self
        }
    }

    /// The keys of all rows, in order.
    pub fn row_keys(&self) -> impl Iterator<Item = RowKey> {
        let nodes = self.nodes.keys().map(|n| RowKey::Node(*n));
        let groups = self.groups.keys().map(|g| RowKey::Group(*g));
        std::iter::once(RowKey::Header).chain(nodes).chain(groups).chain([RowKey::Users])
    }

    /// Builds the state from its rows, in any order. Fails if the header or a group is missing.
    pub fn from_rows(
        rows: impl IntoIterator<Item = (RowKey, Bytes)>,
    ) -> Result<ControlState, DecodeError> {
        let mut header = None;
        let mut nodes = IdMap::new();
        let mut groups = IdMap::new();
        let mut users = BTreeMap::new();
        for (key, value) in rows {
            match key {
                RowKey::Header => {
                    header = Some(ControlState::decode_part("control header", value)?)
                }
                RowKey::Node(node) => {
                    nodes.insert(node, decode_with_format(FORMAT, "node record", value)?);
                }
                RowKey::Group(group) => {
                    groups.insert(group, decode_with_format(FORMAT, "group record", value)?);
                }
                RowKey::Users => users = decode_with_format(FORMAT, "users", value)?,
            }
        }
        let header: ControlState = header.ok_or(DecodeError::Short("control header"))?;
        ControlState { nodes, groups, users, ..header }.check_complete()
    }

    /// Encodes the whole state, for other nodes and for the identity.
    pub fn encode(&self) -> Bytes {
        if let Some(settings) = &self.client_settings {
            let parts = (self, self.all_additions(), settings);
            return encode_with_format(FORMAT_WITH_CLIENT_SETTINGS, &parts);
        }
        if !self.join_limits.is_empty() {
            return encode_with_format(FORMAT_WITH_ADDITIONS, &(self, self.all_additions()));
        }
        if let Some(setting) = self.shard_setting {
            let extras = self.extras().unwrap_or_default();
            let parts = (self, extras, self.level_4().unwrap_or_default(), setting);
            return encode_with_format(FORMAT_WITH_SHARD_SETTING, &parts);
        }
        if let Some(level_4) = self.level_4() {
            let parts = (self, self.extras().unwrap_or_default(), level_4);
            return encode_with_format(FORMAT_WITH_LEVEL_4, &parts);
        }
        match self.extras() {
            None => encode_with_format(FORMAT, self),
            Some(extras) => encode_with_format(FORMAT_WITH_EXTRAS, &(self, extras)),
        }
    }

    pub fn decode(bytes: Bytes) -> Result<ControlState, DecodeError> {
        ControlState::decode_part("control state", bytes)?.check_complete()
    }

    fn decode_part(what: &'static str, bytes: Bytes) -> Result<ControlState, DecodeError> {
        if bytes.first() == Some(&FORMAT_WITH_CLIENT_SETTINGS) {
            let (state, additions, settings): (ControlState, _, ClientSettings) =
                decode_with_format(FORMAT_WITH_CLIENT_SETTINGS, what, bytes)?;
            let client_settings = Some(settings);
            return Ok(ControlState { client_settings, ..state.with_additions(additions) });
        }
        if bytes.first() == Some(&FORMAT_WITH_ADDITIONS) {
            let (state, additions) = decode_with_format(FORMAT_WITH_ADDITIONS, what, bytes)?;
            return Ok(ControlState::with_additions(state, additions));
        }
        if bytes.first() == Some(&FORMAT_WITH_SHARD_SETTING) {
            let (state, extras, level_4, setting) =
                decode_with_format(FORMAT_WITH_SHARD_SETTING, what, bytes)?;
            let state = ControlState::with_extras(state, extras).with_level_4(level_4);
            return Ok(ControlState { shard_setting: Some(setting), ..state });
        }
        if bytes.first() == Some(&FORMAT_WITH_LEVEL_4) {
            let (state, extras, level_4) = decode_with_format(FORMAT_WITH_LEVEL_4, what, bytes)?;
            return Ok(ControlState::with_extras(state, extras).with_level_4(level_4));
        }
        if bytes.first() != Some(&FORMAT_WITH_EXTRAS) {
            return decode_with_format(FORMAT, what, bytes);
        }
        let (state, extras) = decode_with_format(FORMAT_WITH_EXTRAS, what, bytes)?;
        Ok(ControlState::with_extras(state, extras))
    }

    pub(super) fn has_level_7_fields(&self) -> bool {
        !self.join_limits.is_empty() || self.client_settings.is_some()
    }

    pub(super) fn all_additions(&self) -> Additions {
        Additions {
            extras: self.extras().unwrap_or_default(),
            level_4: self.level_4().unwrap_or_default(),
            shard_setting: self.shard_setting,
            join_limits: self.join_limits.clone(),
        }
    }

    pub(super) fn with_additions(self, additions: Additions) -> ControlState {
        let Additions { extras, level_4, shard_setting, join_limits } = additions;
        let state = self.with_extras(extras).with_level_4(level_4);
        ControlState { shard_setting, join_limits, ..state }
    }

    pub(super) fn extras(&self) -> Option<Extras> {
        let extras =
            Extras { keyspace_events: self.keyspace_events, archive_points: self.archive_points };
        (extras != Extras::default()).then_some(extras)
    }

    pub(super) fn with_extras(self, extras: Extras) -> ControlState {
        let Extras { keyspace_events, archive_points } = extras;
        ControlState { keyspace_events, archive_points, ..self }
    }

    pub(super) fn level_4(&self) -> Option<Level4> {
        let fields = Level4 {
            verdicts: self.verdicts.clone(),
            leader_preference: self.leader_preference.clone(),
            named_archives: self.named_archives.clone(),
            databases: self.databases.clone(),
        };
        (fields != Level4::default()).then_some(fields)
    }

    pub(super) fn with_level_4(self, fields: Level4) -> ControlState {
        let Level4 { verdicts, leader_preference, named_archives, databases } = fields;
        ControlState { verdicts, leader_preference, named_archives, databases, ..self }
    }

    pub(super) fn check_complete(mut self) -> Result<ControlState, DecodeError> {
        let has_minimum = (1..=SLOT_COUNT).contains(&self.shards_min);
        if has_minimum && self.layout == Layout::default() {
            self.layout = Layout::even(self.shards_min);
        }
        let sources = self.layout.migrations.iter().map(|record| record.migration.source.group());
        let has_groups = self
            .layout
            .groups_in_use()
            .into_iter()
            .chain(sources)
            .all(|group| self.groups.contains_key(&group));
        if !has_minimum || !has_groups || !self.layout.slots.is_complete() {
            return Err(DecodeError::Short("control groups"));
        }
        Ok(self)
    }
}
