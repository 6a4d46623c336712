//! Applies rules to rights, and describes rights as rules.
//!
//! `~* &* +@all` is an administrator, as in Redis. Any other user lacks the commands of
//! administrators, whatever its rules say.

use super::rule::{Rule, parse_command};
use bytes::Bytes;
use flotilla_api::printable;
use flotilla_types::{CommandRule, Rights, Space};

/// To read, to write, and of channels.
pub const PREFIXES_MAX: usize = 16;
const COMMAND_RULES_MAX: usize = 512;
const ALL: &str = "@all";

fn rule(is_allowed: bool, target: &str) -> CommandRule {
    CommandRule { is_allowed, target: target.to_owned() }
}

/// Parses rules such as `+@all -flushall`. As in Redis, they begin with no command.
///
/// # Errors
/// Names the first invalid rule.
pub fn parse_commands(text: &str) -> Result<Vec<CommandRule>, String> {
    let mut rules = vec![rule(false, ALL)];
    for word in text.split_ascii_whitespace() {
        let invalid =
            |reason| format!("invalid rule '{}': {reason}", printable::escape(word.as_bytes()));
        add_command(&mut rules, &parse_command(word.as_bytes()).map_err(invalid)?)?;
    }
    Ok(rules)
}

/// The first rule is always one for all commands.
fn add_command(rules: &mut Vec<CommandRule>, new: &CommandRule) -> Result<(), String> {
    rules.retain(|old| new.target != ALL && old.target != new.target);
    rules.push(new.clone());
    while matches!(&rules[..], [all, next, ..] if all.is_allowed == next.is_allowed) {
        rules.remove(1);
    }
    if rules.len() > COMMAND_RULES_MAX {
        return Err(format!("a user can have up to {COMMAND_RULES_MAX} rules for commands"));
    }
    Ok(())
}

fn add_prefix(prefixes: &mut Vec<Bytes>, prefix: &Bytes) -> Result<(), String> {
    if prefix.is_empty() {
        prefixes.clear();
    }
    if !prefixes.iter().any(|known| known.is_empty() || known == prefix) {
        prefixes.push(prefix.clone());
    }
    if prefixes.len() > PREFIXES_MAX {
        return Err(format!(
            "the pattern '{}*' is one too many: a user can have up to {PREFIXES_MAX} prefixes to \
             read, to write and of channels",
            printable::escape(prefix)
        ));
    }
    Ok(())
}

/// Its author probably expects a limit.
fn without_effect(prefix: &[u8], reset: &str) -> String {
    format!(
        "the pattern '{}*' has no effect after the pattern *: put '{reset}' before it",
        printable::escape(prefix)
    )
}

fn has_all(prefixes: &[Bytes]) -> bool {
    prefixes.iter().any(Bytes::is_empty)
}

fn covers(prefixes: &[Bytes], name: &Bytes) -> bool {
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}

/// The prefixes that the user may both read and write.
fn overlaps(Rights { read, write, .. }: &Rights) -> Vec<Bytes> {
    let mut both = Vec::from_iter(read.iter().chain(write).cloned());
    both.retain(|prefix| covers(read, prefix) && covers(write, prefix));
    both.sort();
    both.dedup();
    both
}

/// In Redis, a command such as `INCR` needs one pattern with both rights. Here, two prefixes would
/// add up. `granted` are the prefixes that have got both rights at once.
fn check_overlaps(rights: &Rights, mut granted: Vec<Bytes>) -> Result<(), String> {
    granted.extend(rights.read.iter().filter(|prefix| rights.write.contains(prefix)).cloned());
    let Some(prefix) = overlaps(rights).into_iter().find(|prefix| !covers(&granted, prefix)) else {
        return Ok(());
    };
    let kind = if rights.read.contains(&prefix) { "%R~" } else { "%W~" };
    let prefix = printable::escape(&prefix);
    Err(format!(
        "the pattern '{kind}{prefix}*' and another one add up to reading and writing here, but not \
         in Redis: write '~{prefix}*' to allow both"
    ))
}

fn spells_admin(rights: &Rights) -> bool {
    rights.commands == [rule(true, ALL)]
        && has_all(&rights.read)
        && has_all(&rights.write)
        && rights.channels.as_deref().is_some_and(has_all)
        && !rights.is_confined()
}

/// The same rights, spelled out. Only those of an administrator then spell one.
fn spelled(rights: &Rights) -> Rights {
    let mut spelled = Rights { is_admin: false, ..rights.clone() };
    // One rule allows both to publish and to subscribe.
    spelled.channels.get_or_insert_with(|| overlaps(rights));
    if rights.is_admin {
        spelled.read = vec![Bytes::new()];
        spelled.write = vec![Bytes::new()];
        spelled.channels = Some(vec![Bytes::new()]);
        spelled.commands = vec![rule(true, ALL)];
    } else if rights.commands.is_empty() || spells_admin(&spelled) {
        spelled.commands = vec![rule(true, ALL), rule(false, "@admin")];
    }
    spelled
}

