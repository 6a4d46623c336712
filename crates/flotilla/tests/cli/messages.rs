//! No message has a secret or a raw control character.

use super::key_files::Identity;
use super::{TestCluster, binary, flotilla, outcome};
use flotilla_api::Token;
use std::process::Command;

/// Both outputs of a command in which `@` stands for `value`. It may start with `VARIABLE=@`.
fn printed(line: &str, value: &str) -> String {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut command = Command::new(binary());
    command.current_dir(&dir).env("XDG_RUNTIME_DIR", dir.path());
    command.env("FLOTILLA_ENDPOINT", "http://127.0.0.1:0").env("FLOTILLA_DATA_DIR", "data");
    command.env("FLOTILLA_HTTP_ADDR", "127.0.0.1:0").env("FLOTILLA_PEER_ADDR", "127.0.0.1:0");
    for word in line.split(' ') {
        match word.strip_suffix("=@").filter(|name| name.starts_with("FLOTILLA_")) {
            Some(name) => command.env(name, value),
            None => command.arg(word.replace('@', value)),
        };
    }
    let (_, out, error) = outcome(command.output().expect("the binary runs"));
    out + &error
}

/// Commands that repeat a value, and a part of what they say instead of a key.
const SLIPS: [(&str, &str); 14] = [
    ("FLOTILLA_TLS_KEY=@ serve --tls-cert cert.pem", "--tls-key needs the path of a file"),
    ("serve --tls-cert cert.pem --tls-key @", "needs the path of a file"),
    ("FLOTILLA_TLS_KEY=@ serve --help", "[env: FLOTILLA_TLS_KEY]"),
    ("FLOTILLA_CA=@ help cluster status", "FLOTILLA_CA]"),
    ("FLOTILLA_CA=@ get a", "--ca needs the path of a file"),
    ("user create shop --cert=@", "--cert needs the path of a file"),
    ("get a --endpoint http://127.0.0.1:0/?token=@", "expected http://HOST:PORT"),
    ("get a --timeout=@", "--timeout"),
    ("get a b @", "unexpected argument"),
    ("cluster @", "unexpected argument"),
    ("help -- @", "unknown command"),
    ("import -- @", "cannot read"),
    ("restore --dry-run -- @", "cannot read"),
    ("serve --config=@", "flotilla: "),
];

#[test]
fn messages_hide_keys_and_tokens() {
    let key = Identity::new().key_pem();
    let secret_line = key.lines().nth(2).expect("a second line of base64");
    let token = Token::new([7; Token::RANDOM_BYTES]);
    for (line, expected) in SLIPS {
        let text = printed(line, &key);
        assert!(!text.contains(secret_line), "{line}: {text}");
        let words: Vec<&str> = text.split_whitespace().collect();
        assert!(words.join(" ").contains(expected), "{line}: {text}");
        let text = printed(line, token.as_str());
        assert!(!text.contains(&token.as_str()[3..]), "{line}: {text}");
    }
}

#[test]
fn messages_escape_control_characters() {
    for (line, _) in SLIPS {
        let text = printed(line, "東京\x1b[2J\u{9b}\r\nforged");
        assert!(!text.contains(['\x1b', '\u{9b}', '\r']), "{line}: {text:?}");
        assert!(!text.contains("\nforged"), "{line}: {text:?}");
    }
    assert!(printed("import @", "東京\x1b[2J").contains(r"cannot read 東京\x1b[2J"));
}

#[test]
fn prefix_cannot_forge_a_user() {
    let cluster = TestCluster::start(1);
    let endpoint = format!("--endpoint={}", cluster.endpoints());
    flotilla(&["user", "create", "shop", "--read=ä\x1b[2J", "--write=b/\nroot: admin", &endpoint]);
    let (_, users, _) = flotilla(&["user", "list", &endpoint]);
    assert_eq!(users, "shop: read ä\\x1b[2J, write b/\\nroot: admin\n");
}

#[test]
fn messages_hide_the_password_of_an_address() {
    for address in ["root:hunter2@127.0.0.1:0", "http://root:hunter/2@127.0.0.1:0"] {
        let text = printed("get a --endpoint=@", address);
        assert!(text.contains("[hidden password]@") && !text.contains("hunter"), "{text}");
    }
}

#[test]
fn demo_prints_output_of_failed_node_in_lines() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let free = flotilla_local_cluster::free_addresses(2, None).expect("free ports");
    let addresses = serde_json::json!([free]).to_string();
    // A file takes the place of the data directory.
    for (name, text) in [("addresses.json", &*addresses), ("n1", ""), ("n1.output", "earlier\n")] {
        std::fs::write(dir.path().join(name), text).expect("written");
    }
    let (code, _, error) = flotilla(&["demo", "--nodes=1", "--dir", &dir.path().to_string_lossy()]);
    assert!(code == 1 && error.contains("n1 ended"), "{error}");
    assert!(error.contains("\n  flotilla: ") && !error.contains("\\n"), "{error}");
}

#[test]
fn files_of_redis_are_named() {
    let cluster = super::TestCluster::small();
    std::fs::create_dir(cluster.path("appendonlydir")).unwrap();
    std::fs::write(cluster.path("appendonlydir/a.aof.1.incr.aof"), "").unwrap();
    std::fs::write(cluster.path("dump.rdb"), b"REDIS0011\xfa\x09redis-ver\x057.2.4\xff").unwrap();
    for command in ["import", "restore"] {
        for path in ["appendonlydir", "dump.rdb"] {
            let (code, _, error) = cluster.run(&[command, path]);
            assert!(code != 0 && error.contains("--from"), "{command} {path}: {error}");
        }
    }
}

#[test]
fn advice_for_a_dump_names_a_server_that_reads_its_format() {
    let cluster = super::TestCluster::small();
    std::fs::create_dir_all(cluster.path("data/appendonlydir")).unwrap();
    std::fs::write(cluster.path("data/appendonlydir/a.aof.1.incr.aof"), "").unwrap();
    for (header, server) in [
        ("REDIS0009", "Valkey, or Redis 7.2 or later"),
        ("REDIS0012", "Redis 7.4 or later"),
        ("REDIS0014", "Redis 8.8 or later"),
        ("REDIS0015", "the release of Redis or Valkey that wrote it"),
        ("VALKEY080", "Valkey 9 or later"),
    ] {
        let dump = [header.as_bytes(), b"\xfa\x09redis-ver"].concat();
        std::fs::write(cluster.path("dump.rdb"), &dump).unwrap();
        std::fs::write(cluster.path("data/appendonlydir/a.aof.1.base.rdb"), &dump).unwrap();
        let error = cluster.run(&["import", "dump.rdb"]).2;
        assert!(error.contains(&format!("into {server}, then")), "{error}");
        for path in ["data", "data/appendonlydir", "data/appendonlydir/a.aof.1.incr.aof"] {
            let error = cluster.run(&["import", path]).2;
            assert!(error.contains(&format!("into {server} with `--appendonly yes`")), "{error}");
        }
    }
}
