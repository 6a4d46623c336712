//! Transactions with `WATCH`. They commit exactly if no other client has written their key.

use super::connection::Connection;
use super::{Client, strings, words};
use crate::calls::WATCHED_KEYS;
use crate::coverage::Capability;
use flotilla_api::redis::Value;
use flotilla_types::{Outcome, parse_integer};

const COUNTER: &str = "watched/counter";

/// What happens to a key, which `%` stands for.
#[derive(Debug)]
struct Case {
    /// The command before `WATCH`. If it sets a TTL, the key must expire first.
    setup: Option<&'static str>,
    /// The pipelines of another connection between `WATCH` and `EXEC`.
    rival: &'static [&'static [&'static str]],
}

/// The key exists at `WATCH` or at `EXEC`, or nothing happens to it.
const CASES: [Case; 5] = [
    Case { setup: Some("SET % old"), rival: &[] },
    Case { setup: None, rival: &[] },
    Case { setup: Some("SET % old"), rival: &[&["SET % old"]] },
    Case { setup: Some("SET % old"), rival: &[&["DEL %"]] },
    Case { setup: None, rival: &[&["RPUSH % new"]] },
];

/// The key is absent at both `WATCH` and `EXEC`. A write of `{%}` advances the shard's clock.
const CASES_WITH_REMOVALS: [Case; 5] = [
    Case { setup: None, rival: &[&["SET % new"], &["DEL %"]] },
    Case { setup: None, rival: &[&["MULTI", "RPUSH % new", "LPOP %", "EXEC"]] },
    Case {
        setup: None,
        rival: &[&["MULTI", "SET % new", "DEL %", "SCARD shared/nothing", "EXEC"]],
    },
    Case { setup: None, rival: &[&["SET % new PX 1"], &["DEL {%}"]] },
    Case { setup: Some("SET % old PX 1"), rival: &[] },
];

/// A step in which a command fails proves nothing.
pub(super) async fn step(client: &Client) {
    let port = &client.port;
    let at = port.below(CASES.len() as u64) as usize;
    let _ = match port.below(4) {
        0 => increment(client).await,
        1 | 2 => run(&CASES_WITH_REMOVALS[at], client).await,
        _ => run(&CASES[at], client).await,
    };
}

/// Clients of all nodes race for one counter. No two may commit the same value.
async fn increment(client: &Client) -> Result<(), Outcome> {
    let mut connection = client.open();
    connection.ask(&format!("WATCH {COUNTER}")).await?;
    let read = connection.ask(&format!("GET {COUNTER}")).await?;
    let count = 1 + strings(&read).first().and_then(|text| parse_integer(text)).unwrap_or(0);
    client.port.sleep_up_to(500).await;
    let has_committed = exec(&format!("SET {COUNTER} {count}"), &mut connection, client).await?;
    if has_committed && !client.calls.watched_counts.borrow_mut().insert(count) {
        client.calls.fail(WATCHED_KEYS, format!("two transactions counted to {count}"));
    }
    Ok(())
}

async fn run(case: &Case, client: &Client) -> Result<(), Outcome> {
    let name = client.new_name("watched");
    let mut connection = client.open();
    let port = &client.port;
    if let Some(setup) = case.setup {
        connection.ask(&setup.replace('%', &name)).await?;
        // Its row may remain until after `WATCH`.
        if setup.contains("PX")
            && connection.ask(&format!("PERSIST {name}")).await? != Value::Integer(0)
        {
            return Ok(());
        }
    }
    let changes_before = client.calls.slot_changes.borrow().len();
    connection.ask(&format!("WATCH {name}")).await?;
    for lines in case.rival {
        client.run(lines.iter().map(|line| words(&line.replace('%', &name))).collect()).await?;
    }
    port.sleep_up_to(1 << port.below(12)).await;

    let has_committed = exec(&format!("SET {name}/done 1"), &mut connection, client).await?;
    // A shard does not know the removals in the slots that it has just taken over.
    let may_have_forgotten = case.setup != Some("SET % old")
        && client.calls.slot_changes.borrow().len() != changes_before;
    let is_right =
        if case.rival.is_empty() { has_committed || may_have_forgotten } else { !has_committed };
    if !is_right {
        client.calls.fail(WATCHED_KEYS, format!("EXEC is wrong for {name}: {case:?}"));
    }
    let deleted = connection.ask(&format!("DEL {name}/done")).await?;
    if deleted != Value::Integer(has_committed.into()) {
        client.calls.fail(WATCHED_KEYS, format!("the reply of EXEC for {name} is not its effect"));
    }
    Ok(())
}

/// Runs the write as a plain transaction or as a call. Returns whether it has committed.
async fn exec(
    write: &str,
    connection: &mut Connection<'_>,
    client: &Client,
) -> Result<bool, Outcome> {
    let mut commands = vec![words(write)];
    if client.port.below(2) == 0 {
        commands.push(words("SCARD shared/nothing"));
    }
    let has_committed = connection.multi(commands).await?.is_some();
    if !has_committed {
        client.calls.note_use(Capability::WatchedKey);
    }
    Ok(has_committed)
}
