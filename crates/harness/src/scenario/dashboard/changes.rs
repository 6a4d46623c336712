//! The view of changes shows or counts each one, and both lists belong to their forms.

use super::{LIST_RESULT, Page, ROWS};
use crate::redis_client::RedisClient;
use anyhow::ensure;
use flotilla_local_cluster::cluster::Cluster;

const STATE: &str = "document.getElementById('watch-result').innerText";
const COUNT: &str = "document.getElementById('change-count').innerText";
const CHANGES: &str = "document.getElementById('change-rows').textContent";

impl Page<'_> {
    pub(super) async fn check_changes(&mut self, cluster: &Cluster) {
        let mut redis = RedisClient::new(cluster.redis_addresses()[1]);
        let result = self.keep_changes(&mut redis).await;
        self.report.case("each change is shown or counted", result);
        let result = self.follow_form(&mut redis).await;
        self.report.case("a watch follows its database and its prefix", result);
        let result = self.follow_prefix();
        self.report.case("the list of keys follows its prefix", result);
    }

    async fn keep_changes(&mut self, redis: &mut RedisClient) -> anyhow::Result<String> {
        self.go("changes?db=7&prefix=burst:")?;
        self.wait_text(STATE, "watching the prefix \"burst:\" in database 7")?;
        redis.call(&["SELECT", "7"]).await?;
        let mut shown = String::new();
        for (keys, rows, count) in [(200, 200, "200 changes"), (1_100, 1_000, "300 oldest")] {
            let names = Vec::from_iter((0..keys).map(|number| format!("burst:{number}")));
            let pairs = names.iter().flat_map(|name| [name.as_str(), "<b>sunk</b>"]);
            redis.call(&Vec::from_iter(["MSET"].into_iter().chain(pairs))).await?;
            shown = self.wait_text(COUNT, count)?;
            let texts = self.browser.text(CHANGES)?.matches("<b>sunk</b>").count();
            ensure!(texts == rows, "{texts} rows for {count}");
        }
        redis.call(&["FLUSHDB"]).await?;
        Ok(shown)
    }

    async fn follow_form(&mut self, redis: &mut RedisClient) -> anyhow::Result<String> {
        self.select("#watch-database", "8")?;
        self.wait_text(STATE, "in database 8")?;
        self.browser.type_into("watch-prefix", "calm:")?;
        self.wait_text(STATE, "watching the prefix \"calm:\" in database 8")?;
        for (database, key) in [("7", "calm:other"), ("8", "burst:other"), ("8", "calm:own")] {
            redis.call(&["SELECT", database]).await?;
            redis.call(&["SET", key, "1", "PX", "60000"]).await?;
        }
        let rows = self.wait_text(CHANGES, "calm:own")?;
        ensure!(!rows.contains("other"), "the page shows {rows:?}");
        self.browser.click("#watch")?;
        self.wait_text(STATE, "stopped")?;
        self.wait_text("location.hash", "#changes?db=8&prefix=calm%3A")
    }

    fn follow_prefix(&mut self) -> anyhow::Result<String> {
        self.go("data?db=7&prefix=burst:")?;
        self.browser.type_into("prefix", "calm:")?;
        self.wait_text(ROWS, "calm:other")?;
        self.select("#database", "8")?;
        self.wait_text(ROWS, "calm:own")?;
        self.wait_text(LIST_RESULT, "1 key with the prefix \"calm:\"")
    }
}
