//! Decides on an operator request by the control state and the latest reports. Pure functions:
//! [`super::OperatorRequests`] carries the decisions out.

use crate::cluster::reports::Reports;
use crate::turn::Context;
use bytes::Bytes;
use flotilla_control::{Change, ControlCommand, NodeState, Observed};
use flotilla_protocol::admin::{
    AdminAction, AdminReply, AdminStatus, NodeTask, PlannedChange, ReplicasTask,
};
use flotilla_protocol::status::{ArchiveRole, ArchiveStatus, PointStatus};
use flotilla_types::{EventClasses, GroupId, NodeId, ShardId, Timestamp};
use serde::Serialize;

#[expect(clippy::large_enum_variant, reason = "each is returned once, and never stored")]
pub(super) enum Decision {
    Answer(AdminReply),
    /// The command, and the changes of members that it will lead to.
    Propose(ControlCommand, Vec<Change>),
}

/// The answer to a request that cannot be granted.
pub(super) type Refused = AdminReply;

pub(super) fn reply(status: AdminStatus, line: impl Into<String>) -> AdminReply {
    AdminReply { status, body: Bytes::from(line.into()) }
}

pub(super) fn refusal(line: impl Into<String>) -> Refused {
    reply(AdminStatus::Unsafe, line)
}

pub(super) fn json(status: AdminStatus, body: &impl Serialize) -> AdminReply {
    AdminReply { status, body: serde_json::to_vec(body).expect("plain data with text keys").into() }
}

/// The answer to a request that is done or in progress.
pub(super) fn progress(task: &impl Serialize, is_done: bool) -> Decision {
    let status = if is_done { AdminStatus::Done } else { AdminStatus::InProgress };
    Decision::Answer(json(status, task))
}

/// The facts that a decision is based on.
pub(in crate::cluster) struct Review<'a> {
    pub(super) cx: &'a Context,
    pub(super) reports: &'a Reports,
    pub(super) observed: Observed,
}

