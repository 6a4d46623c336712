//! Help, exit codes of usage errors, and settings.

use super::{binary, flotilla};
use std::process::Command;

#[test]
fn help_prints_manuals_and_completions() {
    let (code, text, _) = flotilla(&["help", "cluster", "shards"]);
    assert!(code == 0 && text.contains("Usage: flotilla cluster shards"), "{text}");
    assert!(flotilla(&["help", "put", "--man"]).1.contains(".TH flotilla-put 1"));
    let dir = tempfile::tempdir().expect("a temporary directory");
    assert_eq!(flotilla(&["help", "--man-dir", &dir.path().display().to_string()]).0, 0);
    assert!(dir.path().join("flotilla-import.1").exists());
    for shell in ["bash", "zsh", "fish"] {
        let (code, script, _) = flotilla(&["completions", shell]);
        assert!(code == 0 && script.contains("only-absent"), "{shell}");
    }
    assert_eq!(flotilla(&["help", "no-such-command"]).0, 2);
}

#[test]
fn usage_errors_exit_with_2_and_one_line() {
    for arguments in
        [&["cluster", "split"][..], &["get", ""], &["serve", "--data-dir", "/x", "--replicas", "2"]]
    {
        let (code, out, error) = flotilla(arguments);
        assert_eq!(
            (code, out.as_str(), error.lines().count()),
            (2, "", 1),
            "{arguments:?}: {error}"
        );
    }
    let (code, _, error) =
        flotilla(&["serve", "--data-dir", "/x", "--join", "https://127.0.0.1:1"]);
    assert!(code == 2 && error.contains("flotilla cluster join-token"), "{code} {error}");
}

#[test]
fn flags_of_redis_for_users_name_the_command_that_replaces_them() {
    for (arguments, command) in [
        (&["serve", "--requirepass", "hunter2"][..], "user create default --admin --password"),
        (&["serve", "--requirepass=hunter2"], "user create default --admin --password"),
        (&["serve", "--aclfile", "users.acl"], "user import FILE"),
    ] {
        let (code, _, error) = flotilla(arguments);
        assert!(code == 2 && error.contains(command) && !error.contains("hunter2"), "{error}");
    }
}

#[test]
fn misspelled_commands_and_settings_are_reported() {
    for (arguments, expected) in [
        (&["exprt"][..], "'export'"),
        (&["cluster", "stats"], "'status'"),
        (&["cluster", "rebalance", "limit", "fast"], "such as 10MiB"),
    ] {
        let (code, _, error) = flotilla(arguments);
        assert!(code == 2 && error.contains(expected), "{code} {error}");
    }

    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = dir.path().join("flotilla.toml");
    std::fs::write(&file, "data-dir = \"/x\"\nshards = many\n").expect("written");
    let (code, _, error) = flotilla(&["serve", "--config", &file.display().to_string()]);
    assert!(code == 2 && error.contains("line 2"), "{code} {error}");

    let error_with = |name: &str, value: &str, arguments: &[&str]| {
        let output = Command::new(binary())
            .args(arguments)
            .env(name, value)
            .output()
            .expect("the binary runs");
        String::from_utf8(output.stderr).expect("text")
    };
    let serve = ["serve", "--data-dir", "/x", "--replicas", "2"];
    assert!(error_with("FLOTILLA_SHARD", "8", &serve).contains("FLOTILLA_SHARD is unknown"));
    assert!(
        !error_with("FLOTILLA_SERVICE_HOST", "10.0.0.1", &serve).contains("unknown"),
        "Kubernetes sets this variable"
    );
    for (value, expected) in [("1", "--replicas"), ("false", "--replicas"), ("maybe", "--insecure")]
    {
        assert!(error_with("FLOTILLA_INSECURE", value, &serve).contains(expected), "{value}");
    }
}

#[test]
fn flags_override_environment_and_file() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = dir.path().join("flotilla.toml");
    // All zones are invalid. The error names the one that was used.
    std::fs::write(&file, "data-dir = \"/x\"\nzone = \"of file\"\n").expect("written");
    let error_with = |environment: Option<&str>, flag: Option<&str>| {
        let mut command = Command::new(binary());
        command
            .args(["serve", "--config"])
            .arg(&file)
            .args(flag.into_iter().flat_map(|zone| ["--zone", zone]));
        command.envs(environment.map(|zone| ("FLOTILLA_ZONE", zone)));
        String::from_utf8(command.output().expect("the binary runs").stderr).expect("text")
    };
    assert!(error_with(None, None).contains("of file"));
    assert!(error_with(Some("of environment"), None).contains("of environment"));
    assert!(error_with(Some("of environment"), Some("of flag")).contains("of flag"));
}
