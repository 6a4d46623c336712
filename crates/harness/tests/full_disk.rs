//! A node whose file system is almost full.
#![allow(clippy::disallowed_methods, reason = "real processes and files")]

use flotilla_client::{Connection, encode_command};
use flotilla_harness::disks::LoopDisk;
use flotilla_harness::programs::flotilla_binary;
use flotilla_local_cluster::{NodeSpec, free_addresses, wait_ready};
use std::io::Write;
use std::time::{Duration, Instant};

const WAIT_MAX: Duration = Duration::from_secs(60);

#[tokio::test]
#[ignore = "needs root and e2fsprogs"]
async fn reads_deletes_and_pops_of_a_pipeline_do_not_fail_with_its_puts() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mount_point = directory.path().join("disk");
    let _disk = LoopDisk::create(&directory.path().join("image"), &mount_point, 256 << 20)
        .expect("a file system");
    let addresses = free_addresses(3, None).expect("free ports");
    let spec = NodeSpec {
        resp: Some(addresses[2]),
        ..NodeSpec::new("n1", &mount_point, addresses[0], addresses[1], Vec::new())
    };
    let mut process = spec.start(&flotilla_binary().expect("the binary")).expect("it starts");
    wait_ready(&spec, &mut process, WAIT_MAX).await.expect("it is ready");
    let mut connection = Connection::open(addresses[2]).await.expect("a connection");
    let mut run = async |commands: &[&[&str]]| {
        connection
            .send(&commands.iter().flat_map(|words| encode_command(words)).collect::<Vec<u8>>())
            .await
            .expect("it reads");
        let mut replies = String::new();
        for _ in commands {
            replies +=
                &String::from_utf8_lossy(connection.read_redis_reply().await.expect("a reply"));
        }
        replies
    };
    assert_eq!(run(&[&["SET", "{a}old", "v"]]).await, "+OK\r\n");
    assert_eq!(run(&[&["RPUSH", "q", "0", "1", "2", "3", "4"]]).await, ":5\r\n");

    // Less than the node's reserve stays free.
    let (mut filler, deadline) = (
        std::fs::File::create(mount_point.join("filler")).expect("a file"),
        Instant::now() + WAIT_MAX,
    );
    while filler.write_all(&[0; 1 << 20]).is_ok() {}
    filler.set_len(filler.metadata().expect("a file").len() - (24 << 20)).expect("a shorter file");
    while !run(&[&["SET", "{a}new", "v"]]).await.starts_with("-MISCONF") {
        assert!(Instant::now() < deadline, "puts are not refused");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(run(&[&["INFO", "persistence"]]).await.contains("aof_last_write_status:err"));
    let replies =
        run(&[&["SET", "{a}old", "w"], &["GET", "{a}old"], &["DEL", "{a}old"], &["GET", "{a}old"]])
            .await;
    assert!(
        replies.starts_with("-MISCONF") && replies.ends_with("\r\n$1\r\nv\r\n:1\r\n$-1\r\n"),
        "{replies}"
    );
    // The node may have measured the disk while the filler had all of it.
    while run(&[&["LPOP", "q"]]).await.starts_with("-MISCONF") {
        assert!(Instant::now() < deadline, "pops are refused");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let replies = run(&[&["LPUSH", "q", "0"], &["LPOP", "q"]]).await;
    assert!(replies.starts_with("-MISCONF") && replies.ends_with("\r\n$1\r\n1\r\n"), "{replies}");
    assert_eq!(run(&[&["BLPOP", "b", "q", "0"]]).await, "*2\r\n$1\r\nq\r\n$1\r\n2\r\n");
    assert_eq!(run(&[&["RPOPLPUSH", "q", "b"]]).await, "$1\r\n4\r\n");
}
