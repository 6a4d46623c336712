//! Recognizes the plain gets and sets, which connections pack without parsing them into a plan.

use crate::arguments::is;
use crate::{Command, Limits};
use flotilla_types::{KEY_BYTES_MAX, parse_integer};
use std::time::Duration;

/// A valid `GET`, or a `SET`, `SETEX` or `PSETEX` with no option but a relative time to live. Its
/// key is its second word.
#[derive(Clone, Copy)]
pub struct Plain {
    pub command: &'static Command,
    /// `None` for a get.
    pub put: Option<PlainPut>,
}

#[derive(Clone, Copy)]
pub struct PlainPut {
    /// The position of the value among the words.
    pub value_at: usize,
    pub ttl: Option<Duration>,
}

impl Plain {
    pub const WORDS_MAX: usize = 5;

    /// `None` for every other command, and for one whose reply is an error.
    #[inline]
    pub fn of(words: &[&[u8]], limits: Limits) -> Option<Plain> {
        let [name, key, rest @ ..] = words else { return None };
        let put_for = |value_at, time: &[u8], unit_ms: i64| {
            let ms = parse_integer(time).filter(|time| *time > 0)?.checked_mul(unit_ms)?;
            ms.checked_add_unsigned(limits.now.0)?;
            Some(PlainPut { value_at, ttl: Some(Duration::from_millis(ms as u64)) })
        };
        let put = match rest {
            [] if is(name, "get") => None,
            [_] if is(name, "set") => Some(PlainPut { value_at: 2, ttl: None }),
            [_, unit, time] if is(name, "set") && is(unit, "ex") => Some(put_for(2, time, 1000)?),
            [_, unit, time] if is(name, "set") && is(unit, "px") => Some(put_for(2, time, 1)?),
            [time, _] if is(name, "setex") => Some(put_for(3, time, 1000)?),
            [time, _] if is(name, "psetex") => Some(put_for(3, time, 1)?),
            _ => return None,
        };
        let is_valid = (1..=KEY_BYTES_MAX).contains(&key.len())
            && put.is_none_or(|put| words[put.value_at].len() <= limits.value_bytes_max);
        if !is_valid {
            return None;
        }
        Some(Plain { command: Command::named(name)?, put })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Parsed, Plan, Shape};
    use bytes::Bytes;
    use flotilla_types::{Change, Key, Mutation, Operation, Space, Timestamp, Ttl};

    fn plan_of(plain: Plain, words: &[Bytes]) -> Parsed {
        let key = Key::new(words[1].clone()).unwrap();
        let (operation, shape) = match plain.put {
            None => (Operation::Get(key), Shape::Value),
            Some(PlainPut { value_at, ttl }) => {
                let change = Change::Put { value: words[value_at].clone(), ttl: ttl.map(Ttl::For) };
                (Operation::Write(Mutation::new(key, change)), Shape::Stored)
            }
        };
        Parsed::Keys(Plan { operations: vec![operation], shape })
    }

    #[test]
    fn plain_command_has_the_plan_that_its_parser_makes() {
        let limits = Limits {
            value_bytes_max: 19,
            now: Timestamp(1 << 40),
            access: crate::ValueAccess::Ranges,
        };
        let long = "k".repeat(KEY_BYTES_MAX + 1);
        let times = ["0", "-1", "7", "07", "9223372036854775", "9223372036854775807"];
        let arguments = [&["", "k", &long, "EX", "px", "EXAT", "NX", "GET"][..], &times].concat();
        let mut lines =
            Vec::from(["get", "SET", "setEX", "PSETEX", "GETEX"].map(|name| vec![name]));
        let mut plain_commands = std::collections::BTreeSet::new();
        while let Some(line) = lines.pop() {
            let slices = Vec::from_iter(line.iter().map(|word| word.as_bytes()));
            if let Some(plain) = Plain::of(&slices, limits) {
                let words = Vec::from_iter(slices.iter().copied().map(Bytes::copy_from_slice));
                assert!(Command::lookup(&words).is_ok_and(|found| found == plain.command));
                let parsed = plain.command.parse(&words, limits, Space::DEFAULT);
                assert!(parsed == plan_of(plain, &words), "{line:?}");
                plain_commands.insert((plain.command.name, line.len()));
            }
            if line.len() < Plain::WORDS_MAX {
                lines.extend(arguments.iter().map(|word| [&line[..], &[word]].concat()));
            }
        }
        let expected = [("get", 2), ("psetex", 4), ("set", 3), ("set", 5), ("setex", 4)];
        assert_eq!(plain_commands, expected.into());
    }
}
