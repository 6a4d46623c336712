//! Raises the format level of the cluster after an upgrade.
//!
//! 1. All nodes run a release that supports a higher level. The control leader schedules the
//!    upgrade for a day later. Until then, each node can return to the earlier release.
//! 2. At that time, each node marks its data directory with the new level, and reports it. The
//!    earlier release refuses to start there.
//! 3. After all nodes have done so, the control leader raises the level. Only now do nodes write
//!    and send new formats, so no earlier release ever reads them.
//!
//! A cluster below the level of the previous release skips these steps. Its nodes mark their
//! directories when they start, and give no link to an earlier release, which proves the same.

use crate::command::{ControlAnswer, ControlCommand, Refusal};
use crate::row::RowKey;
use crate::state::{ControlState, NodeRecord};
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_protocol::request::Formats;
use flotilla_protocol::status::UpgradeStatus;
use flotilla_types::{NodeId, Timestamp};
use std::time::Duration;

const EARLIER_RELEASE_TIME: Duration = Duration::from_secs(86_400);
/// From this level on, the log of a node shows whether it is a copy.
const COPY_DETECTION_LEVEL: u32 = 3;

/// A planned rise of the format level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Upgrade {
    pub level: u32,
    /// When nodes start to refuse the earlier release. [`Upgrade::HELD`]: when an operator finishes
    /// the upgrade.
    pub at: Timestamp,
}

impl Upgrade {
    pub const HELD: Timestamp = Timestamp(u64::MAX);
}

impl ControlState {
    pub fn upgrade_status(&self, now: Timestamp) -> Option<UpgradeStatus> {
        (self.newest_level() > self.format_level).then(|| UpgradeStatus {
            earlier_release_until_ms: self
                .upgrade
                .map(|upgrade| upgrade.at)
                .filter(|at| *at != Upgrade::HELD)
                .map(|at| at.0),
            waits_for: self.blocks_upgrade(now).map(|record| record.profile.name.clone()).collect(),
        })
    }

    /// The level that the data directory of each node must be marked with.
    pub fn data_format(&self, now: Timestamp) -> u32 {
        self.upgrade
            .filter(|upgrade| upgrade.at <= now)
            .map_or(self.format_level, |upgrade| upgrade.level)
    }

    /// The members that the upgrade waits for: those with an earlier release, and later those that
    /// have not marked their data directory.
    pub fn blocks_upgrade(&self, now: Timestamp) -> impl Iterator<Item = &NodeRecord> {
        let newest = self.newest_level();
        let marked = self.data_format(now);
        let blocks = move |record: &&NodeRecord| {
            record.profile.formats.max < newest || record.profile.data_format < marked
        };
        self.members().map(|(_, record)| record).filter(blocks)
    }

    /// The highest level that any member supports.
    pub fn newest_level(&self) -> u32 {
        self.members()
            .map(|(_, record)| record.profile.formats.max)
            .max()
            .unwrap_or(self.format_level)
    }

    /// Whether the newest files of a member may be too old to show that they are a copy. Otherwise
    /// it has written newer ones, so such files are an outdated copy.
    pub fn may_have_early_log(&self, node: NodeId) -> bool {
        let has_missed_skip = |record: &NodeRecord| {
            record.profile.formats.max < self.format_level
                && record.profile.data_format < COPY_DETECTION_LEVEL
        };
        self.has_early_logs() || self.nodes.get(&node).is_some_and(has_missed_skip)
    }

    /// Whether the logs at this level do not show that they are a copy.
    pub fn has_early_logs(&self) -> bool {
        self.format_level < COPY_DETECTION_LEVEL
    }

    /// The next step, for the control leader. `now` is 0 while the time is not known.
    pub fn next_upgrade_step(&self, now: Timestamp) -> Option<ControlCommand> {
        if self.format_level < Formats::SUPPORTED.min {
            return Some(ControlCommand::SkipToFormat { level: Formats::SUPPORTED.max });
        }
        let common = self.members().map(|(_, record)| record.profile.formats.max).min()?;
        let set = |upgrade| Some(ControlCommand::SetUpgrade { expected: self.upgrade, upgrade });
        match self.upgrade {
            Some(Upgrade { level, at }) if level == common => {
                let is_marked =
                    self.members().all(|(_, record)| record.profile.data_format >= level);
                (is_marked && at <= now).then_some(ControlCommand::RaiseFormat { level })
            }
            // A hold lasts while some nodes return to the earlier release.
            Some(Upgrade { level, at: Upgrade::HELD }) if level == self.newest_level() => None,
            Some(_) if common <= self.format_level => set(None),
            _ if common > self.format_level && now != Timestamp(0) => {
                let at = Timestamp(now.0 + EARLIER_RELEASE_TIME.as_millis() as u64);
                set(Some(Upgrade { level: common, at }))
            }
            _ => None,
        }
    }

    pub(super) fn apply_set_upgrade(
        &mut self,
        expected: Option<Upgrade>,
        upgrade: Option<Upgrade>,
        rows: &mut Vec<RowKey>,
    ) -> ControlAnswer {
        if self.upgrade != expected || self.upgrade == upgrade {
            return ControlAnswer::Unchanged;
        }
        self.upgrade = upgrade;
        rows.push(RowKey::Header);
        ControlAnswer::Accepted
    }

