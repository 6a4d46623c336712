//! `flotilla cluster hot-keys`: lists the keys with the most load.

use super::ShowArgs;
use super::table::{header, table};
use crate::commands::{CommandError, print_json, print_line, print_text};
use anyhow::Context;
use flotilla_api::printable;
use flotilla_console::output::warn;
use flotilla_protocol::status::{HotKeyList, ListedHotKey};

pub(super) async fn run(ShowArgs { json, target }: ShowArgs) -> Result<(), CommandError> {
    let body = target.client().get("/v1/cluster/hot-keys").await?;
    if json {
        return print_json(&body);
    }
    let list: HotKeyList = serde_json::from_slice(&body).context("invalid response")?;
    if !list.complete {
        warn("some nodes did not answer, so keys may be missing");
    }
    if list.keys.is_empty() {
        return print_line("no key stands out; new load takes up to 10 s to appear");
    }
    let mut rows = vec![header(["LOAD", "SHARD", "SHARE", "DB", "KEY"])];
    for ListedHotKey { key, shard, load } in list.keys {
        let rest = if key.truncated { "..." } else { "" };
        rows.push(vec![
            load.to_string(),
            shard.to_string(),
            format!("{}%", key.percent),
            key.db.to_string(),
            format!("{}{rest}", printable::escape(&key.name())),
        ]);
    }
    print_text(&table(&rows))
}
