//! Settings from flags, variables and files, as users write them.

use super::binary;
use flotilla_api::Token;
use std::net::TcpListener;
use std::process::Command;

/// The port is taken, so valid settings end with this error.
const ACCEPTED: &str = "in use by another process";
const KEY_LINE: &str = "c2VjcmV0IGJ5dGVz";

fn token() -> String {
    Token::for_join(b"authority", 1, [1; 24]).as_str().to_owned()
}

fn key() -> String {
    format!("-----BEGIN PRIVATE KEY-----\n{KEY_LINE}\n-----END PRIVATE KEY-----\n")
}

/// Runs `serve` beside a file named `file`. Words in capitals are variables.
#[track_caller]
fn assert_prints(file: impl AsRef<[u8]>, words: &[&str], expected: &str) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    std::fs::write(dir.path().join("file"), file).expect("written");
    let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = taken.local_addr().expect("bound").to_string();
    let mut command = Command::new(binary());
    command.args(["serve", "--data-dir=data", "--http-addr", &address]);
    command.current_dir(dir.path()).env_clear();
    for word in words {
        match word.split_once('=') {
            Some((name, value)) if name.starts_with("FLOTILLA_") => command.env(name, value),
            _ => command.arg(word),
        };
    }
    let output = command.output().expect("the binary runs");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
    assert!(text.contains(expected), "{expected:?} is not in {text:?}");
    assert!(!text.contains(&token()[3..]) && !text.contains(KEY_LINE), "{text}");
    assert!(!text.contains(|c: char| c.is_control() && c != '\n'), "{text:?}");
}

#[test]
fn rules_apply_to_the_merged_settings() {
    assert_prints("tls-cert = 'c'", &["--config=file"], "--tls-cert needs --tls-key");
    assert_prints("tls-key = 'k'", &["--config=file"], "--tls-key needs --tls-cert");
    assert_prints("", &["--tls-cert=c"], "--tls-cert needs --tls-key");
    assert_prints("tls-cert = 'c'", &["--config=file", "--tls-key=k"], ACCEPTED);
    assert_prints("tls-key = 'k'", &["--config=file", "FLOTILLA_TLS_CERT=c"], ACCEPTED);
    assert_prints(token(), &["--join-token=@file"], "--join-token needs --join");
}

#[test]
fn files_are_read_in_utf8_and_in_marked_utf16() {
    let utf8: fn(&str) -> Vec<u8> = |text| text.into();
    let utf16le = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let utf16be = |text: &str| text.encode_utf16().flat_map(u16::to_be_bytes).collect();
    let utf32 = |text: &str| text.chars().flat_map(|c| u32::from(c).to_le_bytes()).collect();
    let mark = "\u{feff}";
    for (encode, mark) in [(utf8, ""), (utf8, mark), (utf16le, mark), (utf16be, mark)] {
        let settings = encode(&format!("{mark}zone = 'Zürich'\r\n"));
        assert_prints(settings, &["--config=file"], "invalid --zone \"Zürich\"");
        let token = encode(&format!("{mark}{}\r\n", token()));
        assert_prints(token, &["--join=127.0.0.1:1", "--join-token=@file"], ACCEPTED);
    }
    let refused: [Vec<u8>; 2] = [utf16le("zone = 'a'"), utf32("\u{feff}zone = 'a'")];
    for file in refused {
        assert_prints(&file, &["--config=file"], "file: line 1 has a NUL");
        assert_prints(&file, &["--join-token=@file"], "file: line 1 has a NUL");
    }
    assert_prints(b"\n# Z\xfcrich", &["--config=file"], "file: line 2 is not UTF-8");
    assert_prints(vec![b'#'; 2 << 20], &["--config=file"], "larger than 1 MiB");
}

