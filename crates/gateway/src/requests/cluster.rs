//! Operations on all nodes, or on the control group.

use crate::TypedRequest;
use bytes::Bytes;
use flotilla_protocol::admin::{AdminReply, AdminRequest};
use flotilla_protocol::call::{Answers, Question};
use flotilla_protocol::request::{JoinRequest, Reply, Request};
use flotilla_types::NodeId;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinResult {
    /// With the encoded control state.
    Joined(Bytes),
    NameTaken {
        holder: NodeId,
        alive: bool,
    },
}

/// Adds a node to the cluster, or updates the profile of a member.
pub fn join(request: JoinRequest) -> TypedRequest<JoinResult> {
    TypedRequest::new(Request::Join(request), |reply| match reply {
        Reply::Joined { state } => Some(JoinResult::Joined(state)),
        Reply::NameTaken { holder, alive } => Some(JoinResult::NameTaken { holder, alive }),
        _ => None,
    })
}

/// The control leader's status document, as JSON.
pub fn cluster_status() -> TypedRequest<Bytes> {
    TypedRequest::new(Request::ClusterStatus, |reply| match reply {
        Reply::Status(json) => Some(json),
        _ => None,
    })
}

pub fn admin(request: AdminRequest) -> TypedRequest<AdminReply> {
    TypedRequest::new(Request::Admin(request), |reply| match reply {
        Reply::Admin(reply) => Some(reply),
        _ => None,
    })
}

pub fn ask_all_nodes(question: Question) -> TypedRequest<Answers> {
    TypedRequest::new(Request::Ask(question), |reply| match reply {
        Reply::Answers(answers) => Some(answers),
        _ => None,
    })
}

/// Asks all nodes to hold back new writes. A time of zero ends the pause.
pub fn pause(time: Duration) -> TypedRequest<()> {
    TypedRequest::new(Request::Pause(time.as_millis() as u32), |reply| match reply {
        Reply::Absent => Some(()),
        _ => None,
    })
}
