//! An import copies no users, so it names those that the application may need.

use crate::Address;
use crate::connection::{Connection, text};
use flotilla_api::printable;
use flotilla_api::redis::Value;

const NAMES_MAX: usize = 20;

/// `None` if Redis has no password and no further user, or does not say.
pub(super) async fn advice(address: &Address) -> Option<String> {
    // A proxy may close the connection after a command that it does not know.
    let mut redis = Connection::open(address).await.ok()?;
    redis.queue(&["ACL", "USERS"]);
    let users = match redis.reply().await.ok()? {
        Value::Array(names) if names.len() > 1 || address.password.is_some() => {
            let shown = Vec::from_iter(names.iter().filter_map(text).take(NAMES_MAX)).join(", ");
            let rest = if names.len() > NAMES_MAX { ", ..." } else { "" };
            format!(" ({}{rest})", printable::escape_controls(&shown))
        }
        Value::Error(error) if error.starts_with("NOPERM") => String::new(),
        _ => return None,
    };
    Some(format!(
        "the users of Redis{users} are not copied: to keep their passwords and rules, give its ACL \
         file or the output of ACL LIST to `flotilla user import`"
    ))
}