    pub(super) fn apply_raise_format(
        &mut self,
        level: u32,
        rows: &mut Vec<RowKey>,
    ) -> Result<ControlAnswer, Refusal> {
        if level > self.format_level
            && let Some((node, _)) =
                self.members().find(|(_, record)| record.profile.data_format < level)
        {
            return Err(Refusal::FormatNotSupported { node, level });
        }
        Ok(self.apply_format(level, rows))
    }

    pub(super) fn apply_format(&mut self, level: u32, rows: &mut Vec<RowKey>) -> ControlAnswer {
        if level <= self.format_level {
            return ControlAnswer::Unchanged;
        }
        self.format_level = level;
        self.upgrade = None;
        rows.push(RowKey::Header);
        ControlAnswer::Accepted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_protocol::request::NodeProfile;
    use flotilla_types::ClusterId;
    use std::assert_matches;

    const DAY: u64 = 86_400_000;

    fn profile(node: u64, max: u32, data_format: u32) -> NodeProfile {
        NodeProfile {
            formats: Formats { min: 1, max },
            data_format,
            ..NodeProfile::new(&format!("n{node}"), "h:1", "h:2")
        }
    }

    fn set_node(control: &mut ControlState, node: u64, max: u32, data_format: u32) {
        control.apply(&ControlCommand::AddNode {
            node: NodeId(node),
            profile: profile(node, max, data_format),
            replaces: None,
        });
    }

    /// Applies the next step, if there is one.
    fn step(control: &mut ControlState, now: u64) -> Option<ControlAnswer> {
        let command = control.next_upgrade_step(Timestamp(now))?;
        Some(control.apply(&command).answer)
    }

    fn waits_for(control: &ControlState, now: u64) -> Vec<&str> {
        control.blocks_upgrade(Timestamp(now)).map(|record| record.profile.name.as_str()).collect()
    }

    #[test]
    fn level_rises_a_day_after_the_last_node_and_after_all_marks() {
        let mut control = ControlState::genesis(ClusterId(1), NodeId(1), profile(1, 6, 6), 1, 1);
        set_node(&mut control, 2, 6, 6);
        assert_eq!(step(&mut control, 5), None, "there is no upgrade");
        set_node(&mut control, 1, 7, 6);
        assert_eq!((step(&mut control, 5), waits_for(&control, 5)), (None, vec!["n2"]));
        set_node(&mut control, 2, 7, 6);
        assert_eq!(step(&mut control, 0), None, "the time is not known");
        assert_eq!(step(&mut control, 5), Some(ControlAnswer::Accepted));
        assert_eq!((control.data_format(Timestamp(DAY)), waits_for(&control, DAY).len()), (6, 0));

        let due = DAY + 5;
        assert_eq!((control.data_format(Timestamp(due)), step(&mut control, due)), (7, None));
        set_node(&mut control, 1, 7, 7);
        assert_eq!((step(&mut control, due), waits_for(&control, due)), (None, vec!["n2"]));
        assert_matches!(
            control.apply(&ControlCommand::RaiseFormat { level: 7 }).answer,
            ControlAnswer::Refused(_)
        );
        set_node(&mut control, 2, 7, 7);
        assert_eq!(step(&mut control, due), Some(ControlAnswer::Accepted));
        assert_eq!(
            (control.format_level, control.upgrade, step(&mut control, due)),
            (7, None, None)
        );
    }

    #[test]
    fn hold_outlasts_a_rollback_and_early_marks() {
        let mut control = ControlState::genesis(ClusterId(1), NodeId(1), profile(1, 6, 6), 1, 1);
        control.upgrade = Some(Upgrade { level: 7, at: Upgrade::HELD });
        for node in [2, 1] {
            set_node(&mut control, node, 7, 7);
            assert_eq!(step(&mut control, 9 * DAY), None);
        }
    }

    #[test]
    fn returning_to_the_earlier_release_starts_the_day_again() {
        let mut control = ControlState::genesis(ClusterId(1), NodeId(1), profile(1, 6, 6), 1, 1);
        set_node(&mut control, 1, 7, 6);
        step(&mut control, 5);
        set_node(&mut control, 1, 6, 6);
        assert_eq!(
            (step(&mut control, DAY), control.upgrade),
            (Some(ControlAnswer::Accepted), None)
        );
        set_node(&mut control, 1, 7, 6);
        step(&mut control, DAY);
        assert_eq!(control.upgrade.map(|upgrade| upgrade.at), Some(Timestamp(2 * DAY)));
    }

    #[test]
    fn earlier_level_skips_a_hold_and_waits_for_no_member_or_clock() {
        for level in 1..Formats::SUPPORTED.min {
            let first = profile(1, level, level);
            let mut control = ControlState::genesis(ClusterId(1), NodeId(1), first, 1, 1);
            set_node(&mut control, 2, level, level);
            control.upgrade = Some(Upgrade { level: level + 1, at: Upgrade::HELD });
            assert_eq!(step(&mut control, 0), Some(ControlAnswer::Accepted));
            assert_eq!((control.format_level, control.upgrade), (Formats::SUPPORTED.max, None));
            assert_eq!(step(&mut control, 9 * DAY), None);
            assert!(control.upgrade_status(Timestamp(DAY)).is_none());
            let repeated = ControlCommand::SkipToFormat { level: Formats::SUPPORTED.max };
            assert_eq!(control.apply(&repeated).answer, ControlAnswer::Unchanged);

            assert_eq!(control.may_have_early_log(NodeId(2)), level < 3);
            set_node(&mut control, 2, Formats::SUPPORTED.max, Formats::SUPPORTED.max);
            assert!(!control.may_have_early_log(NodeId(2)));
        }
    }
}
