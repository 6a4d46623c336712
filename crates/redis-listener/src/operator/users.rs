//! The `ACL` commands of administrators, which are another spelling of `flotilla user`.

use crate::{RedisServer, UserSource};
use flotilla_api::redis::Value;
use flotilla_commands::AclCommand;
use flotilla_commands::acl::Description;
use flotilla_listener::access::LOCAL_USER;
use flotilla_listener::user_editor::{Edit, EditError, UserEditor};
use flotilla_protocol::user::User as StoredUser;
use flotilla_redis::User;

pub(super) async fn run(
    call: AclCommand,
    server: &RedisServer,
    admin: &mut dyn User,
) -> Result<Value, Value> {
    let users = server.node.users();
    let reply = match call {
        AclCommand::Set(rules) => {
            let name = rules.name.clone();
            let result = edit(&[Edit::Change(rules)], server, admin).await;
            let stored = server.node.users();
            let rules = stored.get(&name).map_or_else(String::new, |user| {
                format!(": {} {}", state(user), Description::of(&user.rights).line())
            });
            admin.audit_with("acl|setuser", Some(format!("user {name}{rules}")), status(&result));
            result.map_err(|error| reply_to(error, server))?;
            Value::OK
        }
        AclCommand::Delete(names) => {
            let detail = format!("users {names:?}");
            let edits = Vec::from_iter(names.into_iter().map(Edit::Delete));
            let result = edit(&edits, server, admin).await;
            admin.audit_with("acl|deluser", Some(detail), status(&result));
            Value::Integer(result.map_err(|error| reply_to(error, server))? as i64)
        }
        AclCommand::Get(name) => users.get(&name).map_or(Value::Null, describe),
        AclCommand::List => Value::Array(users.iter().map(line).collect()),
        AclCommand::Names => Value::Array(users.keys().map(Value::bulk).collect()),
        AclCommand::Save if server.shared.user_source == UserSource::Settings => Value::error(
            "this node never writes its settings or its ACL file, and each start applies their \
             users again: make the change there too",
        ),
        AclCommand::Save => Value::OK,
    };
    server.service.admit_reply(reply)
}

async fn edit(edits: &[Edit], server: &RedisServer, admin: &dyn User) -> Result<usize, EditError> {
    // The leader does not know the local token.
    let token = admin.token().filter(|_| admin.name() != LOCAL_USER);
    let passwords = &server.options.passwords;
    UserEditor { node: &server.node, users: &server.node, passwords, token }.apply(edits).await
}

fn status(result: &Result<usize, EditError>) -> u16 {
    match result {
        Ok(_) => 200,
        Err(error) if error.is_temporary() => 503,
        Err(_) => 400,
    }
}

fn reply_to(error: EditError, server: &RedisServer) -> Value {
    match error {
        EditError::Failed(failure) => server.service.failure_reply(failure),
        error => Value::error(error),
    }
}

fn state(user: &StoredUser) -> &'static str {
    if user.is_disabled { "off" } else { "on" }
}

/// The SHA-256 of the token, and the slow hashes of the passwords without their salt.
fn hashes(user: &StoredUser) -> impl Iterator<Item = String> {
    let token = user.token.iter().filter(|_| !user.has_certificate);
    let hashes = token.chain(user.password_hashes());
    hashes.map(|hash| hash.0.map(|byte| format!("{byte:02x}")).concat())
}

fn describe(user: &StoredUser) -> Value {
    let Description { keys, channels, commands, databases } = Description::of(&user.rights);
    let mut fields = vec![
        ("flags", Value::Set(vec![Value::bulk(state(user))])),
        ("passwords", Value::Array(hashes(user).map(Value::bulk).collect())),
        ("commands", Value::bulk(commands)),
        ("keys", Value::bulk(keys)),
        ("channels", Value::bulk(channels)),
        ("selectors", Value::Array(Vec::new())),
    ];
    if !databases.is_empty() {
        fields.push(("databases", Value::bulk(databases)));
    }
    Value::Map(fields)
}

fn line((name, user): (&String, &StoredUser)) -> Value {
    let hashes = Vec::from_iter(hashes(user).map(|hash| format!(" #{hash}"))).concat();
    let rules = Description::of(&user.rights).line();
    Value::bulk(format_args!("user {name} {}{hashes} {rules}", state(user)))
}
