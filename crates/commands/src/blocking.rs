//! The keys and the timeout of a blocking command. Within a call, such a command never blocks: it
//! answers null, and the client's node tries it again later.

use crate::families::collection::pop::parse_timeout;
use crate::families::stream::StreamRead;
use crate::{Command, Invocation, Limits};
use bytes::Bytes;
use flotilla_types::{Key, Space, ValueType};
use std::time::Duration;

/// A longer timeout never ends, so that no deadline overflows.
const TIMEOUT_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blocking {
    /// In the order of their priority.
    pub keys: Vec<Key>,
    pub awaited: Awaited,
    pub timeout: Option<Duration>,
}

/// The kind of data that a command waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Awaited {
    List,
    SortedSet,
    Stream,
    StreamGroup,
}

/// How a command blocks, as its row declares it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wait {
    awaited: Awaited,
    timeout: Timeout,
    is_first_key_only: bool,
}

/// Where a command has its timeout.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Timeout {
    /// In seconds.
    FirstArgument,
    /// In seconds.
    LastArgument,
    /// In milliseconds. A read of streams blocks only with this option.
    BlockOption,
}

impl Wait {
    pub(crate) const fn on_any_key(awaited: Awaited, timeout: Timeout) -> Wait {
        Wait { awaited, timeout, is_first_key_only: false }
    }

    /// For a command whose other key is a destination.
    pub(crate) const fn on_first_key(awaited: Awaited, timeout: Timeout) -> Wait {
        Wait { awaited, timeout, is_first_key_only: true }
    }
}

impl Blocking {
    /// Each key needs a watch.
    pub const KEYS_MAX: usize = 1_000;

    /// `None` if the command does not block. That includes invalid arguments, whose error comes
    /// from running the command.
    pub fn parse(
        command: &Command,
        words: &[Bytes],
        limits: Limits,
        space: Space,
    ) -> Option<Blocking> {
        let Wait { awaited, timeout, is_first_key_only } = command.wait?;
        let arguments = command.arguments(words, limits, space);
        let seconds = |word: &Bytes| parse_timeout(&arguments, word).ok();
        let block_option = || {
            let ms = StreamRead::parse(command.name, arguments.words).ok()?.block_ms?;
            Some((ms > 0).then_some(Duration::from_millis(ms)))
        };
        let timeout = match timeout {
            Timeout::FirstArgument => seconds(arguments.words.first()?)?,
            Timeout::LastArgument => seconds(arguments.words.last()?)?,
            Timeout::BlockOption => block_option()?,
        };
        let keys = command.keys(words).map(|word| arguments.key_of(word).ok());
        let mut keys: Vec<Key> = keys.collect::<Option<_>>()?;
        if is_first_key_only {
            keys.truncate(1);
        }
        Some(Blocking { keys, awaited, timeout: timeout.filter(|timeout| *timeout <= TIMEOUT_MAX) })
    }

    /// The command that this was parsed from, with only the keys at `indexes`, which ascend.
    pub fn narrow(&self, invocation: &Invocation, indexes: &[usize]) -> Invocation {
        // Only its first try shows whether a command is valid, and so has one of the shapes below.
        if indexes.len() == self.keys.len() {
            return invocation.clone();
        }
        let Invocation { command, words } = invocation;
        let count = self.keys.len();
        let chosen = |first: usize| indexes.iter().map(move |index| words[first + index].clone());
        let mut narrow = Vec::new();
        match command.wait.expect("the command blocks").timeout {
            // name key... rest
            Timeout::LastArgument => {
                narrow.push(words[0].clone());
                narrow.extend(chosen(1));
                narrow.extend_from_slice(&words[1 + count..]);
            }
            // name timeout numkeys key... rest
            Timeout::FirstArgument => {
                narrow.extend_from_slice(&words[..2]);
                narrow.push(indexes.len().to_string().into());
                narrow.extend(chosen(3));
                narrow.extend_from_slice(&words[3 + count..]);
            }
            // name option... key... id...
            Timeout::BlockOption => {
                let first = words.len() - 2 * count;
                narrow.extend_from_slice(&words[..first]);
                narrow.extend(chosen(first));
                narrow.extend(chosen(first + count));
            }
        }
        Invocation { command, words: narrow }
    }
}

impl Awaited {
    /// Whether the command removes elements from its key. Readers of a stream do not.
    pub fn is_element(self) -> bool {
        self.length_command().is_some()
    }

    /// The command that counts those elements.
    pub fn length_command(self) -> Option<&'static str> {
        match self {
            Awaited::List => Some("llen"),
            Awaited::SortedSet => Some("zcard"),
            Awaited::Stream | Awaited::StreamGroup => None,
        }
    }

    /// Whether the command is tried after its key was written with this type, or removed.
    pub fn is_woken_by(self, value_type: Option<ValueType>) -> bool {
        match self {
            Awaited::List => value_type == Some(ValueType::List),
            Awaited::SortedSet => value_type == Some(ValueType::SortedSet),
            Awaited::Stream => value_type == Some(ValueType::Stream),
            // It fails if its group no longer exists.
            Awaited::StreamGroup => true,
        }
    }
}
