//! What programs and monitoring expect of a single Redis server.

use super::{Client, start_with};
use crate::servers::{config, on_one_thread, start};

#[test]
fn new_cluster_refuses_cluster_commands_and_names_the_flag() {
    const DISABLED: &str =
        "-ERR This instance has cluster support disabled (--resp-cluster=true enables it)";
    on_one_thread(async |directory| {
        let config = config(directory.path(), |settings| {
            settings.resp_addr = Some("127.0.0.1:0".to_owned());
            settings.resp_cluster = None;
        });
        let server = start(config).await.expect("a start");
        let address = server.started.advertised_resp.as_ref().expect("a listener");
        let address = address.parse().expect("an address");
        let mut client = Client::open(address).await;
        for rest in ["INFO", "slots", "SHARDS", "NODES", "HELP", "KEYSLOT a", "MYSHARDID"] {
            assert_eq!(client.ask(&format!("Cluster {rest}")).await, DISABLED);
        }
        for write in ["INCR a", "RPUSH list a"] {
            let commands = format!("MULTI; CLUSTER INFO; {write}; CLUSTER KEYSLOT a; EXEC");
            let replies = client.pipeline(&commands).await;
            assert!(replies.ends_with(&format!("*3 {DISABLED} :1 {DISABLED}")), "{replies}");
        }
        server.stop().await;
    });
}

#[test]
fn hello_reports_its_first_wrong_option() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| {}).await;
        // A node that has just started does not know yet that it has all users.
        Client::open(address).await.ask_until("AUTH nobody wrong", "-WRONGPASS").await;
        let script = "HELLO 3 AUTH nobody wrong SETNAME é -> -WRONGPASS
            HELLO 3 SETNAME é AUTH nobody wrong -> -ERR Client names
            HELLO 3 AUTH default any SETNAME é SETNAME valid -> -ERR Client names
            CLIENT GETNAME -> $-1";
        Client::open(address).await.expect(script).await;
        server.stop().await;
    });
}

#[test]
fn info_counts_errors_bytes_refusals_and_expired_keys() {
    on_one_thread(async |directory| {
        let (server, address) =
            start_with(directory.path(), |config| config.limits.http_connections_max = 1).await;
        let mut client = Client::open(address).await;
        client.pipeline("SET text x; SET brief x PX 1; RPUSH list x").await;
        client.pipeline("INCR text; INCR n; GET; NOPE; BLPOP text 1; GET list; GET text").await;
        Client::open(address).await.expect("PING -> -ERR max number of clients").await;
        let info = client.ask_until("INFO all", " expired_keys:1 ").await;
        let field = |name| info.split(' ').find_map(|word| word.strip_prefix(name)).expect(name);
        assert_eq!(field("total_error_replies:"), "5");
        assert_eq!(field("rejected_connections:"), "1");
        assert_eq!(field("aof_enabled:"), "1");
        assert_eq!(field("run_id:").len(), 40);
        assert!(field("cmdstat_get:calls=2,").ends_with("rejected_calls=1,failed_calls=1"));
        assert!(field("cmdstat_incr:calls=2,").ends_with("rejected_calls=0,failed_calls=1"));
        assert!(field("cmdstat_blpop:calls=1,").ends_with("rejected_calls=0,failed_calls=1"));

        client.expect("CONFIG RESETSTAT -> +OK").await;
        let info = client.ask("INFO stats").await;
        // The bytes of this command, and of the previous reply.
        assert!(info.contains("total_net_input_bytes:25 total_net_output_bytes:5 "), "{info}");
        assert!(info.contains("total_error_replies:0 expired_keys:0 "), "{info}");
        server.stop().await;
    });
}
