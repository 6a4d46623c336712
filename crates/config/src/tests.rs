use super::*;
use clap::{Args, FromArgMatches};

fn settings(change: impl FnOnce(&mut Settings)) -> Settings {
    let mut settings = Settings::default();
    change(&mut settings);
    settings
}

fn error(change: impl FnOnce(&mut Settings)) -> String {
    settings(change).check().expect_err("the settings are invalid").to_string()
}

#[test]
fn sample_file_has_all_settings_with_defaults() {
    let text = include_str!("../../../config/flotilla.toml");
    // Settings without a default are commented out.
    let uncommented: String = text
        .lines()
        .map(|line| {
            line.strip_prefix('#')
                .filter(|rest| rest.contains(" = ") && !rest.starts_with(' '))
                .unwrap_or(line)
        })
        .map(|line| format!("{line}\n"))
        .collect();
    let all = Settings {
        config: Some(PathBuf::new()),
        empty_join_variable: Some(""),
        ..file::parse_settings(&uncommented).expect("valid settings")
    };
    let debug = format!("{all:?}");
    assert!(!debug.contains("None"), "a setting is missing in the sample: {debug}");
    let sample = file::parse_settings(text).expect("valid settings");
    let defaults = settings(|s| {
        s.data_dir = Some("/var/lib/flotilla".into());
        s.http_addr = Some(format!("127.0.0.1:{HTTP_PORT}"));
        s.zone = Some("default".to_owned());
        s.weight = Some(100);
        s.shards = Some(SHARDS_DEFAULT);
        s.replicas = Some(REPLICAS_DEFAULT);
    });
    assert_eq!(sample.check(), defaults.check());
    let unset = Settings::default().check().expect("valid settings");
    let sample = file::parse_settings(text).expect("valid settings").check().expect("valid");
    assert_eq!(
        (sample.http_addr, sample.zone, sample.weight),
        (unset.http_addr, unset.zone, unset.weight)
    );
}

#[test]
fn each_size_may_be_a_number() {
    let command = Settings::augment_args(clap::Command::new("serve"));
    let is_size =
        |flag: &&clap::Arg| flag.get_value_names().is_some_and(|names| names[0] == "SIZE");
    let names =
        Vec::from_iter(command.get_arguments().filter(is_size).flat_map(clap::Arg::get_long));
    assert!(names.contains(&"memory-bytes"));
    for name in names {
        let parse = |value| file::parse_settings(&format!("{name} = {value}"));
        // Helm writes large integers with an exponent.
        for (number, text) in
            [("1_073_741_824", "'1GiB'"), ("1.073741824e+09", "'1GiB'"), ("0", "'0'")]
        {
            assert_eq!(parse(number), Ok(parse(text).expect("a size")));
        }
        for invalid in ["-1", "1.5", "nan", "1e30", "true"] {
            let error = parse(invalid).expect_err(invalid);
            assert!(error.contains(name) && error.contains("a number of bytes"), "{error}");
        }
    }
}

#[test]
fn numbers_are_accepted_as_text_and_empty_addresses_are_not_set() {
    let parse = file::parse_settings;
    let expected = parse("name = '1'\nzone = '20'\nreplace-after = '0'").expect("valid settings");
    let text = "name = 1\nzone = 20\nreplace-after = 0\nresp-addr = ''\nadvertise-host = ''";
    assert_eq!(parse(text), Ok(expected));
    let error = parse("name = 1\nzone = true").expect_err("a boolean");
    assert!(error.starts_with("line 2, zone"), "{error}");
}

#[test]
fn unknown_settings_are_refused() {
    assert!(file::parse_settings("data-dri = \"x\"").is_err());
}

#[test]
fn flags_override_the_file() {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(file.path(), "shards = 16\nreplicas = 1\njoin = \"a:1,b:1\"\ninsecure = true")
        .expect("a write");
    let command = Settings::augment_args(clap::Command::new("serve").no_binary_name(true));
    let flags = command.get_matches_from([
        "--config",
        file.path().to_str().expect("text"),
        "--shards",
        "8",
        "--insecure=false",
    ]);
    let settings = Settings::from_arg_matches(&flags)
        .expect("valid flags")
        .load(&flags)
        .expect("a valid file");
    assert_eq!(
        (settings.shards, settings.replicas, settings.insecure),
        (Some(8), Some(1), Some(false))
    );
    assert_eq!(settings.join, Some(vec!["a:1".to_owned(), "b:1".to_owned()]));
}

