//! The rules that every row of the table follows.

use super::{Action, Command, Flags};
use std::assert_matches;

#[test]
fn flags_have_the_flags_that_they_depend_on() {
    let rules = [
        (Flags::REMOVES_ITEMS | Flags::DENY_OOM, Flags::WRITE),
        (Flags::OPTIONAL_STORE | Flags::FLUSH, Flags::WRITE),
        (Flags::BLOCKING, Flags::TAKES_ITEMS | Flags::READ_ONLY),
        (Flags::EXEC | Flags::WATCH, Flags::SKIPS_QUEUE),
        (Flags::PUBLISH, Flags::PUBSUB),
        (Flags::PING, Flags::WHILE_SUBSCRIBED),
        (Flags::RUNS_SCRIPT | Flags::LOADS_SCRIPT, Flags::SCRIPTING),
        (Flags::BY_SHA, Flags::RUNS_SCRIPT),
    ];
    for (flags, needed) in rules {
        for command in Command::all().filter(|command| command.has(flags)) {
            assert!(command.has(needed), "{} needs one of {needed:?}", command.name);
        }
    }
}

#[test]
fn no_row_has_conflicting_flags() {
    let conflicts = [
        Flags::WRITE | Flags::READ_ONLY | Flags::ADMIN | Flags::NO_AUTH,
        Flags::POP | Flags::MOVE | Flags::REMOVE,
        Flags::SKIPS_QUEUE | Flags::NO_MULTI,
    ];
    for command in Command::all() {
        assert_eq!(command.listed_flags.len(), command.flags.iter().count(), "{}", command.name);
        for conflict in conflicts {
            assert!((command.flags & conflict).iter().count() <= 1, "{}", command.name);
        }
    }
}

#[test]
fn flags_match_the_rest_of_the_row() {
    for command in Command::all() {
        let Command { name, group, .. } = *command;
        assert_eq!(command.has(Flags::BLOCKING), command.wait.is_some(), "{name}");
        assert_eq!(command.has(Flags::CONTAINER), command.subcommands().count() > 0, "{name}");
        assert_eq!(command.has(Flags::HELP), name.ends_with("|help"), "{name}");
        assert_eq!(command.has(Flags::SCRIPTING), group == "scripting", "{name}");
        if matches!(group, "server" | "cluster") {
            assert!(command.has(Flags::VERBOSE), "{name}");
        }
        if name.contains("pop") {
            assert!(command.has(Flags::TAKES_ITEMS), "{name}");
        }
        if command.has(Flags::NO_AUTH) {
            assert_eq!(group, "connection", "{name}");
        }
        if command.has(Flags::BLOCKING | Flags::REMOVES_ITEMS) {
            assert_matches!(command.action, Action::Run(_), "{name}");
        }
    }
}
