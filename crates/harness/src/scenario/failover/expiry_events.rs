//! Keys expire while leaders are killed. A subscriber on the first node, which survives, must get
//! one event for each.

use crate::check::jobs::Jobs;
use crate::options::{Options, RunContext};
use crate::progress::log;
use crate::redis_client::{RedisClient, last_text};
use crate::report::Report;
use anyhow::{Context, ensure};
use flotilla_api::redis::Value;
use flotilla_client::{Connection, encode_command};
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::polling::wait_for;
use flotilla_types::Rng;
use std::cell::RefCell;

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    ensure!(options.nodes >= 3, "--nodes must be at least 3");
    let mut cluster = Cluster::start(&context.binary, context.redis_specs()?).await?;
    let mut subscriber = Connection::open(cluster.redis_addresses()[0]).await?;
    subscriber.send(&encode_command(&["SUBSCRIBE", "__keyevent@0__:expired"])).await?;
    let reply = subscriber.read_redis_reply().await?;
    ensure!(reply.ends_with(b":1\r\n"), "SUBSCRIBE: {}", reply.escape_ascii());

    let keys = RefCell::new(Jobs::default());
    let result = tokio::select! {
        result = listen(subscriber, &keys) => result.context("the subscriber failed"),
        result = expire_and_kill(&mut cluster, options, &keys) => result,
    };
    report.case("kills of leaders", result.map(|()| options.rounds.to_string()));
    let counts = keys.borrow().counts();
    report.figure("keys", counts.acknowledged);
    report.figure("keys with an event", counts.completed);
    report.require(counts.lost == 0, format!("{} keys had no event", counts.lost));
    report.require(counts.repeated == 0, format!("{} keys had several events", counts.repeated));
    report.add_faults(cluster.stop());
    Ok(())
}

async fn listen(mut subscriber: Connection, keys: &RefCell<Jobs>) -> anyhow::Result<()> {
    loop {
        let message = Value::parse(subscriber.read_redis_reply().await?)?;
        let key = last_text(&message).with_context(|| format!("unexpected {message:?}"))?;
        keys.borrow_mut().complete(key.parse()?);
    }
}

/// Each round writes its keys before the kill: a repeated `SET` could expire twice.
async fn expire_and_kill(
    cluster: &mut Cluster,
    options: &Options,
    keys: &RefCell<Jobs>,
) -> anyhow::Result<()> {
    let mut client = RedisClient::new(cluster.redis_addresses()[0]);
    let mut rng = Rng::new(options.seed);
    let time_max = options.settle_time_max;
    let events = || keys.borrow().completed();
    let missing = || keys.borrow().counts().lost;
    for round in 0..options.rounds {
        let victim = 1 + round % (cluster.size() - 1);
        cluster.operator().wait_balanced(cluster.size(), time_max).await?;
        let before = events();
        let mut commands = Vec::new();
        for key in (round as u64..options.keys).step_by(options.rounds) {
            let ms = 1 + rng.below(options.pause.as_millis() as u64 + 1);
            commands.push(encode_command(&["SET", &key.to_string(), "", "PX", &ms.to_string()]));
            keys.borrow_mut().acknowledge(key);
        }
        client.pipeline(&commands).await?;
        wait_for("the first event", time_max, async || events() > before).await?;
        cluster.kill(&[victim]);
        ensure!(missing() > 0, "all keys expired before the kill: raise --pause");
        log(format!("killed {} before {} events", cluster.name(victim), missing()));
        wait_for("all events", time_max, async || events() >= before + commands.len()).await?;
        cluster.launch_missing().await?;
    }
    Ok(())
}