#[test]
fn error_in_the_file_names_its_cause_but_no_secret() {
    for (file, expected) in [
        ("\njoin-token = TOKEN", "line 2, join-token: expected text in quotes"),
        ("join_token = 'TOKEN'", "line 1: unknown setting `join_token`: write `join-token`"),
        ("join-token = \"TOKEN", "line 1, join-token: "),
        ("shards = 'TOKEN'", "expected a positive integer"),
        ("insecure = 'yes'", "expected true or false"),
        ("join = 5", "line 1, join: expected a string or a list"),
        ("\"a\\u001b[2J\" = 1", "unknown setting"),
        ("name = \x1b[2J", "line 1, name: "),
        ("advertise-http = \"a\\u001b:1\"", "invalid --advertise-http"),
        ("```toml\nname = 'a'\n```", "line 1: remove this Markdown"),
        ("name =\u{a0}'a'", "line 1, name: replace the no-break"),
        ("name =\u{200b}'a'", "remove the invisible character"),
        ("data–dir = 'a'", "replace the dash"),
        (r#"name = "C:\Users\a""#, "into single quotes"),
        ("name = “a”", "line 1, name: replace the curly quotes"),
        ("TOKEN", "it contains a token"),
        (&key(), "it contains a key"),
        ("join-token: TOKEN", "it is YAML"),
        ("# Redis\nbind 127.0.0.1 -::1\nport 6379", "a configuration of Redis"),
        ("{\"join-token\": \"TOKEN\"}", "it is JSON"),
        ("FLOTILLA_JOIN_TOKEN=TOKEN", "environment variables"),
    ] {
        assert_prints(file.replace("TOKEN", &token()), &["--config=file"], expected);
    }
}

#[test]
fn misplaced_secret_is_not_repeated() {
    for (flag, expected) in [
        ("--join=TOKEN", "a token belongs in --join-token"),
        ("--join=https://TOKEN@127.0.0.1:1", "a token belongs in --join-token"),
        ("--peer-addr=TOKEN", "a token belongs in --join-token"),
        ("--join-token=@TOKEN", "pass the token itself without @"),
        ("--join-token='TOKEN'", "remove the text around the token"),
        ("--join-token=@file", "it is a key"),
        ("--config=TOKEN", "pass the path of a file"),
        ("--log-level=TOKEN", "invalid level"),
    ] {
        assert_prints(key(), &[&flag.replace("TOKEN", &token())], expected);
    }
    assert_prints("", &["--help", &format!("FLOTILLA_TLS_KEY={}", key())], "FLOTILLA_TLS_KEY");
}

#[test]
fn cluster_secret_is_checked_and_never_printed() {
    assert_prints("", &["--cluster-secret", KEY_LINE], "at least 32 random characters");
    assert_prints("", &[&format!("--cluster-secret=@{KEY_LINE}")], "cannot read the file");
    assert_prints("", &["--cluster-secret", &format!("{}file", "./".repeat(16))], "write @FILE");
    let join = "--join=https://127.0.0.1:1";
    assert_prints(KEY_LINE.repeat(2), &["--cluster-secret=@file", join], ACCEPTED);
}

#[test]
fn first_users_are_checked_and_never_printed() {
    let own = format!("ft_own_{}", KEY_LINE.repeat(3));
    for (users, expected) in [
        (own.clone(), "entry 1: expected NAME:ROLE:TOKEN"),
        (format!("a b:data:{own}"), "expected a name"),
        (format!("app:{own}:data"), "expected the role"),
        (format!("app:data:{KEY_LINE}"), "expected a token of ft_own_"),
        (format!("app:data:{}", token()), "expected a token of ft_own_"),
        (format!("a:data:{own},b:admin:@file"), "entry 2: an earlier entry has the same"),
        (format!("a:data:{own}0, b:admin:@file"), ACCEPTED),
        (format!("a:data:{own}0\r\nb:admin:@file,"), ACCEPTED),
        ("@file".to_owned(), "only a token can be in a file"),
    ] {
        assert_prints(format!("{own}\n"), &["--first-users", &users], expected);
    }
}
