use super::translation::Translation;
use super::{choose_access, choose_addresses, flags_of, translate};
use flotilla_config::Settings;
use flotilla_types::Rng;
use std::ffi::OsString;
use std::fmt::Write;
use std::path::Path;

/// `|` separates the arguments.
fn arguments(line: &str) -> Vec<OsString> {
    line.split('|').filter(|_| !line.is_empty()).map(OsString::from).collect()
}

fn of(line: &str) -> Result<Translation, String> {
    translate(&arguments(line), Path::new("/data"))
}

fn of_file(text: impl AsRef<[u8]>, flags: &str) -> Result<Translation, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    of(&format!("{}{flags}", file.path().display()))
}

#[test]
fn settings_that_a_node_fulfils_change_nothing() {
    for line in [
        "--appendonly|yes|--appendfsync|everysec|--save|60|1|--loglevel|warning",
        "--save||--appendonly|no",
        "--save|--maxmemory-policy|noeviction",
        "--save 1 1 |--appendonly yes",
        "--maxmemory|0|--maxmemory-policy|volatile-lru|--tcp-keepalive|60|--timeout|0",
        "--bind|* -::*|--dir|./|--requirepass||--cluster-enabled|no|--tls-port|0",
        "--loadmodule|/usr/local/lib/redis/modules/rejson.so|--server_cpulist|0-3",
    ] {
        assert_eq!(of(line), of(""), "{line}");
    }
}

#[test]
fn settings_become_flags_and_declarations() {
    let translation = of("--PORT|7000|--dir|a|--aclfile|users.acl|--maxclients|50|--threads=2");
    let translation = translation.unwrap();
    assert_eq!(translation.port, 7000);
    assert_eq!(translation.setup.acl_file.as_deref(), Some(Path::new("/data/a/users.acl")));
    assert_eq!(flags_of(&translation), ["--http-connections-max=50", "--threads=2"]);

    for (line, count, bytes_max, is_cache) in [
        ("--maxmemory|256mb", 16, 256 << 20, false),
        ("--maxmemory-policy|allkeys-lru|--maxmemory|2G|--databases|2", 2, 2_000_000_000, true),
    ] {
        let limits = of(line).unwrap().setup.declared().unwrap().limits;
        assert_eq!(limits.len(), count, "{line}");
        assert!(limits.values().all(|one| (one.bytes_max, one.is_cache) == (bytes_max, is_cache)));
    }
}

#[test]
fn refusal_names_the_setting_and_the_way_but_no_value() {
    for (line, expected) in [
        ("--replicaof|hunter2|6379", "argument 1: replicaof: a node is never the replica"),
        ("--port|1|--cluster-enabled|yes", "argument 3: cluster-enabled: form a cluster"),
        ("--maxmemory|1gb|--maxmemory-policy|volatile-ttl", "flotilla db set 1 --cache"),
        ("--maxmemory|99999999999999gb", "maxmemory: expected a size"),
        ("--rename-command|FLUSHALL|", "+@all -flushall"),
        ("--tls-port|6380", "--tls-cert"),
        ("--unixsocket|/run/hunter2", "only on TCP"),
        ("--loadmodule|/hunter2.so", "no other module"),
        ("--proto-max-bulk-len|512mb", "proto-max-bulk-len: a value can have at most 64mb"),
        ("--include|conf.d/*.conf", "wildcards are not supported"),
        ("--databases|64", "expected 1 to 16"),
        ("--bind|127.0.0.1|10.0.0.1", "one address"),
        ("--port|0", "from 1 to 65535"),
        ("--requirpass|hunter2", "requirpass: unknown setting"),
        ("--requirepass:hunter2", "expected the name of a setting"),
        ("--requirepass|hunter2|again", "requirepass: expected one value"),
        ("--requirepass \"hunter2", "a quote is not closed"),
        // Compose has replaced an empty variable.
        ("--requirepass|--appendonly|yes", "requirepass: expected one value"),
        ("--requirepass", "requirepass: expected one value"),
        ("absent.conf", "cannot read the configuration file /data/absent.conf"),
    ] {
        let error = of(line).unwrap_err();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{line}: {error}");
    }
}

