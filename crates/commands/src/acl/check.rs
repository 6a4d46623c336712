//! Whether the rules of a user allow a command.

use crate::arguments::is;
use crate::{Command, Flags};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::{KeyAccess, Rights};

const READ: &[KeyAccess] = &[KeyAccess::Read];
const WRITE: &[KeyAccess] = &[KeyAccess::Write];
const BOTH: &[KeyAccess] = &[KeyAccess::Read, KeyAccess::Write];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Denial {
    Command,
    Key,
}

impl Denial {
    /// The text of the error reply.
    pub fn describe(self, user: &str, command: &Command) -> String {
        match self {
            Denial::Command => {
                format!(
                    "NOPERM User {user} has no permissions to run the '{}' command",
                    command.name
                )
            }
            Denial::Key => "NOPERM No permissions to access a key".to_owned(),
        }
    }

    pub(crate) fn reply(self, user: &[u8], command: &Command) -> Value {
        Value::Error(self.describe(&String::from_utf8_lossy(user), command))
    }
}

/// The commands that the rules allow in vain, because only administrators may run them.
pub fn lacked_commands(rights: &Rights) -> Vec<&'static str> {
    let is_lacked = |command: &&Command| {
        !rights.is_admin && command.has(Flags::ADMIN) && command.is_allowed_by(rights)
    };
    let containers = Command::all().filter(is_lacked).filter_map(|one| one.name.split('|').next());
    let mut names = Vec::from_iter(containers);
    names.dedup();
    names
}

impl Command {
    /// Whether the rules for commands allow it. Its keys may need further rights.
    #[inline]
    pub fn is_allowed_by(&self, rights: &Rights) -> bool {
        rights.commands.is_empty()
            || self.has(Flags::NO_AUTH)
            || (rights.commands.iter())
                .rfind(|rule| self.is_covered_by(&rule.target))
                .is_some_and(|rule| rule.is_allowed)
    }

    /// Each use of a key is checked anyway. But Redis refuses a command for the keys that it names,
    /// even if it would not use them, and users with rules rely on that.
    #[inline]
    pub fn check_rules(&self, rights: &Rights, words: &[Bytes]) -> Result<(), Denial> {
        if rights.commands.is_empty() { Ok(()) } else { self.check_present_rules(rights, words) }
    }

    fn check_present_rules(&self, rights: &Rights, words: &[Bytes]) -> Result<(), Denial> {
        if !self.is_allowed_by(rights) {
            return Err(Denial::Command);
        }
        if self.has(Flags::PUBSUB | Flags::WATCH) {
            return Ok(());
        }
        let (first, others) = self.needed_access(words);
        let allows_keys = self.keys(words).enumerate().all(|(place, key)| {
            let needed = if place == 0 { first } else { others };
            needed.iter().all(|access| rights.allows_name(*access, key))
        });
        let may_read_any = || rights.read.iter().any(Bytes::is_empty);
        let has_patterns = self.has(Flags::KEY_PATTERNS)
            && words[2..].windows(2).any(|pair| {
                is(&pair[0], "get") && pair[1] != "#"
                    || is(&pair[0], "by") && pair[1].contains(&b'*')
            });
        if allows_keys && (!has_patterns || may_read_any()) { Ok(()) } else { Err(Denial::Key) }
    }

    fn is_covered_by(&self, target: &str) -> bool {
        match target.strip_prefix('@') {
            Some("all") => true,
            Some(category) => self.has_category(category),
            None => (self.name.strip_prefix(target))
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('|')),
        }
    }

    /// For its first key, and for the others.
    fn needed_access(&self, words: &[Bytes]) -> (&'static [KeyAccess], &'static [KeyAccess]) {
        let has_option = |name| words.iter().skip(3).any(|word| is(word, name));
        match self.name {
            _ if self.is_read_only() => (READ, READ),
            "set" if has_option("get") => (BOTH, BOTH),
            "delex" if words.len() > 2 => (BOTH, BOTH),
            "rename" | "renamenx" | "smove" | "lmove" | "rpoplpush" | "blmove" | "brpoplpush" => {
                (BOTH, WRITE)
            }
            "copy" | "sort" | "georadius" | "georadiusbymember" => (READ, WRITE),
            "sunionstore" | "sinterstore" | "sdiffstore" | "zrangestore" | "zunionstore"
            | "zinterstore" | "zdiffstore" | "bitop" | "geosearchstore" => (WRITE, READ),
            "pfmerge" => (BOTH, READ),
            "append" | "del" | "delex" | "expire" | "expireat" | "geoadd" | "hdel" | "hexpire"
            | "hexpireat" | "hmset" | "hpersist" | "hpexpire" | "hpexpireat" | "hset"
            | "hsetex" | "hsetnx" | "linsert" | "lpush" | "lpushx" | "lrem" | "lset" | "ltrim"
            | "mset" | "msetex" | "msetnx" | "persist" | "pexpire" | "pexpireat" | "pfadd"
            | "psetex" | "rpush" | "rpushx" | "sadd" | "set" | "setex" | "setnx" | "setrange"
            | "srem" | "unlink" | "xack" | "xackdel" | "xadd" | "xdel" | "xdelex" | "xsetid"
            | "xtrim" | "zadd" | "zrem" | "zremrangebylex" | "zremrangebyrank"
            | "zremrangebyscore" => (WRITE, WRITE),
            _ => (BOTH, BOTH),
        }
    }
}
