//! Applies the users, limits and events that a start declares, as `redis-server` does (decision
//! 130). They outlast the process, so a file lists them, and the next start withdraws those that it
//! lacks. It leaves alone what an operator has added.

use super::error::{ServerError, failed_to};
use flotilla_commands::acl::UserRules;
use flotilla_gateway::{Retry, requests};
use flotilla_host::data_dir::{DataDir, write_durably};
use flotilla_listener::passwords::PasswordChecker;
use flotilla_listener::user_editor::{Edit, EditError, UserEditor};
use flotilla_protocol::admin::{AdminAction, AdminRequest, AdminStatus};
use flotilla_protocol::databases::Limit;
use flotilla_runtime::handle::NodeHandle;
use flotilla_types::{EventClasses, Space};
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

/// The node may first have to apply a long log.
const TIME_MAX: Duration = Duration::from_mins(10);
const REQUEST_TIME_MAX: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(20);

/// Settings of the cluster that hold before the node serves its first client.
#[derive(Debug)]
pub struct Declared {
    pub users: Vec<UserRules>,
    pub limits: BTreeMap<Space, Limit>,
    pub events: Option<EventClasses>,
}

/// What a start has declared, without the values.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    users: BTreeSet<String>,
    limits: BTreeSet<u8>,
    events: bool,
}

impl Declared {
    /// After a crash at any step, the file still lists all that the cluster has from any start.
    pub(super) async fn apply(self, node: &NodeHandle, data_dir: &Path) -> Result<(), ServerError> {
        let earlier = Record::read(data_dir)?;
        let record = self.record();
        if record != earlier {
            withdraw(&earlier, &record, node).await?;
            record.write(data_dir)?;
        }
        edit_users(node, self.users.into_iter().map(Edit::Replace).collect()).await?;
        set_limits(node, self.limits.into_iter().map(|(db, limit)| (db, Some(limit)))).await?;
        match self.events {
            Some(classes) => set_events(node, classes).await,
            None => Ok(()),
        }
    }

    fn record(&self) -> Record {
        Record {
            users: self.users.iter().map(|user| user.name.clone()).collect(),
            limits: self.limits.keys().map(|database| database.number()).collect(),
            events: self.events.is_some(),
        }
    }
}

impl Record {
    fn read(data_dir: &Path) -> Result<Record, ServerError> {
        let path = DataDir::declared_file(data_dir);
        let record = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Record::default()),
            read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
        };
        record.map_err(|error| {
            ServerError::Mismatch(format!(
                "cannot read {}: {error}; delete it, and then check `flotilla user list` and \
                 `flotilla db list` for users and limits of earlier starts",
                path.display()
            ))
        })
    }

    fn write(&self, data_dir: &Path) -> Result<(), ServerError> {
        let text = serde_json::to_vec(self).expect("it has only texts and numbers");
        write_durably(data_dir, &DataDir::declared_file(data_dir), &text)
            .map_err(failed_to("store the list of declared users"))
    }
}

async fn withdraw(earlier: &Record, kept: &Record, node: &NodeHandle) -> Result<(), ServerError> {
    let users = earlier.users.difference(&kept.users).cloned();
    edit_users(node, users.map(Edit::Delete).collect()).await?;
    let databases = earlier.limits.difference(&kept.limits).copied().filter_map(Space::database);
    set_limits(node, databases.map(|database| (database, None))).await?;
    if earlier.events && !kept.events {
        set_events(node, EventClasses::UNSET).await?;
    }
    Ok(())
}

async fn edit_users(node: &NodeHandle, edits: Vec<Edit>) -> Result<(), ServerError> {
    if edits.is_empty() {
        return Ok(());
    }
    let passwords = PasswordChecker::default();
    let editor = UserEditor { node, users: node, passwords: &passwords, token: None };
    let until = node.clock().instant() + TIME_MAX;
    let retry = Retry { is_temporary: EditError::is_temporary, pause: PAUSE, until };
    let edited = retry.run(node, async || editor.apply(&edits).await).await;
    edited.map(drop).map_err(|error| failure("users", &error.to_string()))
}

/// All at once, because the end of each cache waits for the next report of the shards.
async fn set_limits(
    node: &NodeHandle,
    limits: impl Iterator<Item = (Space, Option<Limit>)>,
) -> Result<(), ServerError> {
    let set = |(database, limit)| {
        send(node, AdminAction::SetLimit { database, limit, is_cache_allowed: true })
    };
    try_join_all(limits.map(set)).await.map(drop).map_err(|reason| failure("limits", &reason))
}

async fn set_events(node: &NodeHandle, classes: EventClasses) -> Result<(), ServerError> {
    let action = AdminAction::SetKeyspaceEvents { classes, only_adds: false };
    send(node, action).await.map_err(|reason| failure("keyspace events", &reason))
}

/// Repeats the request until it is done or refused.
async fn send(node: &NodeHandle, action: AdminAction) -> Result<(), String> {
    let request = AdminRequest { action, dry_run: false, token: None };
    let attempt = async || match requests::admin(request.clone()).send(node, REQUEST_TIME_MAX).await
    {
        Ok(reply) if reply.status == AdminStatus::Done => Ok(Ok(())),
        Ok(reply) if reply.status == AdminStatus::InProgress => Err("it takes too long".to_owned()),
        Ok(reply) => Ok(Err(String::from_utf8_lossy(&reply.body).into_owned())),
        Err(failure) => Err(failure.detail.to_string()),
    };
    let until = node.clock().instant() + TIME_MAX;
    Retry { is_temporary: |_| true, pause: PAUSE, until }.run(node, attempt).await?
}

fn failure(part: &str, reason: &str) -> ServerError {
    ServerError::Mismatch(format!("cannot apply the {part} of the settings: {reason}"))
}
