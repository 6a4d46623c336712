//! A login over TLS, by a user who may read only some prefixes of one database.

use super::{LIST_RESULT, Page, ROWS, UPDATE_TIME_MAX};
use crate::redis_client::RedisClient;
use flotilla_local_cluster::cluster::Cluster;
use serde_json::json;

impl Page<'_> {
    pub(super) async fn log_in_with_prefix(
        &mut self,
        cluster: &mut Cluster,
    ) -> anyhow::Result<String> {
        let mut redis = RedisClient::new(cluster.redis_addresses()[0]);
        redis.call(&["SELECT", "9"]).await?;
        redis.call(&["MSET", "crew:1", "Ada", "port:1", "Oslo", "vault:1", "secret"]).await?;
        let user = json!({"name": "mate", "read": ["port:", "crew:"], "databases": [9]});
        let token = cluster.create_user(&user).await?;
        cluster.secure().await?;

        self.browser.accept_any_certificate()?;
        self.browser.open(&format!("https://{}/#data", cluster.addresses()[0]))?;
        for (token, after) in [
            ("ft_wrong", "document.getElementById('login-error')?.innerText.length > 0"),
            (token.as_str(), "document.getElementById('logout')?.hidden === false"),
        ] {
            let asks = "document.getElementById('login')?.open === true && !window.isOld";
            self.browser.wait_until(asks, UPDATE_TIME_MAX)?;
            self.browser.type_into("token", token)?;
            self.browser.evaluate("window.isOld = true")?;
            self.browser.click("#login button")?;
            self.browser.wait_until(&format!("!window.isOld && {after}"), UPDATE_TIME_MAX)?;
        }
        self.wait_text(ROWS, "crew:1 string Ada")?;
        self.browser.click("#data-prefixes a:last-child")?;
        self.wait_text(ROWS, "port:1 string Oslo")?;
        let listed = self.browser.text(LIST_RESULT)?;
        self.go("changes")?;
        self.browser.click("#watch")?;
        let state = "document.getElementById('watch-result').innerText";
        self.wait_text(state, "watching the prefix \"crew:\" in database 9")?;
        Ok(listed)
    }
}
