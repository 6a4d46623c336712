//! Transactions with `WATCH`. They commit exactly if no other client has written their key.

use super::connection::Connection;
use super::{Client, strings, words};
use crate::calls::WATCHED_KEYS;
use crate::checkers::known_failures::KnownFailure;
use crate::coverage::Capability;
use flotilla_api::redis::Value;
use flotilla_gateway::Gateway;
use flotilla_types::{Outcome, parse_integer};
use std::time::Duration;

const COUNTER: &str = "watched/counter";

/// After this time, `WATCH` and `EXEC` continue without the history (docs/redis.md).
const HISTORY_TIME_MAX: Duration = Duration::from_secs(5);

/// What happens to a key, which `%` stands for.
#[derive(Debug)]
struct Case {
    is_present: bool,
    /// The pipelines of another connection between `WATCH` and `EXEC`.
    rival: &'static [&'static [&'static str]],
    /// May excuse a commit despite the rival.
    known_failure: Option<KnownFailure>,
}

const CASES: [Case; 7] = [
    Case { is_present: true, rival: &[], known_failure: None },
    Case { is_present: false, rival: &[], known_failure: None },
    Case { is_present: true, rival: &[&["SET % old"]], known_failure: None },
    Case { is_present: true, rival: &[&["DEL %"]], known_failure: None },
    Case { is_present: false, rival: &[&["RPUSH % new"]], known_failure: None },
    Case {
        is_present: false,
        rival: &[&["SET % new"], &["DEL %"]],
        known_failure: Some(KnownFailure::WatchMissesKeyBeyondHistory),
    },
    Case {
        is_present: false,
        rival: &[&["MULTI", "RPUSH % new", "LPOP %", "EXEC"]],
        known_failure: Some(KnownFailure::WatchMissesKeyWithinCommit),
    },
];

/// A step in which a command fails proves nothing.
pub(super) async fn step(client: &Client) {
    let _ = match client.port.below(3) {
        0 => increment(client).await,
        _ => run(&CASES[client.port.below(CASES.len() as u64) as usize], client).await,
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
    if case.is_present {
        connection.ask(&format!("SET {name} old")).await?;
    }
    let port = &client.port;
    let watch_began = port.now();
    connection.ask(&format!("WATCH {name}")).await?;
    let watch_time = port.now() - watch_began;
    for lines in case.rival {
        client.run(lines.iter().map(|line| words(&line.replace('%', &name))).collect()).await?;
    }
    port.sleep_up_to(1 << port.below(12)).await;
    let exec_began = port.now();
    let has_committed = exec(&format!("SET {name}/done 1"), &mut connection, client).await?;
    if has_committed != case.rival.is_empty() {
        let is_late = watch_time.max(port.now() - exec_began) >= HISTORY_TIME_MAX;
        let has_expired = client.calls.expired_histories.borrow().contains(name.as_bytes());
        let applies = |known: &KnownFailure| {
            *known != KnownFailure::WatchMissesKeyBeyondHistory || is_late || has_expired
        };
        match case.known_failure.filter(applies) {
            Some(known) => client.calls.note_known(known),
            None => client.calls.fail(WATCHED_KEYS, format!("EXEC is wrong for {name}: {case:?}")),
        }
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
        commands.push(words("SCARD nothing"));
    }
    let has_committed = connection.multi(commands).await?.is_some();
    if !has_committed {
        client.calls.note_use(Capability::WatchedKey);
    }
    Ok(has_committed)
}
