//! Any value can be read: bytes, line ends, long items, emoji, and what is too large to edit.

use super::{KEY_RESULT, Page, ROWS, SHOWN};
use crate::redis_client::RedisClient;
use anyhow::ensure;
use flotilla_local_cluster::cluster::Cluster;

const EDITOR: &str = "document.getElementById('value-form-of').value + ':' + \
                      document.getElementById('value').value";
const FAMILY: &str = "👩\u{200d}👩\u{200d}👧";
const PERSIAN: &str = "می\u{200c}روم";

impl Page<'_> {
    pub(super) async fn check_values(&mut self, cluster: &Cluster) {
        let mut redis = RedisClient::new(cluster.redis_addresses()[1]);
        let result = self.show_strings(&mut redis).await;
        self.report.case("bytes open as hex, and lines with CRLF as text", result);
        let result = self.show_large_values(&mut redis).await;
        self.report.case("large values show their beginning, and long items their rest", result);
        let result = self.show_groups(&mut redis).await;
        self.report.case("a long stream shows its groups", result);
        let result = self.show_joined_characters(&mut redis).await;
        self.report.case("emoji and joiners stay whole", result);
    }

    async fn store_and_open(
        &mut self,
        redis: &mut RedisClient,
        command: &[&str],
    ) -> anyhow::Result<()> {
        redis.call(&["SELECT", "4"]).await?;
        redis.call(command).await?;
        self.go(&format!("data?db=4&prefix={0}&key={0}", command[1]))?;
        self.wait_text(KEY_RESULT, &format!("{}: version", command[1])).map(drop)
    }

    async fn show_strings(&mut self, redis: &mut RedisClient) -> anyhow::Result<String> {
        self.store_and_open(redis, &["SET", "number", "\0\0\0*"]).await?;
        self.wait_text(EDITOR, "hex:00 00 00 2a")?;
        self.store_and_open(redis, &["SET", "lines", "a\r\nb"]).await?;
        let shown = self.wait_text(EDITOR, "crlf:a b")?;
        self.browser.type_into("value", "a\nb\nc")?;
        self.click("#put", "replaced")?;
        let stored = redis.texts(&["MGET", "lines"]).await?;
        ensure!(stored == ["a\r\nb\r\nc"], "the value is {stored:?}");
        Ok(shown)
    }

    async fn show_large_values(&mut self, redis: &mut RedisClient) -> anyhow::Result<String> {
        let text = format!("beginning {}", "é".repeat(600_000));
        self.store_and_open(redis, &["SET", "large", &text]).await?;
        self.wait_text(SHOWN, "beginning éé")?;
        let item = format!("{} end", "x".repeat(3_000));
        self.store_and_open(redis, &["RPUSH", "long", &item]).await?;
        self.browser.click("#shown button")?;
        self.wait_text(SHOWN, "xx end")?;
        let document = format!("[{}0]", "123456,".repeat(27_000));
        self.store_and_open(redis, &["JSON.SET", "document", "$", &document]).await?;
        self.browser.click("#edit")?;
        let lines =
            self.browser.evaluate("document.getElementById('value').value.split('\\n').length")?;
        ensure!(lines == 27_003, "the document has {lines} lines");
        redis.call(&["DEL", "large", "document"]).await?;
        self.browser.text(KEY_RESULT)
    }

    async fn show_groups(&mut self, redis: &mut RedisClient) -> anyhow::Result<String> {
        let script = "for n = 1, 150 do redis.call('XADD', KEYS[1], n, 'n', n) end \
                      redis.call('XGROUP', 'CREATE', KEYS[1], 'harbor', 120)";
        redis.call(&["EVAL", script, "1", "events"]).await?;
        self.store_and_open(redis, &["XLEN", "events"]).await?;
        self.wait_text(SHOWN, "group last delivered id harbor 120-0")?;
        self.wait_text(KEY_RESULT, "150 items, the first 100 are shown")
    }

    async fn show_joined_characters(&mut self, redis: &mut RedisClient) -> anyhow::Result<String> {
        let start = format!("{FAMILY} {PERSIAN} a\u{200d}b {}", "x".repeat(8));
        self.store_and_open(redis, &["SET", "joined", &format!("{start}{FAMILY}")]).await?;
        self.wait_text(ROWS, &format!("{FAMILY} {PERSIAN} a\\u{{200d}}b xxxxxxxx …"))
    }
}
