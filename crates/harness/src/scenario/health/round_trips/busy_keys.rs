//! The rates and waits of transfers among few accounts, and of writes with shared totals.

use super::commands::encode;
use super::{Bench, NODES};
use crate::report::Report;
use anyhow::ensure;
use flotilla_api::redis::Value;
use flotilla_client::{Method, Request};
use flotilla_types::Rng;
use futures_util::future::try_join_all;
use std::time::Instant;
use tokio::time::sleep;

const WARM_UP_COMMITS: u32 = 50;
/// For each of `--rounds`.
const COUNTED_COMMITS: u32 = 80;
const SCRIPT: &str = "EVAL return{redis.call('DECR',KEYS[1]),redis.call('INCR',KEYS[2])} 2 <a> <b>";
const MULTI: &str = "MULTI; DECR <a>; INCR <b>; EXEC";
const HTTP: &str =
    r#"{"then":[{"put":{"key":"<a>","value":"1"}},{"put":{"key":"<b>","value":"2"}}]}"#;
/// A client waits for its replies at each bar, and starts again if `EXEC` fails.
const WATCH: &str = "WATCH <a> <b> | MGET <a> <b> | MULTI; DECR <a>; INCR <b>; EXEC";
const TOTALS: &str = "WATCH attr:@ dir:@ | GET attr:@ | HGET dir:@ name | \
                      MULTI; SET file:@:# x; HSET dir:@ name #; INCR space; INCR inodes; EXEC";

struct Load {
    name: &'static str,
    forms: &'static [&'static str],
    clients: usize,
    accounts: u64,
    /// The mean, in C.
    pause: f64,
    /// The least requests per C, then the highest p99 and maximum in C.
    targets: [f64; 3],
}

const fn among_ten(name: &'static str, forms: &'static [&'static str], targets: [f64; 3]) -> Load {
    Load { name, forms, clients: 24, accounts: 10, pause: 5.0, targets }
}

const LOADS: [Load; 7] = [
    among_ten("scripts", &[SCRIPT], [1.6, 30.0, 55.0]),
    among_ten("MULTI", &[MULTI], [1.6, 30.0, 55.0]),
    Load {
        clients: 96,
        accounts: 100,
        ..among_ten("MULTI, 100 accounts", &[MULTI], [7.0, 30.0, 50.0])
    },
    among_ten("HTTP", &[HTTP], [0.8, 50.0, 60.0]),
    among_ten("mixed", &[SCRIPT, MULTI, HTTP, "INCR <a>"], [1.2, 50.0, 90.0]),
    among_ten("WATCH", &[WATCH], [0.4, 400.0, f64::INFINITY]),
    Load { clients: 6, pause: 0.0, ..among_ten("totals", &[TOTALS], [0.7, 15.0, 50.0]) },
];

pub(super) async fn count(bench: &Bench<'_>, report: &mut Report) -> anyhow::Result<()> {
    bench.slow_down()?;
    let commits = COUNTED_COMMITS * bench.context.options.rounds as u32;
    for (prefix, load) in LOADS.iter().enumerate() {
        let start = Instant::now() + WARM_UP_COMMITS * bench.commit();
        let end = start + commits * bench.commit();
        let clients = (0..load.clients).map(|number| repeat(bench, load, prefix, number, end));
        let mut ended = try_join_all(clients).await?.concat();
        ended.retain(|(at, _)| *at >= start);
        ensure!(!ended.is_empty(), "no request has ended");
        ended.sort_by(|a, b| a.1.total_cmp(&b.1));
        let rate = ended.iter().filter(|(at, _)| *at < end).count() as f64 / f64::from(commits);
        let Load { name, targets: [rate_min, p99_max, longest_max], .. } = *load;
        report.ratio(&format!("{name}, per C"), rate, rate_min..);
        report.ratio(&format!("{name}, p99 in C"), ended[ended.len() * 99 / 100].1, ..=p99_max);
        report.ratio(&format!("{name}, maximum in C"), ended[ended.len() - 1].1, ..=longest_max);
    }
    bench.check_reservations(report).await
}

/// Returns the end of each request, and its time in C.
async fn repeat(
    bench: &Bench<'_>,
    load: &Load,
    prefix: usize,
    number: usize,
    end: Instant,
) -> anyhow::Result<Vec<(Instant, f64)>> {
    let mut rng = Rng::new(bench.context.options.seed ^ number as u64);
    let mut redis = bench.client(number % NODES);
    let endpoint = bench.site.cluster.endpoint(number % NODES);
    let http = bench
        .site
        .cluster
        .client()
        .with_endpoint(endpoint)
        .with_timeout(crate::redis_client::REPLY_TIME_MAX);
    let mut ended = Vec::new();
    while Instant::now() < end {
        sleep(bench.commit().mul_f64(2.0 * load.pause * rng.unit())).await;
        let a = rng.below(load.accounts);
        let b = (a + rng.between(1, load.accounts - 1)) % load.accounts;
        let form = *rng.pick(load.forms).expect("not empty");
        let text = form
            .replace("<a>", &format!("{prefix}:{a}"))
            .replace("<b>", &format!("{prefix}:{b}"))
            .replace('@', &number.to_string());
        let began = Instant::now();
        if form == HTTP {
            http.send(&Request::new(Method::POST, "/v1/txn").body(text)).await?.into_success()?;
        } else {
            // After the end, the other clients stop, so this loop ends too.
            let mut reply = Value::NullArray;
            while matches!(reply, Value::NullArray | Value::Null) {
                for step in text.split('|') {
                    reply = redis.pipeline(&encode(step, ended.len())).await?;
                }
            }
        }
        ended.push((Instant::now(), began.elapsed().div_duration_f64(bench.commit())));
    }
    Ok(ended)
}
