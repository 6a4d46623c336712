//! The settings that a cluster stores, and those that a node remembers. The default ports need a
//! network namespace, so `harness/tests/machines/defaults.rs` has their tests.

use super::Client;
use crate::servers::{Server, config, on_one_thread, start};
use flotilla_config::{ServerConfig, Settings};
use flotilla_protocol::request::Formats;
use std::path::Path;

/// With free ports, and without flags for the settings of the cluster.
fn plain(directory: &Path, change: impl FnOnce(&mut Settings)) -> ServerConfig {
    config(directory, |settings| {
        settings.resp_addr = Some("127.0.0.1:0".to_owned());
        settings.sentinel_addr = Some("127.0.0.1:0".to_owned());
        settings.resp_cluster = None;
        settings.strict_ping = None;
        change(settings);
    })
}

/// `resp-cluster`, `strict-ping` and the master name.
async fn settings_of(server: &Server) -> String {
    let (_, metrics) = server.ask("GET", "/metrics", "").await;
    let values = ["resp-cluster", "strict-ping", "sentinel-master-name"].map(|name| {
        let (_, rest) = metrics.split_once(&format!("{{name=\"{name}\",value=\"")).expect(name);
        rest.split('"').next().expect("a value")
    });
    let address = server.started.advertised_resp.as_ref().expect("a listener");
    let reply = Client::open(address.parse().expect("an address")).await.ask("CLUSTER MYID").await;
    assert_eq!(reply.contains("disabled"), values[0] == "false", "{reply}");
    values.join(" ")
}

#[test]
fn joining_node_takes_the_settings_of_the_cluster_and_remembers_its_own() {
    on_one_thread(async |directory| {
        let name = |settings: &mut Settings| settings.sentinel_master_name = Some("shop".into());
        let first = start(plain(&directory.path().join("1"), name)).await.expect("a start");
        assert_eq!(settings_of(&first).await, "false true shop");
        assert_eq!(first.started.shared_flags, [""; 0]);

        let directory = directory.path().join("2");
        for (given, expected) in
            [(None, "false true shop"), (Some(true), "true true shop"), (None, "true true shop")]
        {
            let config = plain(&directory, |settings| {
                settings.join = Some(first.url());
                settings.resp_cluster = given;
            });
            let second = start(config).await.expect("a start");
            assert_eq!(settings_of(&second).await, expected);
            second.stop().await;
        }
        first.stop().await;
    });
}

#[test]
fn cluster_of_an_earlier_level_keeps_its_defaults() {
    on_one_thread(async |directory| {
        let formats = Formats { min: 6, max: 6 };
        let earlier = ServerConfig { formats, ..plain(&directory.path().join("1"), |_| ()) };
        start(earlier).await.expect("a start").stop().await;
        let first = start(plain(&directory.path().join("1"), |_| ())).await.expect("a start");
        assert_eq!(settings_of(&first).await, "true false mymaster");
        let join = |settings: &mut Settings| settings.join = Some(first.url());
        let second = start(plain(&directory.path().join("2"), join)).await.expect("a start");
        assert_eq!(settings_of(&second).await, "true false mymaster");
        tokio::join!(first.stop(), second.stop());
    });
}
