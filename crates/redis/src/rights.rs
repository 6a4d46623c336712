//! Whether a user may run a command.

use crate::{User, pubsub};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::acl::Denial;
use flotilla_commands::{
    Command, Flags, KeyspaceCommand, OperatorCommand, Parsed, ScriptCacheCommand,
};
use flotilla_gateway::Gateway;
use flotilla_types::{Feature, KeyAccess, KeyRange, Rights, Space};

impl dyn User + '_ {
    /// The audit log shows a refusal as one of `audited`.
    pub(crate) fn check_rights(
        &mut self,
        audited: &str,
        command: &Command,
        words: &[Bytes],
        parsed: &Parsed,
        database: Space,
        node: &dyn Gateway,
    ) -> Result<(), Value> {
        if let Some(Err(denial)) = self.rights().map(|rights| command.check_rules(rights, words)) {
            return Err(self.refuse(audited, 403, &denial.describe(self.name(), command)));
        }
        if let Some(rights) = self.rights().filter(|rights| rights.is_confined())
            && let Some(error) = refusal_of_database(rights, command, words, parsed, database, node)
        {
            return Err(self.refuse(audited, 403, &error));
        }
        // Each new kind of command needs a decision, so there is no default.
        let is_allowed = match parsed {
            Parsed::ScriptCache(ScriptCacheCommand::Flush) => {
                return self.check_admin(audited, command);
            }
            Parsed::Operator(call) if call.needs_admin() => {
                return self.check_admin(audited, command);
            }
            // A user without keys has no use for events, and they cost all other users memory.
            Parsed::Operator(OperatorCommand::Configure(_))
                if self.rights().is_none_or(|rights| *rights == Rights::default()) =>
            {
                return self.check_admin(audited, command);
            }
            Parsed::Operator(_) => true,
            // The rights depend on the prefixes of the index, so the command checks them.
            Parsed::Search(_) => true,
            Parsed::ScriptCache(ScriptCacheCommand::Exists(_)) => {
                return self.check_scripts(audited);
            }
            Parsed::NeedsExecutor | Parsed::Block(_) => {
                if command.has(Flags::SCRIPTING) {
                    self.check_scripts(audited)?;
                }
                self.rights().is_some_and(|rights| allows_declared_keys(rights, command, words))
            }
            Parsed::Reply(_)
            | Parsed::Exec
            | Parsed::Tracking(_)
            | Parsed::Connection(_)
            | Parsed::Server(_) => true,
            Parsed::Keys(_) | Parsed::SetIfAbsent(_) | Parsed::Watch(_) => {
                self.rights().is_some_and(|rights| {
                    parsed.operations().iter().all(|operation| rights.allows_operation(operation))
                })
            }
            Parsed::PubSub(call) => {
                self.rights().is_some_and(|rights| pubsub::is_allowed(call, rights))
            }
            Parsed::Keyspace(call) => {
                let (access, range) = match call {
                    KeyspaceCommand::Keys(pattern) | KeyspaceCommand::Scan { pattern, .. } => {
                        (KeyAccess::Read, pattern.range())
                    }
                    KeyspaceCommand::RandomKey
                    | KeyspaceCommand::Count
                    | KeyspaceCommand::CountInSlot(_) => (KeyAccess::Read, KeyRange::default()),
                    KeyspaceCommand::FlushDatabase | KeyspaceCommand::FlushAll => {
                        (KeyAccess::Write, KeyRange::default())
                    }
                };
                self.rights().is_some_and(|rights| rights.allows_names(access, &range))
            }
        };
        let error = match parsed {
            _ if is_allowed => return Ok(()),
            Parsed::Keyspace(_) => {
                "NOPERM No permissions to access all keys: SCAN and KEYS work with a pattern that \
                 begins with your prefix"
            }
            _ if command.has(Flags::PUBSUB) => "NOPERM No permissions to access a channel",
            _ => "NOPERM No permissions to access a key",
        };
        Err(self.refuse(audited, 403, error))
    }

    fn check_admin(&mut self, audited: &str, command: &Command) -> Result<(), Value> {
        if self.rights().is_some_and(|rights| rights.is_admin) {
            return Ok(());
        }
        Err(self.refuse(audited, 403, &Denial::Command.describe(self.name(), command)))
    }
}

/// The executor checks each use of a key. This refuses the obvious cases early, so that they abort
/// a whole `MULTI`, and no client blocks on a key that it may not pop.
fn allows_declared_keys(rights: &Rights, command: &Command, words: &[Bytes]) -> bool {
    if rights.is_admin {
        return true;
    }
    if command.has(Flags::PUBLISH) {
        return rights.allows_channel(KeyAccess::Write, &words[1]);
    }
    let is_blocking = command.has(Flags::BLOCKING);
    let writes_elsewhere = command.has(Flags::OPTIONAL_STORE);
    let has_one_key = command.keys(words).nth(1).is_none();
    let writes_all = command.has(Flags::WRITE) && (is_blocking || has_one_key) && !writes_elsewhere;
    let reads_all = command.is_read_only() || is_blocking;
    command.keys(words).all(|key| {
        let may_read = rights.allows_name(KeyAccess::Read, key);
        let may_write = rights.allows_name(KeyAccess::Write, key);
        match (may_read, may_write) {
            (true, true) => true,
            (true, false) => !writes_all,
            (false, true) => !reads_all,
            (false, false) => false,
        }
    })
}

/// Any user may select any database: a client begins in database 0, and one whose `SELECT` failed
/// would write to the wrong one.
fn refusal_of_database(
    rights: &Rights,
    command: &Command,
    words: &[Bytes],
    parsed: &Parsed,
    database: Space,
    node: &dyn Gateway,
) -> Option<String> {
    let uses_database = match parsed {
        Parsed::Keyspace(KeyspaceCommand::FlushAll) => {
            return Some("NOPERM No permissions to flush all databases: use FLUSHDB".to_owned());
        }
        Parsed::Keyspace(_) | Parsed::Search(_) => true,
        _ if command.has(Flags::PUBLISH) => node.allows(Feature::MessageDatabases),
        _ => !command.has(Flags::PUBSUB) && command.keys(words).next().is_some(),
    };
    (uses_database && !rights.databases.contains(database)).then(|| {
        format!(
            "NOPERM No permissions to access database {}: this user is confined to others",
            database.number()
        )
    })
}
