//! The fields of `INFO` that dashboards and exporters read.

use super::{Client, start_with};
use crate::servers::{Server, config, on_one_thread, start};
use flotilla_host::memory::HostMemory;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::time::Duration;

const WAIT_MAX: Duration = Duration::from_secs(60);

/// Tools read these without a fallback, or show them on their first page.
const NUMBERS: &str = "\
    used_cpu_sys_children used_cpu_user_children total_system_memory mem_fragmentation_ratio \
    mem_fragmentation_bytes used_memory_lua used_memory_vm_total used_memory_scripts \
    instantaneous_input_kbps instantaneous_output_kbps total_net_repl_input_bytes \
    rdb_bgsave_in_progress rdb_last_save_time aof_rewrite_in_progress latest_fork_usec sync_full \
    master_repl_offset repl_backlog_active pubsub_clients acl_access_denied_cmd";

fn number(info: &str, name: &str) -> f64 {
    let value = info.split(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix(':'));
    value.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("{name}: {info}"))
}

/// Returns a connection and the token.
async fn log_in(server: &Server, address: SocketAddr, user: Value) -> (Client, String) {
    let created = server.ask_until(200, "POST", "/v1/users", &user.to_string()).await;
    let created: Value = serde_json::from_str(&created).expect("JSON");
    let token = created["token"].as_str().expect("a token").to_owned();
    let mut client = Client::open(address).await;
    client.ask_until(&format!("AUTH {token}"), "+OK").await;
    (client, token)
}

#[test]
fn usual_fields_exist_once_and_follow_the_node() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        let info = client.ask("INFO everything").await;
        for name in NUMBERS.split(' ') {
            number(&info, name);
        }
        for (name, _) in info.split(' ').filter_map(|word| word.split_once(':')) {
            let is_unique = info.matches(&format!(" {name}:")).count() == 1;
            assert!(is_unique || name == "module", "{name}");
        }
        let limit = HostMemory::read().limit_bytes().expect("/proc");
        assert_eq!(number(&info, "total_system_memory"), limit as f64);
        let ratio = number(&info, "used_memory_rss") / number(&info, "used_memory");
        assert!((number(&info, "mem_fragmentation_ratio") - ratio).abs() < 0.01, "{info}");
        assert_eq!(number(&info, "rdb_last_save_time"), 0.0);
        assert!(info.contains(" aof_last_write_status:ok "), "{info}");

        let mut subscriber = Client::open(address).await;
        subscriber.expect("SUBSCRIBE news -> *3").await;
        client.ask_until("EVAL return(1) 0", ":1").await;
        server.ask_until(200, "POST", "/v1/backup?restore_point_ms=1700000000123", "").await;
        let growing = "used_memory_lua used_memory_scripts instantaneous_input_kbps \
                       instantaneous_output_kbps rdb_last_save_time";
        let is_early = |info: &str| growing.split(' ').any(|name| number(info, name) == 0.0);
        let info = client.ask_while("INFO", is_early).await;
        assert_eq!(number(&info, "rdb_last_save_time"), 1_700_000_000.0);
        assert_eq!(number(&info, "pubsub_clients"), 1.0);
        server.stop().await;
    });
}

#[test]
fn errors_and_denials_are_counted_by_kind() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let user = json!({"name": "shop", "read": ["a"], "write": ["a"]});
        let (mut shop, _) = log_in(&server, address, user).await;
        let mut admin = Client::open(address).await;
        admin.pipeline("NOPE; SCRIPT NOPE; CONFIG RESETSTAT").await;
        shop.pipeline("SET a 1; LPOP a; NOPE; AUTH shop wrong; MONITOR").await;
        shop.pipeline("GET b; GET c; SUBSCRIBE b; SUBSCRIBE c; PUBLISH b 1").await;
        let info = admin.ask("INFO").await;
        let denials = "acl_access_denied_auth:1 acl_access_denied_cmd:1 acl_access_denied_key:2 \
                       acl_access_denied_channel:3 ";
        let errors = "# Errorstats errorstat_ERR:count=1 errorstat_NOPERM:count=6 \
                      errorstat_WRONGPASS:count=1 errorstat_WRONGTYPE:count=1 ";
        assert!(info.contains(denials) && info.contains(errors), "{info}");
        server.stop().await;
    });
}

#[test]
fn each_user_gets_the_key_counts_of_its_metrics() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        server.put("a", "1").await;
        Client::open(address).await.pipeline("SELECT 1; MSET a 1 b 2").await;
        for (user, sees_first) in [
            (json!({"name": "metrics"}), true),
            (json!({"name": "prefix", "read": ["shop/"]}), true),
            (json!({"name": "confined", "read": ["shop/"], "databases": [1]}), false),
        ] {
            let (mut client, token) = log_in(&server, address, user).await;
            let info = client.ask_until("INFO keyspace", "db1:keys=2,").await;
            assert_eq!(info.contains("db0:keys=1,"), sees_first, "{info}");
            let header = format!("Authorization: Bearer {token}");
            let has_counts = async || {
                let metrics = server.send("GET", "/metrics", &[&header], "").await.body;
                let metrics = String::from_utf8(metrics).expect("text");
                let has = |line| metrics.contains(&format!("flotilla_database_keys{line}"));
                has("{db=\"1\"} 2") && has("{db=\"0\"}") == sees_first
            };
            let reported = async { while !has_counts().await {} };
            tokio::time::timeout(WAIT_MAX, reported).await.expect("the metrics have the counts");
        }
        server.stop().await;
    });
}

#[test]
fn key_counts_stay_while_shards_are_down() {
    on_one_thread(async |directory| {
        let (first, _) = start_with(&directory.path().join("1"), |_| ()).await;
        first.put("a", "1").await;
        let second = start(config(&directory.path().join("2"), |settings| {
            settings.resp_addr = Some("127.0.0.1:0".to_owned());
            settings.join = Some(first.url());
        }));
        let second = second.await.expect("a start");
        let address = second.started.advertised_resp.as_ref().expect("a listener");
        let mut client = Client::open(address.parse().expect("an address")).await;
        client.ask_while("INFO memory", |info| !info.contains("used_bytes_db0:")).await;
        first.stop().await;
        assert!(client.ask("INFO keyspace").await.contains("db0:keys=1,"));
        second.stop().await;
    });
}