#[test]
fn nodes_on_a_network_are_secure() {
    let security = |change: &dyn Fn(&mut Settings)| {
        let config = settings(change).check().expect("valid settings");
        (config.require_credentials, config.requires_tls, config.accepts_plain_links)
    };
    assert_eq!(security(&|_| ()), (false, false, true));
    assert_eq!(
        security(&|s| s.require_credentials = Some(true)),
        (true, false, false),
        "a plain link needs no credentials"
    );
    assert_eq!(
        security(&|s| s.http_addr = Some("192.0.2.1:7070".to_owned())),
        (true, true, false),
        "--peer-addr has the same host"
    );
    assert_eq!(
        security(&|s| (s.insecure, s.require_credentials) = (Some(true), Some(true))),
        (true, false, false)
    );
    assert_eq!(
        security(&|s| s.peer_addr = Some("192.0.2.1:7071".to_owned())),
        (false, false, false)
    );
    assert_eq!(
        security(&|s| (s.insecure, s.http_addr) = (Some(true), Some("192.0.2.1:7070".to_owned()))),
        (false, false, true)
    );
}

#[test]
fn join_over_tls_needs_its_token() {
    let url = || Some(vec!["https://127.0.0.1:1".to_owned()]);
    assert!(error(|s| s.join = url()).contains("needs --join-token"));
    let token =
        |token: Token| error(|s| (s.join, s.join_token) = (url(), Some(token.as_str().to_owned())));
    assert!(
        token(Token::new([1; 24])).contains("needs --join-token"),
        "the token of a user does not name the cluster"
    );
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(
        file.path(),
        format!("{}\n", Token::for_join(b"authority", 1, [1; 24]).as_str()),
    )
    .expect("a write");
    let from_file =
        settings(|s| (s.join, s.join_token) = (url(), Some(format!("@{}", file.path().display()))));
    assert!(from_file.check().is_ok());
}

#[test]
fn node_on_all_addresses_advertises_the_one_that_reaches_others() {
    let open = |s: &mut Settings| {
        (s.insecure, s.peer_addr) = (Some(true), Some("0.0.0.0:7071".to_owned()))
    };
    let joining = settings(|s| {
        open(s);
        s.join = Some(vec!["127.0.0.1:7070".to_owned()]);
    });
    assert_eq!(joining.check().map(|c| c.advertise_peer), Ok(Some("127.0.0.1:7071".to_owned())));
    let advertised = settings(|s| {
        open(s);
        s.advertise_peer = Some("db1.example:7071".to_owned());
    });
    let config = advertised.check().expect("valid settings");
    assert_eq!(config.advertise_peer.as_deref(), Some("db1.example:7071"));
    assert_eq!(config.host_names, ["db1.example"], "advertised names are accepted as Host");
}

#[test]
fn one_advertised_host_serves_all_ports_that_are_not_on_loopback() {
    let check = |text: &str| file::parse_settings(text).expect("known settings").check();
    let ports = "http-addr = '0.0.0.0:1'\nresp-addr = '0.0.0.0:2'\nadvertise-resp = 'proxy:4'\n\
                 sentinel-addr = '127.0.0.1:3'";
    for (given, host) in [("db1", "db1"), ("::1", "[::1]"), ("[::1]", "[::1]")] {
        let config = check(&format!("{ports}\nadvertise-host = '{given}'")).expect(given);
        assert_eq!(config.advertise_http, Some(format!("{host}:1")));
        assert_eq!(config.advertise_peer, Some(format!("{host}:{PEER_PORT}")));
        let redis = config.redis.expect("a listener");
        assert_eq!(redis.advertised.as_deref(), Some("proxy:4"));
        assert_eq!(config.sentinel.expect("a Sentinel").advertised, None);
    }
    for given in ["db1:7070", "0.0.0.0", "::", "http://db1"] {
        let error = error(|s| s.advertise_host = Some(given.to_owned()));
        assert!(error.starts_with("invalid --advertise-host"), "{error}");
    }
}

