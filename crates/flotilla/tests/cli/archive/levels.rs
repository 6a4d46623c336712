//! Clusters of other releases. A proxy changes the format level in the status of a real node.

use super::site::{Site, catch_up, stop};
use crate::block_on;
use crate::cli::proxy::{self, Action};
use flotilla_protocol::request::Formats;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, mpsc};

const REFUSAL: &str = "this flotilla knows only levels up to";

/// Sends the site's commands through the proxy. Returns the number of further statuses that keep
/// their level.
fn add_proxy(site: &mut Site) -> Arc<AtomicU32> {
    let node = site.cluster.nodes.addresses()[0];
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let endpoint = format!("http://{}", listener.local_addr().expect("an address"));
    site.variables.insert("FLOTILLA_ENDPOINT", endpoint);
    let true_statuses = Arc::new(AtomicU32::new(u32::MAX));
    let counter = Arc::clone(&true_statuses);
    std::thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let Ok(node) = TcpStream::connect(node) else { return };
            let back = (node.try_clone().expect("a socket"), client.try_clone().expect("a socket"));
            for (from, to) in [(client, node), back] {
                let counter = Arc::clone(&counter);
                std::thread::spawn(move || relay(from, to, &counter));
            }
        }
    });
    true_statuses
}

fn relay(mut from: TcpStream, mut to: TcpStream, true_statuses: &AtomicU32) {
    let field = format!("\"format_level\":{}", Formats::SUPPORTED.max);
    let mut buffer = vec![0; 1 << 20];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        let bytes = &mut buffer[..length];
        let count_down = |left: u32| left.checked_sub(1);
        if let Some(at) = bytes.windows(field.len()).position(|part| part == field.as_bytes())
            && true_statuses.try_update(Ordering::SeqCst, Ordering::SeqCst, count_down).is_err()
        {
            bytes[at + field.len() - 1] += 1;
        }
        if to.write_all(bytes).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}

#[test]
fn backups_refuse_an_unknown_level_also_if_it_rises_meanwhile() {
    let mut site = Site::small();
    site.succeed("put k v");
    let true_statuses = add_proxy(&mut site);
    let mut backup = site.back_up("archive");
    catch_up(&mut backup);
    true_statuses.store(0, Ordering::SeqCst);
    assert!(!block_on(backup.wait_for_exit()).unwrap().success());
    assert!(backup.errors().contains(REFUSAL), "{}", backup.errors());
    site.fail("backup --follow other", REFUSAL);

    // The first two statuses precede the first block.
    for statuses in [0, 2] {
        true_statuses.store(statuses, Ordering::SeqCst);
        site.fail("backup single", REFUSAL);
        assert!(!site.cluster.path("single").exists());
    }
}

#[test]
fn restores_and_imports_from_redis_refuse_a_low_level_before_they_write() {
    let source = Site::small();
    source.succeed("put k v");
    let (single, archive) = (source.path("single"), source.path("archive"));
    source.succeed(&format!("backup {single}"));
    let mut backup = source.back_up(&archive);
    catch_up(&mut backup);
    stop(&mut backup);

    let mut site = Site::small();
    // The oldest releases do not name their level.
    for status in [r#"{"format_level":5}"#, "{}"] {
        let (sender, other_requests) = mpsc::channel();
        let endpoint = proxy::start(&site.cluster, move |head| {
            if head.starts_with("GET /v1/cluster") {
                return Action::ok(status);
            }
            sender.send(head.clone()).expect("the test waits");
            Action::Forward(head)
        });
        site.variables.insert("FLOTILLA_ENDPOINT", endpoint);
        for line in [
            format!("restore {single}"),
            format!("restore {archive} --users"),
            format!("restore {archive} --follow"),
            format!("restore {archive} --promote"),
            format!("restore {archive} --promote --without-archive"),
            format!("import --from redis://{}", source.cluster.redis_address()),
        ] {
            site.fail(&line, "stop all nodes and start them with this release");
        }
        assert_eq!(other_requests.try_iter().find(|head| !head.starts_with("GET ")), None);
    }
}
