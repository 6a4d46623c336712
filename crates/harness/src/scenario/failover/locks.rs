//! Clients share a lock and a rate limiter, both scripts, while their leader is killed.

use super::{RETRY_DELAY, kill_and_restart, wait_for_progress};
use crate::balancer::Balancer;
use crate::options::RunContext;
use crate::redis_client::RedisClient;
use crate::report::Report;
use crate::workload::Failures;
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::polling::wait_for;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::sleep;

const LOCK: &str = "lock";
const LEASE: Duration = Duration::from_secs(10);
const HOLD_TIME: Duration = Duration::from_millis(10);
/// Returns a fencing token from an undeclared key of another slot, or 0. It is safe to repeat.
const ACQUIRE: &str = "
    local owner = redis.call('GET', KEYS[1])
    if owner and owner ~= ARGV[1] then return 0 end
    redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
    return redis.call('INCR', 'fencing-token')";
const RELEASE: &str = "
    if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
    return redis.call('DEL', KEYS[1])";

/// Windows count requests instead of time, so that a slow machine also reaches the limit.
const WINDOW_REQUESTS: usize = 60;
const WINDOW_LIMIT: usize = 40;
/// Returns the request's place in its window, or 0.
const ADMIT: &str = "
    local place = (redis.call('GET', KEYS[1]) or 0) + 1
    if place > tonumber(ARGV[1]) then return 0 end
    redis.call('SET', KEYS[1], place)
    return place";

/// A time in which a client may rely on the lock.
#[derive(Debug)]
struct Hold {
    from: Instant,
    until: Instant,
    token: i64,
}

#[derive(Default)]
struct Record {
    /// In the order of their starts.
    holds: RefCell<Vec<Hold>>,
    requests: Cell<usize>,
    refusals: Cell<usize>,
    /// The admitted places of each window.
    windows: RefCell<BTreeMap<usize, Vec<i64>>>,
    failures: Failures,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    let mut cluster = Cluster::start(&context.binary, context.redis_specs()?).await?;
    let balancer = Balancer::start(cluster.redis_addresses()).await?;
    let record = Rc::new(Record::default());
    let mut clients = JoinSet::new();
    for number in 0..options.clients {
        let client = || RedisClient::new(balancer.address());
        clients.spawn_local(take_lock(client(), number, options.think_time, Rc::clone(&record)));
        clients.spawn_local(ask_limiter(client(), options.think_time, Rc::clone(&record)));
    }
    let holds = || record.holds.borrow().len();
    let kills = async {
        for _ in 0..options.rounds {
            wait_for_progress(options, holds).await?;
            let leader = cluster.leader_of(LOCK).await?;
            kill_and_restart(&mut cluster, leader, options, holds).await?;
        }
        wait_for("a refusal", options.settle_time_max, async || record.refusals.get() > 0).await?;
        Ok(options.rounds.to_string())
    };
    report.case("kills of the leader", kills.await);
    clients.shutdown().await;

    let windows = record.windows.take();
    report.figure("holds of the lock", holds());
    report.figure("admitted requests", windows.values().map(Vec::len).sum::<usize>());
    report.figure("refused requests", record.refusals.get());
    report.figure("errors", record.failures.counts());
    report.add_faults(check_holds(&record.holds.take()));
    for (window, places) in windows {
        report.require(
            places.len() <= WINDOW_LIMIT && BTreeSet::from_iter(&places).len() == places.len(),
            format!("window {window} admitted too many requests, or one place twice: {places:?}"),
        );
    }
    report.add_faults(cluster.stop());
    Ok(())
}

async fn take_lock(mut client: RedisClient, number: usize, pause: Duration, record: Rc<Record>) {
    let lease_ms = LEASE.as_millis().to_string();
    for attempt in 0..u64::MAX {
        let owner = format!("{number}-{attempt}");
        let acquire = ["EVAL", ACQUIRE, "1", LOCK, &owner, &lease_ms];
        let (token, sent) = repeat(&mut client, &acquire, &record).await;
        if token > 0 {
            let from = Instant::now();
            let until = (from + HOLD_TIME).min(sent + LEASE);
            if from < until {
                record.holds.borrow_mut().push(Hold { from, until, token });
            }
            sleep(HOLD_TIME).await;
            repeat(&mut client, &["EVAL", RELEASE, "1", LOCK, &owner], &record).await;
        }
        sleep(pause).await;
    }
}

async fn ask_limiter(mut client: RedisClient, pause: Duration, record: Rc<Record>) {
    let limit = WINDOW_LIMIT.to_string();
    loop {
        let window = record.requests.get() / WINDOW_REQUESTS;
        record.requests.update(|count| count + 1);
        let key = format!("{{{LOCK}}}:window:{window}");
        match repeat(&mut client, &["EVAL", ADMIT, "1", &key, &limit], &record).await {
            (0, _) => record.refusals.update(|count| count + 1),
            (place, _) => record.windows.borrow_mut().entry(window).or_default().push(place),
        }
        sleep(pause).await;
    }
}

/// Repeats a command until it succeeds. Returns the reply, and the start of that attempt.
async fn repeat(client: &mut RedisClient, words: &[&str], record: &Record) -> (i64, Instant) {
    loop {
        let sent = Instant::now();
        match client.integer(words).await {
            Ok(reply) => return (reply, sent),
            Err(error) => record.failures.add(error.to_string()),
        }
        sleep(RETRY_DELAY).await;
    }
}

fn check_holds(holds: &[Hold]) -> Vec<String> {
    let mut faults = Vec::new();
    for (earlier, later) in holds.iter().zip(holds.iter().skip(1)) {
        if later.from < earlier.until {
            faults.push(format!("two clients held the lock: {earlier:?} and {later:?}"));
        }
        if later.token <= earlier.token {
            faults.push(format!("fencing token {} followed {}", later.token, earlier.token));
        }
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlap_and_repeated_token_are_faults() {
        let now = Instant::now();
        let hold = |from, token| Hold { from, until: from + HOLD_TIME, token };
        assert!(check_holds(&[hold(now, 1), hold(now + HOLD_TIME, 2)]).is_empty());
        assert_eq!(check_holds(&[hold(now, 1), hold(now + HOLD_TIME / 2, 2)]).len(), 1);
        assert_eq!(check_holds(&[hold(now, 1), hold(now + HOLD_TIME, 1)]).len(), 1);
    }
}
