//! A second application. Its user is confined to a cache, which it keeps overflowing.

use super::clients::Clients;
use super::site::Site;
use crate::options::Options;
use crate::redis_client::Credentials;
use crate::scenario::limits::template;
use anyhow::{Context, ensure};
use flotilla_local_cluster::follower::now_ms;
use flotilla_protocol::databases::DatabaseStatus;
use serde_json::json;
use std::time::Duration;
use tokio::time::sleep;

const STEPS_PER_CONNECTION: u64 = 10;
const PAUSE: Duration = Duration::from_millis(200);

pub(super) struct Tenant {
    credentials: Credentials,
}

impl Tenant {
    pub(super) async fn create(site: &Site<'_>, options: &Options) -> anyhow::Result<Tenant> {
        let cluster = &site.cluster;
        let limit = options.data_mib.unwrap_or(16) << 20;
        let path = format!("/v1/databases/1?cache=true&bytes_max={limit}&force=true");
        cluster.operator().send_until("PUT", &path, &[200], options.settle_time_max).await?;
        let user = json!({"name": "tenant", "read": [""], "write": [""], "databases": [1]});
        let token = cluster.create_user(&user).await?;
        Ok(Tenant { credentials: Credentials { token, ..site.credentials.clone() } })
    }

    /// Uses the nodes in turn, until it is dropped.
    pub(super) async fn run(&self, clients: &Clients) -> anyhow::Result<()> {
        for round in 0..u64::MAX {
            let (node, mut client) = clients.client(round, Some(&self.credentials));
            ensure!(client.call(&["FLUSHDB"]).await.is_err(), "the tenant has flushed database 0");
            for step in round * STEPS_PER_CONNECTION..(round + 1) * STEPS_PER_CONNECTION {
                sleep(PAUSE).await;
                let commands = template::encode("SELECT 1 ; 4( SET k# <8000?> ; )", step);
                let sent_ms = now_ms();
                if let Err(error) = client.pipeline(&commands).await {
                    clients.note_error(node, sent_ms, &error);
                    break;
                }
            }
        }
        Ok(())
    }
}

pub(super) async fn check_cache(site: &Site<'_>) -> anyhow::Result<String> {
    let body = site.cluster.client().get("/v1/databases").await?;
    let all: Vec<DatabaseStatus> = serde_json::from_slice(&body)?;
    let cache = all.iter().find(|one| one.cache && one.counted).context("no cache is counted")?;
    let ratio = cache.bytes as f64 / cache.bytes_max.unwrap_or(0) as f64;
    ensure!(cache.evicted_keys > 0 && ratio < 1.25, "{cache:?}");
    Ok(format!("{ratio:.2} of its limit, after {} evictions", cache.evicted_keys))
}