/// Ignores the rules for passwords. `None` is a new user, who may do nothing.
///
/// # Errors
/// If a pattern has no effect or too much, or the result would be too large.
pub fn apply(old: Option<&Rights>, rules: &[Rule]) -> Result<Rights, String> {
    let nothing = Rights {
        commands: vec![rule(false, ALL)],
        channels: Some(Vec::new()),
        ..Rights::default()
    };
    let old = old.unwrap_or(&nothing);
    if rules.iter().all(Rule::is_for_login) {
        return Ok(old.clone());
    }
    let mut rights = spelled(old);
    let mut granted = overlaps(&rights);
    for rule in rules {
        match rule {
            Rule::Keys { prefix, may_read, may_write }
                if !(prefix.is_empty() && *may_read && *may_write)
                    && has_all(&rights.read)
                    && has_all(&rights.write) =>
            {
                return Err(without_effect(prefix, "resetkeys"));
            }
            Rule::Channels { prefix }
                if !prefix.is_empty() && rights.channels.as_deref().is_some_and(has_all) =>
            {
                return Err(without_effect(prefix, "resetchannels"));
            }
            Rule::Keys { prefix, may_read, may_write } => {
                if *may_read && *may_write {
                    granted.push(prefix.clone());
                }
                if *may_read {
                    add_prefix(&mut rights.read, prefix)?;
                }
                if *may_write {
                    add_prefix(&mut rights.write, prefix)?;
                }
            }
            Rule::ResetKeys => {
                granted.clear();
                rights.read.clear();
                rights.write.clear();
            }
            Rule::Channels { prefix } => {
                add_prefix(rights.channels.get_or_insert_default(), prefix)?;
            }
            Rule::ResetChannels => rights.channels = Some(Vec::new()),
            Rule::Command(command) => add_command(&mut rights.commands, command)?,
            Rule::Databases(databases) => rights.databases = *databases,
            Rule::On
            | Rule::Off
            | Rule::AddPassword(_)
            | Rule::RemovePassword(_)
            | Rule::ResetPasswords
            | Rule::NoPassword => {}
        }
    }
    check_overlaps(&rights, granted)?;
    if spells_admin(&rights) {
        return Ok(Rights { is_beyond_quota: old.is_beyond_quota, ..Rights::ADMIN });
    }
    rights.is_beyond_quota &= !rights.write.is_empty();
    Ok(rights)
}

/// Rights as rules, each part with spaces between them.
#[derive(Debug, PartialEq, Eq)]
pub struct Description {
    pub keys: String,
    pub channels: String,
    pub commands: String,
    /// Empty if the user has all.
    pub databases: String,
}

impl Description {
    pub fn of(rights: &Rights) -> Description {
        let Rights { read, write, commands, channels, databases, .. } = spelled(rights);
        let readable = read
            .iter()
            .map(|prefix| pattern(if covers(&write, prefix) { "~" } else { "%R~" }, prefix));
        let only_writable = write.iter().filter(|prefix| !read.contains(prefix));
        let keys =
            readable
                .chain(only_writable.map(|prefix| {
                    pattern(if covers(&read, prefix) { "~" } else { "%W~" }, prefix)
                }));
        let channels = channels.iter().flatten().map(|prefix| pattern("&", prefix));
        let own = Space::databases().filter(|space| databases.contains(*space));
        let numbers = Vec::from_iter(own.map(|space| space.number().to_string())).join(",");
        Description {
            keys: Vec::from_iter(keys).join(" "),
            channels: Vec::from_iter(channels).join(" "),
            commands: Vec::from_iter(commands.iter().map(CommandRule::to_string)).join(" "),
            databases: if rights.is_confined() { format!("db={numbers}") } else { String::new() },
        }
    }

    /// All rules, as in `ACL LIST`.
    pub fn line(&self) -> String {
        let reset = if self.channels == "&*" { "" } else { "resetchannels" };
        let parts = [&self.keys, reset, &self.channels, &self.databases, &self.commands];
        Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join(" ")
    }
}

/// A prefix of `flotilla user` may have any character, which must not become a wildcard or a rule.
fn pattern(kind: &str, prefix: &[u8]) -> String {
    let mut text = kind.to_owned();
    for character in String::from_utf8_lossy(prefix).chars() {
        match character {
            '*' | '?' | '[' | '\\' => text.extend(['\\', character]),
            _ if character == ' ' || character.is_control() => {
                text += &format!("\\x{:02x}", u32::from(character));
            }
            _ => text.push(character),
        }
    }
    text + "*"
}
