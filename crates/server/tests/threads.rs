//! A node with several connection threads must behave as one node. Connections that are open at the
//! same time are on different threads.
//!
//! With `FLOTILLA_THREADS=4`, all other tests of real nodes use such threads too.

use crate::feeds::Events;
use crate::http::client::Client as HttpClient;
use crate::redis::{Client, start_with};
use crate::servers::{Server, config, on_one_thread, start};
use std::assert_matches;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

const THREADS: usize = 4;

async fn start_node(directory: &Path) -> (Server, SocketAddr) {
    start_with(directory, |config| config.threads = THREADS).await
}

/// One for each thread.
async fn redis_clients(address: SocketAddr) -> Vec<Client> {
    let mut clients = Vec::new();
    for _ in 0..THREADS {
        clients.push(Client::open(address).await);
    }
    clients
}

/// One for each thread.
async fn http_clients(server: &Server) -> Vec<HttpClient> {
    let mut clients = Vec::new();
    for _ in 0..THREADS {
        clients.push(HttpClient(TcpStream::connect(server.started.http).await.expect("a socket")));
    }
    clients
}

fn get(path: &str, headers: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n")
}

fn metric(text: &str, name: &str) -> usize {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.expect(name).parse().expect("a count")
}

#[test]
fn clients_on_all_threads_of_a_cluster_read_their_own_writes() {
    on_one_thread(async |directory| {
        let (first, _) = start_node(&directory.path().join("1")).await;
        let joining = config(&directory.path().join("2"), |settings| {
            settings.name = Some("second".to_owned());
            settings.shards = None;
            settings.join = Some(first.url());
            settings.threads = Some(THREADS);
        });
        let second = start(joining).await.expect("a join");
        let servers = std::rc::Rc::new([first, second]);
        let mut clients = JoinSet::new();
        for client in 0..4 * THREADS {
            let servers = servers.clone();
            clients.spawn_local(async move {
                for round in 0..10 {
                    let key = format!("{client}/{round}");
                    servers[round % 2].put(&key, &key).await;
                    for server in servers.iter() {
                        assert_eq!(server.read(&key).await, key);
                    }
                }
            });
        }
        clients.join_all().await;
    });
}

#[test]
fn metrics_info_and_client_ids_cover_all_threads() {
    on_one_thread(async |directory| {
        let (server, address) = start_node(directory.path()).await;
        let mut redis = redis_clients(address).await;
        let mut ids = BTreeSet::new();
        for client in &mut redis {
            client.expect("SET a 1 -> +OK\nGET a -> $1 1").await;
            ids.insert(client.ask("CLIENT ID").await);
        }
        assert_eq!(ids.len(), THREADS);
        let info = redis[0].ask("INFO").await;
        for field in ["connected_clients:4 ", "received:4 ", "total_commands_processed:13 "] {
            assert!(info.contains(field), "{field}: {info}");
        }
        let mut http = http_clients(&server).await;
        for client in &mut http {
            assert_eq!(client.request(&get("/v1/kv/a", "")).await.text(), "1");
        }
        let response = http[1].request(&get("/metrics", "")).await;
        let value = |name| metric(response.text(), name);
        for name in [
            "flotilla_http_connections",
            "flotilla_redis_connections",
            "flotilla_http_response_body_bytes_total",
            r#"flotilla_http_requests_total{route="kv_get",status="2xx",outcome="ok"}"#,
            r#"flotilla_http_request_duration_seconds_count{route="kv_get"}"#,
        ] {
            assert_eq!(value(name), THREADS, "{name}");
        }
        let reads =
            value("flotilla_reads_inline_total") + value("flotilla_reads_handed_over_total");
        assert_eq!(reads, 2 * THREADS);
        server.stop().await;
    });
}

