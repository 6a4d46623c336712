//! Recognizes a text with one Redis command per line. `BinaryFormat` recognizes commands in RESP.

use flotilla_api::text::BinaryFormat;

/// The commands with which a dump or a script of sample data begins.
const COMMANDS: &str = "SELECT FLUSHDB FLUSHALL MULTI DEL UNLINK SET SETEX PSETEX SETNX MSET HSET \
                        HMSET RPUSH LPUSH SADD ZADD XADD GEOADD PFADD SETBIT INCR INCRBY EXPIRE \
                        RESTORE JSON.SET FT.CREATE";

/// A table may start with such a word too, so this only decides about messages.
pub(super) fn starts_with_command(text: &str) -> bool {
    let mut lines = text.split(['\r', '\n']).map(str::trim);
    let first = lines.find(|line| !line.is_empty() && !line.starts_with('#')).unwrap_or_default();
    let word = first.split(' ').next().unwrap_or_default().trim_matches('"');
    COMMANDS.split(' ').any(|command| command.eq_ignore_ascii_case(word))
}

pub(super) fn advice() -> String {
    format!("it looks like Redis commands: {}", BinaryFormat::RedisCommands.next_step())
}
