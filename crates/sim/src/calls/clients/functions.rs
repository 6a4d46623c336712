//! The clients of all processes replace one library, and call its function. Each version of the
//! function returns its own number, and that of the last transaction that has loaded a version and
//! converted its key.

use super::{Client, Words, words};
use crate::calls::SCRIPTS;
use flotilla_api::redis::Value;
use flotilla_types::Outcome;
use std::collections::{BTreeMap, BTreeSet};

/// A run that is repeated or discarded must not leave its count behind.
const LIBRARY: &str = "#!lua name=versions
local runs = 0
redis.register_function('version', function(keys)
  runs = runs + 1
  assert(runs == 1)
  return {VERSION, math.floor(redis.call('INCR', keys[1]) / 1e9)}
end)";

#[derive(Default)]
pub(in crate::calls) struct Loads {
    count: i64,
    acknowledged: BTreeSet<i64>,
    /// These versions were acknowledged before an acknowledged load began.
    replaced: BTreeSet<i64>,
    refused: BTreeSet<i64>,
    /// For each version, those that were acknowledged before its load began.
    earlier: BTreeMap<i64, BTreeSet<i64>>,
}

pub(super) async fn step(client: &Client) {
    let is_loaded = !client.calls.loads.borrow().acknowledged.is_empty();
    if is_loaded && client.port.below(4) > 0 { call(client).await } else { load(client).await }
}

async fn load(client: &Client) {
    let loads = &client.calls.loads;
    loads.borrow_mut().count += 1;
    let version = loads.borrow().count;
    let earlier = loads.borrow().acknowledged.clone();
    loads.borrow_mut().earlier.insert(version, earlier.clone());
    let mut command = words("FUNCTION LOAD REPLACE");
    command.push(LIBRARY.replace("VERSION", &version.to_string()).into());
    let result = if client.port.below(2) == 0 {
        client.run(vec![command]).await
    } else {
        let key = any_key(client);
        let convert = words(&format!("SET {key} {version}000000000"));
        client.run_multi(vec![command, convert, call_words(&key)]).await
    };
    let mut loads = loads.borrow_mut();
    match result.as_deref() {
        Ok([_, _, called]) if versions_in(called) != Some([version; 2]) => {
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
    let Ok(replies) = client.run(vec![call_words(&any_key(client))]).await else { return };
    let loads = loads.borrow();
    let detail = match replies.first().and_then(versions_in) {
        Some([code, data]) if loads.earlier.get(&data).is_some_and(|old| old.contains(&code)) => {
            format!("version {code} of a function has seen the data of version {data}")
        }
        Some([code, _]) if !replaced.contains(&code) && !loads.refused.contains(&code) => return,
        _ => format!("a call ran the replaced or refused library {replies:?}"),
    };
    client.calls.fail(SCRIPTS, detail);
}

/// Those of the code and of the data.
fn versions_in(reply: &Value) -> Option<[i64; 2]> {
    let Value::Array(parts) = reply else { return None };
    let [Value::Integer(code), Value::Integer(data)] = parts[..] else { return None };
    Some([code, data])
}

fn any_key(client: &Client) -> String {
    format!("called/{}", client.port.below(8))
}

fn call_words(key: &str) -> Words {
    words(&format!("FCALL version 1 {key}"))
}