#[test]
fn limit_on_connections_is_for_the_whole_node() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |config| {
            config.threads = THREADS;
            config.limits.http_connections_max = THREADS;
        })
        .await;
        let mut admitted = redis_clients(address).await;
        for client in &mut admitted {
            client.expect("PING -> +PONG").await;
        }
        Client::open(address).await.expect("PING -> -ERR max number of clients").await;
        assert_eq!(server.ask("GET", "/v1/kv/a", "").await.0, 503);
        assert_eq!(server.ask("GET", "/livez", "").await.0, 200);
        admitted.pop();
        server.ask_until(404, "GET", "/v1/kv/a", "").await;
        server.stop().await;
    });
}

#[test]
fn revoked_token_fails_at_once_on_all_threads() {
    on_one_thread(async |directory| {
        let (server, address) = start_node(directory.path()).await;
        let token = server.create_user("shop").await;
        let read = get("/v1/kv/r/a", &format!("Authorization: Bearer {token}\r\n"));
        let mut watch = Events::open(&server, "prefix=r/&initial=true", Some(&token)).await;
        watch.expect("reset\nsynced").await;
        server.put("r/a", "1").await;
        watch.expect("put").await;
        let mut redis = redis_clients(address).await;
        let mut http = http_clients(&server).await;
        for (redis, http) in redis.iter_mut().zip(&mut http) {
            redis.expect(&format!("AUTH {token} -> +OK\nGET r/a -> $1 1")).await;
            assert_eq!(http.request(&read).await.status, 200);
        }
        server.ask_until(200, "DELETE", "/v1/users/shop", "").await;
        for (redis, http) in redis.iter_mut().zip(&mut http) {
            redis.expect("GET r/a -> -NOAUTH").await;
            assert_eq!(http.request(&read).await.status, 401);
        }
        server.put("r/a", "2").await;
        assert!(!watch.next().await.starts_with("put"));
        server.stop().await;
    });
}

#[test]
fn stop_finishes_the_requests_of_all_threads_and_frees_the_data() {
    on_one_thread(async |directory| {
        let (server, address) = start_node(directory.path()).await;
        let mut clients = http_clients(&server).await;
        for (number, client) in clients.iter_mut().enumerate() {
            let head = format!(
                "PUT /v1/kv/{number} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\
                 Expect: 100-continue\r\n\r\n"
            );
            assert_eq!(client.request(&head).await.status, 100);
        }
        let mut idle = Client::open(address).await;
        idle.expect("PING -> +PONG").await;
        let stopping = tokio::task::spawn_local(server.stop());
        while idle.ask("PING").await != "closed" {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let mut statuses = Vec::new();
        for client in &mut clients {
            // Slow clients: the node must wait for the last one, too.
            tokio::time::sleep(Duration::from_millis(100)).await;
            statuses.push(client.request("v").await.status);
        }
        stopping.await.expect("a graceful end");

        let (server, _) = start_node(directory.path()).await;
        for (number, status) in statuses.into_iter().enumerate() {
            let (found, _) = server.ask_leader("GET", &format!("/v1/kv/{number}"), "").await;
            assert_matches!((status, found), (201, 200) | (503, 404), "{status}, then {found}");
        }
        server.stop().await;
    });
}

#[test]
fn executors_share_a_queue_and_the_thread_for_slow_calls() {
    on_one_thread(async |directory| {
        let (server, address) = start_node(directory.path()).await;
        let mut clients = JoinSet::new();
        for (number, mut client) in redis_clients(address).await.into_iter().enumerate() {
            clients.spawn_local(async move {
                let slow = "for i=1,5e6 do end return 1".replace(' ', "--[[]]");
                client.expect(&format!("EVAL {slow} 1 own{number} -> :1")).await;
                let push = "redis.call('RPUSH',KEYS[2],KEYS[1]);return(1)";
                for job in 0..20 {
                    client.expect(&format!("EVAL {push} 2 job{number}:{job} queue -> :1")).await;
                }
            });
        }
        clients.join_all().await;
        Client::open(address).await.expect("LLEN queue -> :80").await;
        let response = http_clients(&server).await[0].request(&get("/metrics", "")).await;
        assert!(metric(response.text(), "flotilla_scripts_total") >= 84);
        assert_eq!(metric(response.text(), "flotilla_call_conflicts_total"), 0);
        server.stop().await;
    });
}
