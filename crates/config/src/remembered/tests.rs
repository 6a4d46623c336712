use crate::file::parse_settings;
use crate::{ConfigError, PortChoice, ServerConfig};
use flotilla_host::data_dir::DataDir;
use flotilla_protocol::request::Formats;
use flotilla_types::Rng;
use tempfile::TempDir;

/// The data directory of a node. No socket is opened.
struct Node(TempDir);

impl Node {
    fn new() -> Node {
        let directory = tempfile::tempdir().expect("a temporary directory");
        DataDir::open(directory.path(), Formats::SUPPORTED, 1).expect("an empty directory");
        Node(directory)
    }

    fn start(&self, settings: &str) -> Result<ServerConfig, ConfigError> {
        let mut settings = parse_settings(settings).expect("known settings");
        settings.data_dir = Some(self.0.path().to_owned());
        let config = settings.check()?;
        config.remembered.write(self.0.path()).expect("a writable directory");
        Ok(config)
    }
}

#[test]
fn restart_without_settings_equals_the_last_start() {
    let lines = [
        ["http-addr = '192.0.2.1:1'", "http-addr = '127.0.0.1:2'"],
        ["peer-addr = '192.0.2.1:3'", "peer-addr = '127.0.0.1:4'"],
        ["resp-addr = '192.0.2.1:5'", "resp-addr = 'none'"],
        ["sentinel-addr = '192.0.2.1:6'", "sentinel-addr = 'none'"],
        ["advertise-host = 'a'", "advertise-host = 'b'"],
        ["advertise-http = 'c:1'", "advertise-peer = 'd:2'"],
        ["advertise-resp = 'e:3'", "advertise-sentinel = 'f:4'"],
        ["zone = 'east'", "weight = 7"],
        ["resp-cluster = true", "strict-ping = false"],
        ["sentinel-master-name = 'shop'", "sentinel-replicas = false"],
    ];
    let node = Node::new();
    let mut rng = Rng::new(1);
    let mut valid_starts = 0;
    for _ in 0..100 {
        let chosen = lines.iter().filter_map(|pair| pair.get(rng.next_u64() as usize % 5).copied());
        let settings = chosen.collect::<Vec<_>>().join("\n");
        let Ok(given) = node.start(&settings) else { continue };
        valid_starts += 1;
        let restarted = node.start("").expect(&settings);
        assert_eq!(ServerConfig { recalled: given.recalled.clone(), ..restarted }, given);
    }
    assert!(valid_starts > 50, "{valid_starts}");
}

#[test]
fn given_address_replaces_the_remembered_one_with_its_advertised_address() {
    let node = Node::new();
    let first = "http-addr = '192.0.2.1:1'\nadvertise-http = 'a:1'\nadvertise-peer = 'a:2'\n\
                 resp-addr = '192.0.2.1:3'\nsentinel-addr = '192.0.2.1:4'";
    node.start(first).expect("valid settings");
    let moved = node.start("http-addr = '192.0.2.2:1'\nresp-addr = 'none'").expect("valid");
    assert_eq!(moved.peer_addr.to_string(), "192.0.2.2:7071");
    assert_eq!((moved.advertise_http, moved.advertise_peer), (None, None));
    assert_eq!((moved.redis, moved.sentinel), (None, None));
}

#[test]
fn chosen_port_follows_the_host_of_http() {
    let node = Node::new();
    let mut first = node.start("http-addr = '192.0.2.1:1'").expect("valid settings");
    first.remembered.resp_port = Some(6385);
    first.remembered.write(node.0.path()).expect("a writable directory");
    let redis = node.start("http-addr = '192.0.2.2:1'").expect("valid").redis.expect("a port");
    assert_eq!(
        (redis.address.to_string(), redis.choice),
        ("192.0.2.2:6385".into(), PortChoice::Kept)
    );
    let insecure = node.start("http-addr = '192.0.2.2:1'\ninsecure = true").expect("valid");
    assert_eq!((insecure.redis, insecure.sentinel), (None, None));
}

#[test]
fn insecure_is_not_remembered() {
    let node = Node::new();
    node.start("http-addr = '192.0.2.1:1'\ninsecure = true").expect("valid settings");
    assert!(!node.start("insecure = true").expect("as open as before").require_credentials);
    let restarted = node.start("").expect("valid settings");
    assert!(restarted.requires_tls && restarted.require_credentials && !restarted.is_insecure);
}

#[test]
fn insecure_opens_no_remembered_address_that_needed_credentials() {
    for flag in ["http-addr", "peer-addr", "resp-addr", "sentinel-addr"] {
        for guard in ["", "insecure = true\nrequire-credentials = true"] {
            let node = Node::new();
            let address = format!("{flag} = '192.0.2.1:1'");
            node.start(&format!("{address}\n{guard}")).expect("valid settings");
            let error = node.start("insecure = true").expect_err(flag).to_string();
            assert!(error.contains(&format!("--{flag} 192.0.2.1:1")), "{error}");
            node.start(&format!("{address}\ninsecure = true")).expect("the address is named");
        }
    }
}

#[test]
fn file_keeps_its_bytes() {
    let node = Node::new();
    node.start("http-addr = '192.0.2.1:1'\nstrict-ping = false").expect("valid settings");
    let text = std::fs::read_to_string(DataDir::remembered_file(node.0.path())).expect("a file");
    let expected = "# Do not edit: a flag replaces a value. Checksum: 7ab82351\n\
                    http-addr = \"192.0.2.1:1\"\nstrict-ping = false\nis-guarded = true\n";
    assert_eq!(text, expected);
}

#[test]
fn damage_stops_only_a_start_without_an_address() {
    let node = Node::new();
    let path = DataDir::remembered_file(node.0.path());
    let address = "http-addr = '192.0.2.1:1'";
    node.start(address).expect("valid settings");
    let intact = std::fs::read(&path).expect("a file");
    for at in 0..intact.len() {
        let mut flipped = intact.clone();
        flipped[at] ^= 1 << (at % 8);
        for damaged in [&flipped, &intact[..at]] {
            std::fs::write(&path, damaged).expect("a file");
            let error = node.start("").expect_err("a damaged file").to_string();
            assert!(error.contains("remembered.toml") && error.contains("--http-addr"), "{error}");
        }
    }
    node.start(address).expect("it needs no file");
    assert_eq!(std::fs::read(&path).expect("a file"), intact);
}