#[test]
fn file_is_read_as_people_save_it_and_arguments_override_it() {
    let expected = of("--port|7000|--requirepass|a b");
    for text in [
        &b"port 7000\nrequirepass \"a b\"\n"[..],
        b"\xef\xbb\xbfport 7000  \r\n\r\n  # caf\xe9's\r\n\tRequirePass 'a b'",
    ] {
        assert_eq!(of_file(text, ""), expected);
    }
    assert_eq!(of_file("port 1\nrequirepass old", "|--port|7000|--requirepass|a b"), expected);
    assert!(of_file("\n\nslaveof a 1", "").unwrap_err().contains(", line 3: slaveof: "));

    let directory = tempfile::tempdir().unwrap();
    let read = |file| translate(&arguments(file), directory.path());
    std::fs::write(directory.path().join("a.conf"), "include b.conf\nport 2").unwrap();
    std::fs::write(directory.path().join("b.conf"), "port 1\nrequirepass x").unwrap();
    assert_eq!(read("a.conf"), read("--port|2|--requirepass|x"));
    std::fs::write(directory.path().join("b.conf"), "include a.conf").unwrap();
    assert!(read("a.conf").unwrap_err().contains("more than 8 levels"));
}

#[test]
fn each_way_to_give_a_password_keeps_all_its_characters() {
    let alphabet = Vec::from_iter("ab1 -=#\"'\\$é\t".chars());
    let mut rng = Rng::new(130);
    for _ in 0..300 {
        let length = 1 + rng.next_u64() % 8;
        let pick = |_| alphabet[rng.next_u64() as usize % alphabet.len()];
        let password = String::from_iter((0..length).map(pick));
        let mut quoted = String::new();
        for byte in password.bytes() {
            write!(quoted, "\\x{byte:02x}").unwrap();
        }
        let mut results = vec![
            of(&format!("--requirepass={password}|--save|1|1")),
            of(&format!("--requirepass \"{quoted}\"|--save|1|1")),
            of_file(format!("requirepass \"{quoted}\""), ""),
        ];
        if !password.starts_with("--") {
            results.push(of(&format!("--requirepass|{password}|--save|1|1")));
        }
        for result in results {
            assert_eq!(result.unwrap().setup.password.as_ref(), Some(&password));
        }
    }
}

#[test]
fn node_is_open_only_on_request() {
    let access = |line: &str, insecure| {
        let mut translation = of(line).unwrap();
        choose_access(&mut translation, &Settings { insecure, ..Settings::default() }).ok()?;
        Some(flags_of(&translation).contains(&"--require-credentials".to_owned()))
    };
    let open_default = "--user|default|on|nopass|~*|&*|+@all";
    for line in ["", "--requirepass|", "--user|app|on|>x|~*|+@all", open_default] {
        assert_eq!(access(line, None), None, "{line}");
        assert_eq!(access(line, Some(true)), Some(false), "{line}");
    }
    assert_eq!(access("--protected-mode|no", None), Some(false));
    for line in [
        "--requirepass|x|--protected-mode|no",
        "--user|default|off",
        &format!("{open_default}|--requirepass|x"),
    ] {
        assert_eq!(access(line, Some(true)), Some(true), "{line}");
    }
}

#[test]
fn no_port_is_wider_than_that_of_redis() {
    for (bind, http, expected) in [
        ("0.0.0.0", "0.0.0.0:7070", "0.0.0.0:7070"),
        ("0.0.0.0", "[::]:7070", "0.0.0.0:7070"),
        ("127.0.0.1 -::1", "0.0.0.0:7070", "127.0.0.1:7070"),
        ("10.0.0.1", "0.0.0.0:8000", "10.0.0.1:8000"),
        ("10.0.0.1", "127.0.0.1:7070", "127.0.0.1:7070"),
    ] {
        let mut translation = of(&format!("--bind|{bind}")).unwrap();
        let given = Some(http.to_owned());
        let settings =
            Settings { http_addr: given.clone(), peer_addr: given, ..Settings::default() };
        assert!(choose_addresses(&mut translation, &settings).is_ok());
        let flags = flags_of(&translation);
        for flag in [format!("--http-addr={expected}"), format!("--peer-addr={expected}")] {
            assert!(flags.contains(&flag), "{bind}: {flags:?}");
        }
    }
}
