//! `notify-keyspace-events`, which the control group stores for all nodes (decision 76).

use crate::{Service, Session};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::Parsed;
use flotilla_gateway::{Retry, requests};
use flotilla_protocol::admin::{AdminAction, AdminRequest, AdminStatus};
use flotilla_protocol::call::{Question, Topic};
use flotilla_types::{Change, Edit, EventClasses, KeyAccess, Mutation, Operation, Rights};
use std::time::Duration;

/// How long `CONFIG SET` waits until all nodes obey it.
const SPREAD_TIME_MAX: Duration = Duration::from_secs(1);
const SPREAD_PAUSE: Duration = Duration::from_millis(5);

impl Service {
    /// A user who is confined to prefixes can only add classes, because others may rely on them.
    pub async fn set_keyspace_events(
        &self,
        classes: EventClasses,
        rights: &Rights,
    ) -> Result<(), Value> {
        let only_adds = !rights.allows_all_keys(KeyAccess::Write);
        let action = AdminAction::SetKeyspaceEvents { classes, only_adds };
        let request = AdminRequest { action, dry_run: false, token: None };
        let reply = self.request(requests::admin(request)).await?;
        if reply.status != AdminStatus::Done {
            return Err(Value::error(String::from_utf8_lossy(&reply.body)));
        }
        self.wait_until_all_have(|setting| setting == classes.applied_to(setting, only_adds)).await;
        Ok(())
    }

    /// The setting is stored, so a node that stays silent gets it later.
    async fn wait_until_all_have(&self, is_new: impl Fn(Option<EventClasses>) -> bool) {
        let node = &*self.node;
        let ask = async || {
            let question = Question { topic: Topic::KeyspaceEvents, body: Bytes::new() };
            let answers = requests::ask_all_nodes(question).send(node, SPREAD_TIME_MAX).await;
            let bodies = answers.map_err(drop)?.bodies;
            let mut settings = bodies.iter().filter_map(|(_, body)| borsh::from_slice(body).ok());
            if settings.all(&is_new) { Ok(()) } else { Err(()) }
        };
        let until = node.now() + SPREAD_TIME_MAX;
        let _ = Retry { is_temporary: |()| true, pause: SPREAD_PAUSE, until }.run(node, ask).await;
    }
}

/// A node's answer to `Topic::KeyspaceEvents`.
pub fn encode_event_setting(setting: Option<EventClasses>) -> Bytes {
    borsh::to_vec(&setting).expect("a vector takes all bytes").into()
}

impl Session<'_> {
    /// Whether a write of strings must run as a call, because only calls record their events and
    /// their connection.
    #[inline]
    pub(crate) fn needs_record(&self, parsed: &Parsed) -> bool {
        let records_strings = || {
            EventClasses::recorded(self.service.node.keyspace_events())
                .contains(EventClasses::STRING)
        };
        let mut mutations = parsed.operations().iter().filter_map(Operation::mutation);
        mutations.any(|mutation| {
            self.tracking.skips_own_writes() || (!shows_its_event(mutation) && records_strings())
        })
    }
}

/// Whether the event follows from the change of the key.
fn shows_its_event(mutation: &Mutation) -> bool {
    matches!(mutation.change, Change::Put { .. } | Change::Delete)
        || matches!(mutation.as_edit(), Some(Edit::SetDeadline { .. }))
}
