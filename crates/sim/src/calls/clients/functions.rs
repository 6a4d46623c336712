//! The clients of all processes replace one library, and call its function. Each version of the
//! function returns its own number.

use super::{Client, Words, words};
use crate::calls::SCRIPTS;
use flotilla_api::redis::Value;
use flotilla_gateway::Gateway;
use flotilla_types::{Feature, Outcome};
use std::collections::BTreeSet;

/// A run that is repeated or discarded must not leave its count behind.
const LIBRARY: &str = "#!lua name=versions
local runs = 0
redis.register_function('version', function(keys)
  runs = runs + 1
  assert(runs == 1)
  redis.call('INCR', keys[1])
  return VERSION
end)";

#[derive(Default)]
pub(in crate::calls) struct Loads {
    count: i64,
    acknowledged: BTreeSet<i64>,
    /// These versions were acknowledged before an acknowledged load began.
    replaced: BTreeSet<i64>,
    refused: BTreeSet<i64>,
}

pub(super) async fn step(client: &Client) {
    if !client.port.allows(Feature::Functions) {
        return;
    }
    let is_loaded = !client.calls.loads.borrow().acknowledged.is_empty();
    if is_loaded && client.port.below(4) > 0 { call(client).await } else { load(client).await }
}

async fn load(client: &Client) {
    let loads = &client.calls.loads;
    loads.borrow_mut().count += 1;
    let version = loads.borrow().count;
    let earlier = loads.borrow().acknowledged.clone();
    let mut command = words("FUNCTION LOAD REPLACE");
    command.push(LIBRARY.replace("VERSION", &version.to_string()).into());
    let result = if client.port.below(2) == 0 {
        client.run(vec![command]).await
    } else {
        client.run_multi(vec![command, call_words(client)]).await
    };
    let mut loads = loads.borrow_mut();
    match result.as_deref() {
        Ok([_, called]) if *called != Value::Integer(version) => {
            let detail = format!("a transaction loaded version {version}, and ran {called:?}");
            client.calls.fail(SCRIPTS, detail);
        }
        Ok(_) => {
            loads.acknowledged.insert(version);
            loads.replaced.extend(earlier);
        }
        Err(Outcome::NotApplied) => {
            loads.refused.insert(version);
        }
        Err(Outcome::Unknown) => {}
    }
}

async fn call(client: &Client) {
    let loads = &client.calls.loads;
    let replaced = loads.borrow().replaced.clone();
    let Ok(replies) = client.run(vec![call_words(client)]).await else { return };
    let is_current =
        |version| !replaced.contains(version) && !loads.borrow().refused.contains(version);
    if !matches!(&replies[..], [Value::Integer(version)] if is_current(version)) {
        let detail = format!("a call ran the replaced or refused library {replies:?}");
        client.calls.fail(SCRIPTS, detail);
    }
}

fn call_words(client: &Client) -> Words {
    words(&format!("FCALL version 1 called/{}", client.port.below(8)))
}
