//! Generated pipelines in a database of their own. Their replies must be those of a node that has
//! no faults, and gets the commands one by one.

use super::clients::{Clients, REFUSALS};
use super::site::Site;
use crate::options::RunContext;
use crate::redis_client::{Credentials, RedisClient};
use crate::scenario::compare_redis::joining::Reference;
use crate::scenario::compare_redis::pipelines::Words;
use anyhow::{Context, ensure};
use flotilla_api::redis::OUTCOME_UNKNOWN;
use flotilla_client::encode_command;
use flotilla_local_cluster::follower::now_ms;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const START_OVER: [&str; 3] = ["select 2", "flushdb", "function flush"];
const PIPELINES_PER_CONNECTION: usize = 30;
const PAUSE: Duration = Duration::from_millis(500);
/// A failed pipeline may still run for this long.
const ERROR_PAUSE: Duration = Duration::from_secs(30);

pub(super) struct Pipelines {
    reference: Reference,
    credentials: Credentials,
    equal_replies: usize,
}

impl Pipelines {
    pub(super) async fn start(site: &Site<'_>, context: &RunContext) -> anyhow::Result<Pipelines> {
        let token = site.cluster.token.clone().context("the cluster has no administrator")?;
        let credentials = Credentials { token, ..site.credentials.clone() };
        Ok(Pipelines { reference: Reference::start(context).await?, credentials, equal_replies: 0 })
    }

    /// Uses the nodes in turn, until it is dropped or a reply differs.
    pub(super) async fn run(&mut self, clients: &Clients) -> anyhow::Result<()> {
        for turn in 0..u64::MAX {
            let (node, mut client) = clients.client(turn, Some(&self.credentials));
            for step in 0..PIPELINES_PER_CONNECTION {
                sleep(PAUSE).await;
                let (commands, began, sent_ms) = (self.choose(step), Instant::now(), now_ms());
                let replies = match send(&mut client, &commands).await {
                    Ok(replies) => replies,
                    Err(error) => {
                        clients.note_error(node, sent_ms, &error);
                        sleep(ERROR_PAUSE).await;
                        break;
                    }
                };
                let checked = self.reference.check_replies(&commands, &replies, began).await;
                checked.with_context(|| format!("the pipeline to {node} at {sent_ms} ms"))?;
                self.equal_replies += if step > 0 { replies.len() } else { 0 };
            }
        }
        Ok(())
    }

    fn choose(&mut self, step: usize) -> Vec<Words> {
        if step == 0 {
            self.reference.forget_delays();
            return START_OVER.map(|line| line.split(' ').map(str::to_owned).collect()).into();
        }
        let mut commands = self.reference.choose_short();
        let leaves_database = |word: &String| word == "move" || word == "db";
        commands.retain(|words| !words.iter().any(leaves_database));
        commands
    }

    pub(super) fn finish(mut self) -> anyhow::Result<String> {
        let (count, faults) = (self.equal_replies, self.reference.cluster.stop());
        ensure!(count > 0 && faults.is_empty(), "{count} replies, and {faults:?}");
        Ok(format!("{count} replies are equal"))
    }
}

async fn send(client: &mut RedisClient, commands: &[Words]) -> anyhow::Result<Vec<Vec<u8>>> {
    let encoded = Vec::from_iter(commands.iter().map(|words| encode_command(words)));
    let replies = client.raw_replies(&encoded).await?;
    for reply in replies.iter().map(|reply| String::from_utf8_lossy(reply)) {
        // Only a fault causes these. Other errors are compared like any reply.
        let mut failures = REFUSALS.into_iter().chain([OUTCOME_UNKNOWN]);
        ensure!(!failures.any(|text| reply.contains(text)), "{}", reply.trim_end());
    }
    Ok(replies)
}