#[test]
fn errors_name_the_setting() {
    assert!(
        error(|s| s.name = Some("a b".to_owned()))
            .starts_with("invalid --name \"a b\": expected 1 to 63 letters")
    );
    assert!(error(|s| s.memory_bytes = Some(ByteSize(95 << 20))).contains("at least 96MiB"));
    assert!(error(|s| s.threads = Some(0)).contains("--threads"));
    assert!(error(|s| s.replicas = Some(2)).contains("odd"));
    assert!(error(|s| s.host_names = Some(vec!["db1:7070".to_owned()])).contains("without a port"));
    assert!(error(|s| s.shards = Some(0)).contains("--shards"));
    assert!(error(|s| s.value_bytes_max = Some(ByteSize(65 << 20))).contains("at most 64MiB"));
    assert!(error(|s| s.watch_history_bytes = Some(ByteSize(8 << 20))).contains("at least 16MiB"));
    for join in ["http://", "nonsense", "http://a:1/path", "http://a:0"] {
        assert!(error(|s| s.join = Some(vec![join.to_owned()])).contains("--join"), "{join}");
    }
    let join = |url: &str| {
        settings(|s| s.join = Some(vec![url.to_owned()])).check().expect("valid settings").join[0]
            .to_string()
    };
    assert_eq!(join("http://[::1]:7070/"), "http://[::1]:7070");
    assert_eq!(join("db1:7070"), "http://db1:7070");
}

#[test]
fn sentinel_needs_redis_and_its_own_address() {
    let check = |text: &str| file::parse_settings(text).expect("known settings").check();
    for (text, expected) in [
        ("resp-addr = 'none'\nsentinel-addr = '127.0.0.1:1'", "--resp-addr too"),
        ("resp-addr = 'none'\nadvertise-resp = 'db1:1'", "--resp-addr too"),
        ("sentinel-addr = 'none'\nadvertise-sentinel = 'db1:1'", "--sentinel-addr too"),
        ("sentinel-master-name = 'two words'", "letters, digits"),
        ("resp-addr = '127.0.0.1:1'\nsentinel-addr = '127.0.0.1:1'", "an address other than"),
    ] {
        let error = check(text).expect_err(text).to_string();
        assert!(error.contains(expected), "{error}");
    }
    let text = "resp-addr = '0.0.0.0:1'\nadvertise-resp = 'db1:3'\nsentinel-addr = '0.0.0.0:2'";
    let sentinel = check(text).expect("valid settings").sentinel.expect("a Sentinel");
    assert_eq!(sentinel.advertised.as_deref(), Some("db1:2"));
    assert!(sentinel.requires_tls);
}

#[test]
fn default_ports_are_on_the_host_of_http_and_never_plain_on_a_network() {
    let ports = |text: &str| {
        let config = file::parse_settings(text).expect("known settings").check().expect(text);
        let describe = |port: &ClientPort| {
            let tls = if port.requires_tls { " tls" } else { "" };
            format!("{}{tls}", port.advertised.clone().unwrap_or(port.address.to_string()))
        };
        Vec::from_iter(config.client_ports().map(describe)).join(", ")
    };
    for (text, expected) in [
        ("", "127.0.0.1:6379, 127.0.0.1:26379"),
        ("advertise-http = 'proxy:443'", "127.0.0.1:6379, 127.0.0.1:26379"),
        ("http-addr = '192.0.2.1:1'", "192.0.2.1:6379 tls, 192.0.2.1:26379 tls"),
        ("http-addr = '0.0.0.0:1'\nadvertise-http = 'db1:2'", "db1:6379 tls, db1:26379 tls"),
        ("http-addr = '192.0.2.1:1'\nresp-addr = '127.0.0.1:2'", "127.0.0.1:2, 127.0.0.1:26379"),
        ("http-addr = '192.0.2.1:1'\ninsecure = true", ""),
        ("resp-addr = '192.0.2.1:1'\ninsecure = true", "192.0.2.1:1"),
        ("resp-addr = 'none'", ""),
        ("sentinel-addr = 'none'", "127.0.0.1:6379"),
    ] {
        assert_eq!(ports(text), expected, "{text}");
    }
}
