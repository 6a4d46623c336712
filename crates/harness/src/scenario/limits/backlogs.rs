//! Calls whose size follows a backlog. An application cannot divide them, so each must succeed at
//! its first attempt.

use super::nodes::LimitedNodes;
use super::{in_time, record, template};
use crate::options::RunContext;
use crate::redis_client::last_text;
use crate::report::Report;
use crate::workload::app::App;
use anyhow::{bail, ensure};
use flotilla_api::redis::Value;
use flotilla_client::Connection;
use std::time::Instant;

/// The items of one step of a load. Sizes are rounded up to it.
const BATCH: u64 = 1_000;
/// Laravel runs such a script before each pop.
const MOVE_DUE_JOBS: &str = "
    local jobs = redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', '+inf')
    redis.call('ZREMRANGEBYRANK', KEYS[1], 0, #jobs - 1)
    for first = 1, #jobs, 100 do
        local last = math.min(first + 99, #jobs)
        redis.call('RPUSH', KEYS[2], unpack(jobs, first, last))
        for _ = first, last do redis.call('RPUSH', KEYS[3], 1) end
    end
    return jobs";
const DELETE_EACH: &str = "
    local count = 0
    for number = 0, ARGV[1] - 1 do
        count = count + redis.call('DEL', string.format('%s%06d', ARGV[2], number))
    end
    return count";

enum Case {
    /// With the argument of the program.
    BullMq(&'static str),
    Celery,
    Script(Keys),
    Mget(Keys),
    Del(Keys),
    MoveJobs,
    Subscriptions,
    Trim,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Keys {
    Absent,
    Small,
}

const CASES: &[(&str, Case)] = &[
    ("bullmq-retention", Case::BullMq("retention")),
    ("bullmq-clean", Case::BullMq("clean")),
    ("bullmq-drain", Case::BullMq("drain")),
    ("celery", Case::Celery),
    ("script-absent", Case::Script(Keys::Absent)),
    ("mget-absent", Case::Mget(Keys::Absent)),
    ("del-absent", Case::Del(Keys::Absent)),
    ("script", Case::Script(Keys::Small)),
    ("mget", Case::Mget(Keys::Small)),
    ("del", Case::Del(Keys::Small)),
    ("move-jobs", Case::MoveJobs),
    ("subscriptions", Case::Subscriptions),
    ("trim", Case::Trim),
];

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    let cases = options.select(CASES, |(name, _)| name)?;
    let mut nodes = LimitedNodes::start(context, context.redis_specs()?).await?;
    for (name, case) in cases {
        let result = in_time(options, run_case(case, name, &nodes, context)).await;
        let peak = nodes.take_peak_mib().await;
        record(report, name, peak.and_then(|mib| Ok(format!("{}, {mib} MiB", result?))));
    }
    report.add_faults(nodes.cluster.stop());
    Ok(())
}

async fn run_case(
    case: &Case,
    name: &str,
    nodes: &LimitedNodes,
    context: &RunContext,
) -> anyhow::Result<String> {
    let options = &context.options;
    let run_app = async |line: String| {
        let app = App::start(context, &line, &nodes.cluster.redis_addresses())?;
        app.finish(options.settle_time_max).await
    };
    match case {
        Case::BullMq(job) => {
            run_app(format!("queues/bullmq_backlog.js {job} {}", options.jobs)).await
        }
        Case::Celery => run_app(format!("queues/celery_results.py {}", options.results)).await,
        Case::Script(keys) | Case::Mget(keys) | Case::Del(keys) => {
            touch_keys(nodes, case, *keys, name, options.keys.next_multiple_of(BATCH)).await
        }
        Case::MoveJobs => move_jobs(nodes, options.moved_mb).await,
        Case::Subscriptions => subscribe(nodes, options.subscriptions.div_ceil(BATCH)).await,
        Case::Trim => trim(nodes, options.list_mb).await,
    }
}

async fn touch_keys(
    nodes: &LimitedNodes,
    case: &Case,
    keys: Keys,
    prefix: &str,
    count: u64,
) -> anyhow::Result<String> {
    let stored = if keys == Keys::Small { count } else { 0 };
    nodes.load(0..stored / BATCH, &format!("MSET {BATCH}( {prefix}:# value )")).await?;
    let line = match case {
        Case::Mget(_) => format!("MGET {count}( {prefix}:# )"),
        Case::Del(_) => format!("DEL {count}( {prefix}:# )"),
        _ => format!(r#"EVAL "{DELETE_EACH}" 0 {count} {prefix}:"#),
    };
    let began = Instant::now();
    let found = match nodes.call(&line).await? {
        Value::Array(values) if values.len() as u64 == count => {
            values.iter().filter(|value| last_text(value) == Some("value")).count() as u64
        }
        Value::Integer(deleted) => {
            nodes.expect(&format!("EXISTS {BATCH}( {prefix}:# )"), 0).await?;
            deleted as u64
        }
        _ => bail!("the reply has a wrong type or length"),
    };
    ensure!(found == stored, "found {found} of {stored} keys");
    Ok(format!("{count} keys in {:.1?}", began.elapsed()))
}

async fn move_jobs(nodes: &LimitedNodes, megabytes: u64) -> anyhow::Result<String> {
    nodes.load(0..megabytes, &format!("ZADD delayed {BATCH}( 1# #<994> )")).await?;
    let began = Instant::now();
    nodes.call(&format!(r#"EVAL "{MOVE_DUE_JOBS}" 3 delayed due notify"#)).await?;
    let time = began.elapsed();
    nodes.expect("ZCARD delayed", 0).await?;
    nodes.expect("LLEN due", megabytes * BATCH).await?;
    Ok(format!("{megabytes} MB in {time:.1?}"))
}

/// The names are as long as those of Celery.
async fn subscribe(nodes: &LimitedNodes, steps: u64) -> anyhow::Result<String> {
    let mut subscriber = Connection::open(nodes.address(1)).await?;
    let began = Instant::now();
    for step in 0..steps {
        subscriber.send(&template::encode(&format!("SUBSCRIBE {BATCH}( #<47> )"), step)[0]).await?;
        for _ in 0..BATCH {
            if let Value::Error(error) = Value::parse(subscriber.read_redis_reply().await?)? {
                bail!("after {} subscriptions: {error}", step * BATCH);
            }
        }
    }
    let time = began.elapsed();
    for channel in [0, (steps * BATCH).saturating_sub(1)] {
        nodes.call(&format!("PUBLISH {channel:06}<47> done")).await?;
        let message = Value::parse(subscriber.read_redis_reply().await?)?;
        ensure!(last_text(&message) == Some("done"), "the subscriber got {message:?}");
    }
    Ok(format!("{} on one node in {time:.1?}", steps * BATCH))
}

/// Elements of this size each have their own row.
async fn trim(nodes: &LimitedNodes, megabytes: u64) -> anyhow::Result<String> {
    nodes.load(0..megabytes, &format!("RPUSH list {BATCH}( #<994> )")).await?;
    let half = megabytes * BATCH / 2;
    let began = Instant::now();
    nodes.call(&format!("LTRIM list {half} -1")).await?;
    let time = began.elapsed();
    nodes.expect("LLEN list", half).await?;
    nodes.expect(&format!("LPOS list {half:06}<994>"), 0).await?;
    nodes.expect(&format!("LPOS list {:06}<994> RANK -1", 2 * half - 1), half - 1).await?;
    Ok(format!("{megabytes} MB to half in {time:.1?}"))
}
