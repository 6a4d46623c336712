//! What passwords cost: a login beside one with a token, and other clients beside guessers. All
//! clients have one address, which is the worst case.

use crate::options::RunContext;
use crate::redis_client::RedisClient;
use crate::report::Report;
use flotilla_local_cluster::cluster::{Cluster, redis_specs};
use futures_util::future::{join_all, try_join_all};
use serde_json::json;
use std::cell::Cell;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

const PASSWORD: &str = "correct horse";
const CLIENTS: usize = 8;

#[derive(Clone, Copy)]
enum Habit {
    /// It logs in once, and then reads.
    Stays,
    /// It opens a connection for each login.
    Reconnects,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let mut cluster = Cluster::start(&context.binary, redis_specs(&context.directory, 1)?).await?;
    let address = cluster.redis_addresses()[0];
    let token = cluster.create_user(&json!({"name": "app", "read": [""]})).await?;
    RedisClient::new(address).call(&["ACL", "SETUSER", "app", &format!(">{PASSWORD}")]).await?;
    let began = Instant::now();
    RedisClient::new(address).call(&["AUTH", "app", PASSWORD]).await?;
    report.figure("first login (ms)", began.elapsed().as_millis() as u64);

    let cases = [
        ("reads", Habit::Stays, token.as_str()),
        ("logins with a token", Habit::Reconnects, token.as_str()),
        ("logins with a password", Habit::Reconnects, PASSWORD),
    ];
    let time = context.options.duration;
    let guesses = Cell::new(0);
    let mut alone = [0.0; 3];
    let mut beside = [0.0; 3];
    // The phases alternate, so a busy machine slows both down.
    for _ in 0..context.options.rounds {
        for (guesser_count, sums) in [(0, &mut alone), (context.options.clients, &mut beside)] {
            let guessers = join_all((0..guesser_count).map(|_| guess(address, &guesses)));
            let measuring = async {
                for ((_, habit, secret), sum) in cases.iter().zip(sums) {
                    *sum += measure(address, *habit, secret, time).await?;
                }
                anyhow::Ok(())
            };
            tokio::select! {
                _ = guessers, if guesser_count > 0 => unreachable!("guessers never end"),
                result = measuring => result?,
            }
        }
    }
    let rounds = context.options.rounds as f64;
    for (place, (name, ..)) in cases.iter().enumerate() {
        report.figure(format!("{name} per second"), (alone[place] / rounds).round());
        report.ratio(&format!("{name} beside guessers"), beside[place] / alone[place], 0.8..);
    }
    report.ratio("time of a login with a password, over a token", alone[1] / alone[2], ..=2.0);
    report.figure("guesses", guesses.get());
    report.add_faults(cluster.stop());
    Ok(())
}

/// Requests per second, of all clients together.
async fn measure(
    address: SocketAddr,
    habit: Habit,
    secret: &str,
    time: Duration,
) -> anyhow::Result<f64> {
    let began = Instant::now();
    let client = async || {
        let mut count = 0;
        while began.elapsed() < time {
            let mut redis = RedisClient::new(address);
            redis.call(&["AUTH", "app", secret]).await?;
            count += 1;
            while matches!(habit, Habit::Stays) && began.elapsed() < time {
                redis.call(&["GET", "key"]).await?;
                count += 1;
            }
        }
        anyhow::Ok(count)
    };
    let counts = try_join_all((0..CLIENTS).map(|_| client())).await?;
    Ok(f64::from(counts.iter().sum::<u32>()) / began.elapsed().as_secs_f64())
}

/// No password is tried twice.
async fn guess(address: SocketAddr, guesses: &Cell<u64>) {
    let mut redis = RedisClient::new(address);
    loop {
        let password = guesses.replace(guesses.get() + 1).to_string();
        let reply = redis.call(&["AUTH", "app", &password]).await;
        assert!(reply.is_err(), "the node has accepted a wrong password");
    }
}
