//! Asks a Sentinel for its primary.

use crate::Address;
use crate::connection::{Connection, field};
use anyhow::{Context, bail, ensure};
use flotilla_api::redis::Value;

#[derive(Clone)]
pub struct SentinelOptions {
    /// Needed if the Sentinel monitors several primaries.
    pub master_name: Option<String>,
    /// Needed if the Sentinel has another password than the primary.
    pub password: Option<String>,
}

impl SentinelOptions {
    /// `None` if the server at `address` is not a Sentinel.
    pub(super) async fn find_primary(&self, address: &Address) -> anyhow::Result<Option<Address>> {
        let Some(mut sentinel) = self.connect(address).await? else {
            ensure!(self.master_name.is_none(), "--from-master needs the address of a Sentinel");
            return Ok(None);
        };
        let Value::Array(masters) = sentinel.call(&["SENTINEL", "MASTERS"]).await? else {
            bail!("unexpected reply to SENTINEL MASTERS");
        };
        let names = masters.iter().filter_map(|master| field(master, "name"));
        let names: Vec<_> = names.map(|name| String::from_utf8_lossy(name).into_owned()).collect();
        let name = match (&self.master_name, &names[..]) {
            (Some(name), _) if names.contains(name) => name,
            (None, [name]) => name,
            (_, []) => bail!("{address} is a Sentinel that monitors no primary"),
            _ => bail!(
                "{address} is a Sentinel: choose one of its primaries with --from-master: {}",
                names.join(", ")
            ),
        };
        // During a failover, this names the new primary earlier than `MASTERS` does.
        let reply = sentinel.call(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", name]).await?;
        let (host, port) = host_and_port(&reply).context("unexpected reply from the Sentinel")?;
        Ok(Some(address.of_peer(host, port)))
    }

    async fn connect(&self, address: &Address) -> anyhow::Result<Option<Connection>> {
        let mut redis = Connection::open_anonymously(address).await?;
        let mut login = redis.log_in(address).await;
        if login.is_err() && !redis.has_failed() && self.password.is_some() {
            let own = Address { user: None, password: self.password.clone(), ..address.clone() };
            login = redis.log_in(&own).await;
        }
        if redis.has_failed() {
            return login.map(|()| None);
        }
        // A Sentinel without a password refuses that of the primary, but still answers.
        match redis.info("server").await {
            Ok(info) if info.is_sentinel() => Ok(Some(redis)),
            info => login.and(info).map(|_| None),
        }
    }
}

fn host_and_port(reply: &Value) -> Option<(&str, u16)> {
    let Value::Array(words) = reply else { return None };
    let [Value::Bulk(host), Value::Bulk(port)] = &words[..] else { return None };
    Some((str::from_utf8(host).ok()?, str::from_utf8(port).ok()?.parse().ok()?))
}
