//! A job queue: in each round, the script of [`Collections`] pushes a job for a blocked worker,
//! and publishes a message. A client may miss either only if it gets an error or is disconnected.

use super::collections::{CHANNEL, Collections, jobs_key};
use super::redis::{Redis, Session, content, is_refusal, is_transient};
use super::{FORBIDDEN, retry};
use anyhow::{Context, bail, ensure};

/// A stream that gets its first entry at the end.
const END: &str = "witness/{witness/a}end";

pub(super) struct Queue {
    collections: Collections,
    /// Waits for the job of the next round.
    worker: Session,
    subscriber: Subscriber,
    /// One on each node, blocked on [`END`] during all events.
    readers: Vec<Session>,
    /// Rounds in which both the job and the message arrived.
    deliveries: u64,
}

struct Subscriber {
    session: Session,
    first_round: u64,
}

impl Queue {
    pub(super) async fn open(redis: &Redis, first_round: u64) -> anyhow::Result<Queue> {
        let collections = Collections::new(redis).await?;
        let mut readers = redis.connect_to_all().await;
        for reader in &mut readers {
            reader.send(&["XREAD", "COUNT", "1", "BLOCK", "0", "STREAMS", END, "0"]).await?;
        }
        let worker = start_worker(redis, first_round).await?;
        let subscriber = Subscriber::open(redis, first_round).await?;
        Ok(Queue { collections, worker, subscriber, readers, deliveries: 0 })
    }

    pub(super) fn collections(&self) -> &Collections {
        &self.collections
    }

    pub(super) fn deliveries(&self) -> u64 {
        self.deliveries
    }

    pub(super) async fn round(&mut self, redis: &Redis, round: u64) -> anyhow::Result<()> {
        self.collections.advance(redis, round).await?;
        let has_job = self.receive_job(redis, round).await.context("the worker")?;
        self.worker = start_worker(redis, round + 1).await?;
        let has_message = self.subscriber.receive(round).await.context("the subscriber")?;
        if !has_message {
            self.subscriber = Subscriber::open(redis, round + 1).await?;
        }
        if has_job && has_message {
            self.deliveries += 1;
        }
        check_rights(redis).await
    }

    /// Returns how many readers were still blocked.
    pub(super) async fn wake_readers(&mut self, redis: &Redis) -> anyhow::Result<usize> {
        redis.ask(&[&["XADD", END, "*", "the", "end"]]).await?;
        let mut woken = 0;
        for mut reader in self.readers.drain(..) {
            let reply = reader.wait().await.context("a blocked reader")?;
            if let Some(reply) = reply.filter(|reply| !is_transient(reply)) {
                ensure!(content(&reply).ends_with(" the end"), "a blocked reader got {reply}");
                woken += 1;
            }
        }
        redis.ask(&[&["DEL", END]]).await?;
        Ok(woken)
    }

    async fn receive_job(&mut self, redis: &Redis, round: u64) -> anyhow::Result<bool> {
        let key = jobs_key(round);
        let reply = self.worker.wait().await?;
        let left = redis.ask(&[&["LLEN", &key]]).await?.remove(0);
        match reply {
            Some(reply) if content(&reply) == format!("{key} {round}") => {
                ensure!(left == ":0", "it got the job, but LLEN returns {left}");
                return Ok(true);
            }
            Some(reply) if is_refusal(&reply) => {
                ensure!(left == ":1", "it got {reply}, but LLEN returns {left}");
            }
            Some(reply) if !is_transient(&reply) => bail!("it got {reply}"),
            // The outcome is unknown.
            _ => {}
        }
        redis.ask(&[&["DEL", &key]]).await?;
        Ok(false)
    }
}

impl Subscriber {
    async fn open(redis: &Redis, first_round: u64) -> anyhow::Result<Subscriber> {
        let (session, reply) = retry(async || {
            let mut session = redis.connect().await?;
            let reply = session.ask(&["SUBSCRIBE", CHANNEL]).await?;
            ensure!(!is_transient(&reply), "SUBSCRIBE: {reply}");
            Ok((session, reply))
        })
        .await?;
        ensure!(content(&reply) == format!("subscribe {CHANNEL} :1"), "SUBSCRIBE: {reply}");
        Ok(Subscriber { session, first_round })
    }

    /// Returns false if the connection is closed.
    async fn receive(&mut self, round: u64) -> anyhow::Result<bool> {
        while let Some(reply) = self.session.wait().await? {
            let number = content(&reply).replace(&format!("message {CHANNEL} "), "");
            match number.parse::<u64>() {
                Ok(number) if number == round => return Ok(true),
                // A script's message can reach a client that subscribes just after its reply.
                Ok(number) if number < self.first_round => {}
                _ => bail!("it got {reply}"),
            }
        }
        Ok(false)
    }
}

async fn start_worker(redis: &Redis, round: u64) -> anyhow::Result<Session> {
    retry(async || {
        let mut session = redis.connect().await?;
        session.send(&["BLPOP", &jobs_key(round), "0"]).await?;
        Ok(session)
    })
    .await
}

async fn check_rights(redis: &Redis) -> anyhow::Result<()> {
    let commands: [&[&str]; 5] = [
        &["EVAL", "return redis.call('GET', ARGV[1])", "1", END, FORBIDDEN],
        &["HSET", FORBIDDEN, "field", "value"],
        &["BLPOP", FORBIDDEN, "1"],
        &["PUBLISH", FORBIDDEN, "message"],
        &["SUBSCRIBE", FORBIDDEN],
    ];
    for (command, reply) in commands.iter().zip(redis.ask(&commands).await?) {
        ensure!(reply.starts_with("-NOPERM"), "{command:?}: {reply}");
    }
    Ok(())
}