impl<'a> Review<'a> {
    pub(in crate::cluster) fn new(reports: &'a Reports, cx: &'a Context) -> Review<'a> {
        Review { observed: reports.observed(cx), cx, reports }
    }

    pub(super) fn decide(&self, action: &AdminAction) -> Decision {
        let decided = match action {
            AdminAction::Remove { node, mode } => self.decide_removal(node, *mode),
            AdminAction::Drain { node } => self.decide_drain(node),
            AdminAction::Undrain { node } => self.decide_undrain(node),
            AdminAction::MoveLeader { shard, to } => self.decide_leader(*shard, to.as_deref()),
            AdminAction::SetRebalancing { paused, bytes_per_second } => {
                Ok(self.decide_rebalancing(*paused, *bytes_per_second))
            }
            AdminAction::AvoidSlowNodes { is_on } => Ok(self.decide_avoidance(*is_on)),
            AdminAction::PreferLeaders { names } => self.decide_preference(names),
            &AdminAction::SetLimit { database, limit, is_cache_allowed } => {
                self.decide_limit(database, limit, is_cache_allowed)
            }
            &AdminAction::SetReplicas { count, may_lower } => {
                self.decide_replicas(count, may_lower)
            }
            AdminAction::UpdateUser { name, rights } => self.decide_update_user(name, rights),
            AdminAction::NoteBackup { point } => Ok(self.decide_backup_note(*point)),
            &AdminAction::SetKeyspaceEvents { classes, only_adds } => {
                Ok(self.decide_keyspace_events(classes, only_adds))
            }
            AdminAction::NotePoint { role, point } => Ok(self.decide_point_note(*role, *point)),
            AdminAction::NoteArchive(status) => Ok(self.decide_archive_note(status)),
            AdminAction::ForgetArchive { role, name } => Ok(self.decide_archive_end(*role, name)),
            AdminAction::Split { shard, slot } => self.decide_split(ShardId(*shard), *slot),
            AdminAction::Merge { shards } => self.decide_merge(shards.map(ShardId)),
            AdminAction::RequestShards { total } => self.decide_request_shards(*total),
            AdminAction::SetShards { minimum } => self.decide_shard_minimum(*minimum),
            AdminAction::FinishUpgrade { is_held } => self.decide_upgrade(*is_held),
            AdminAction::CreateUser { name, rights, credentials } => {
                self.decide_create_user(name, rights, *credentials)
            }
            AdminAction::RotateToken { name, credentials, is_urgent } => {
                self.decide_rotate_token(name, *credentials, *is_urgent)
            }
            AdminAction::ChangeUsers { changes } => self.decide_change_users(changes),
            AdminAction::DeleteUser { name } => Ok(self.decide_delete_user(name)),
            AdminAction::AddAuthority { authority, is_successor } => {
                self.decide_add_authority(authority, *is_successor)
            }
            AdminAction::RetireAuthority => Ok(self.decide_retire_authority()),
            AdminAction::CreateJoinToken { token, lifetime_ms, revokes_earlier } => {
                self.decide_join_token(*token, *lifetime_ms, *revokes_earlier, None)
            }
            AdminAction::CreateCountedJoinToken { token, lifetime_ms, revokes_earlier, nodes } => {
                self.decide_join_token(*token, *lifetime_ms, *revokes_earlier, Some(*nodes))
            }
            // Any node handles it, without the control group.
            AdminAction::Recover { .. } => {
                Err(refusal("the control group does not handle recoveries"))
            }
        };
        decided.unwrap_or_else(Decision::Answer)
    }

    fn decide_keyspace_events(&self, classes: EventClasses, only_adds: bool) -> Decision {
        let setting = self.cx.control.keyspace_events;
        if classes.applied_to(setting, only_adds) == setting {
            return Decision::Answer(reply(AdminStatus::Done, "{}"));
        }
        Decision::Propose(ControlCommand::SetKeyspaceEvents { classes, only_adds }, Vec::new())
    }

    /// An older backup replaces the recorded one only if a wrong clock put that one in the future.
    fn decide_backup_note(&self, point: Timestamp) -> Decision {
        let now = self.cx.time().max(point);
        if (point..=now).contains(&self.cx.control.last_backup) {
            return Decision::Answer(reply(AdminStatus::Done, "{}"));
        }
        Decision::Propose(ControlCommand::NoteBackup { point }, Vec::new())
    }

    fn decide_point_note(&self, role: ArchiveRole, point: Option<PointStatus>) -> Decision {
        let control = &self.cx.control;
        let is_known = match (point, control.archive_points.of(role)) {
            (Some(point), Some(recorded)) => point == recorded || self.is_outdated(point, recorded),
            (Some(_), None) => false,
            (None, _) => control.most_urgent_point(role).is_none(),
        };
        if is_known {
            return Decision::Answer(reply(AdminStatus::Done, "{}"));
        }
        Decision::Propose(ControlCommand::NotePoint { role, point }, Vec::new())
    }

    fn decide_archive_end(&self, role: ArchiveRole, name: &str) -> Decision {
        if !self.cx.control.archives().iter().any(|own| own.role == role && own.name == name) {
            return Decision::Answer(reply(AdminStatus::Done, "{}"));
        }
        Decision::Propose(ControlCommand::ForgetArchive { role, name: name.to_owned() }, Vec::new())
    }

    fn decide_archive_note(&self, status: &ArchiveStatus) -> Decision {
        // A standby that still runs must not erase the sign of an interrupted promotion.
        let mut archives = self.cx.control.named_archives.iter();
        let standby =
            archives.find(|own| own.role == status.role && own.role == ArchiveRole::Standby);
        let warning = status.warning.clone().or_else(|| standby?.warning.clone());
        let status = &ArchiveStatus { warning, ..status.clone() };
        let prevails = |recorded: &ArchiveStatus| match status.point.point_ms {
            _ if recorded.role != status.role => false,
            // A standby that restarts must neither postpone its alert nor forget its point.
            0 => recorded.name == status.name || recorded.point.point_ms > 0,
            _ => {
                recorded == status
                    || recorded.name == status.name
                        && self.is_outdated(status.point, recorded.point)
            }
        };
        if self.cx.control.archives().iter().any(prevails) {
            return Decision::Answer(reply(AdminStatus::Done, "{}"));
        }
        Decision::Propose(ControlCommand::NoteArchive(status.clone()), Vec::new())
    }

    /// Like [`Review::decide_backup_note`]. The times of a standby are those of another cluster.
    fn is_outdated(&self, point: PointStatus, recorded: PointStatus) -> bool {
        let has_later_file =
            point.loaded.zip(recorded.loaded).is_some_and(|(new, old)| new.file > old.file);
        !has_later_file
            && point.point_ms < recorded.point_ms
            && recorded.point_ms <= self.cx.time().0
    }

    pub(super) fn find_member(&self, name: &str) -> Result<(NodeId, NodeState), Refused> {
        let control = &self.cx.control;
        let found = control.node_by_name(name).map(|(node, record)| (node, record.state));
        found.ok_or_else(|| {
            let names: Vec<&str> =
                control.members().map(|(_, record)| record.profile.name.as_str()).collect();
            reply(
                AdminStatus::UnknownNode,
                format!("unknown node {name}; the members are {}", names.join(", ")),
            )
        })
    }

    pub(super) fn bytes_of(&self, group: GroupId) -> u64 {
        self.observed.groups.get(&group).map_or(0, |report| report.bytes)
    }

    /// Describes what a request would do.
    pub(super) fn describe_dry_run(
        &self,
        action: &AdminAction,
        command: &ControlCommand,
        changes: Vec<Change>,
    ) -> AdminReply {
        let names = |nodes: &[NodeId]| {
            nodes.iter().map(|node| self.cx.control.name_of(*node)).collect::<Vec<_>>()
        };
        let planned = |change: Change| PlannedChange {
            shard: change.group.shard(),
            from: names(&change.loses),
            to: names(&change.gains),
            bytes: self.bytes_of(change.group) * change.gains.len() as u64,
        };
        let nothing = || reply(AdminStatus::Done, "{}");
        let described = match action {
            AdminAction::SetRebalancing { paused, bytes_per_second } => {
                Ok(json(AdminStatus::Done, &self.rebalancing_task(*paused, *bytes_per_second)))
            }
            AdminAction::MoveLeader { shard, to } => self
                .choose_leader(*shard, to.as_deref())
                .map(|(group, to)| json(AdminStatus::Done, &self.leader_task(group, to))),
            AdminAction::Remove { node, .. }
            | AdminAction::Drain { node }
            | AdminAction::Undrain { node } => self.find_member(node).map(|(id, _)| {
                let plan = Some(changes.into_iter().map(planned).collect());
                json(AdminStatus::Done, &NodeTask { plan, ..self.node_task(id) })
            }),
            &AdminAction::SetReplicas { count, .. } => {
                let plan = Some(changes.into_iter().map(planned).collect());
                Ok(json(AdminStatus::Done, &ReplicasTask { plan, ..self.replicas_task(count) }))
            }
            AdminAction::CreateUser { name, .. }
            | AdminAction::RotateToken { name, .. }
            | AdminAction::DeleteUser { name } => {
                Ok(json(AdminStatus::Done, &serde_json::json!({"name": name})))
            }
            AdminAction::Split { .. }
            | AdminAction::Merge { .. }
            | AdminAction::RequestShards { .. } => Ok(self.preview_resharding(command)),
            AdminAction::SetShards { .. } => Ok(self.preview_shard_minimum(command)),
            // Their routes have no dry run.
            AdminAction::CreateJoinToken { .. }
            | AdminAction::CreateCountedJoinToken { .. }
            | AdminAction::AddAuthority { .. }
            | AdminAction::RetireAuthority => Ok(nothing()),
            AdminAction::FinishUpgrade { .. }
            | AdminAction::NoteBackup { .. }
            | AdminAction::SetKeyspaceEvents { .. }
            | AdminAction::NotePoint { .. }
            | AdminAction::NoteArchive(_)
            | AdminAction::ForgetArchive { .. }
            | AdminAction::AvoidSlowNodes { .. }
            | AdminAction::PreferLeaders { .. }
            | AdminAction::SetLimit { .. }
            | AdminAction::UpdateUser { .. }
            | AdminAction::ChangeUsers { .. }
            | AdminAction::Recover { .. } => Ok(nothing()),
        };
        described.unwrap_or_else(|refused| refused)
    }
}
