//! A parsed command, and the parsers of the commands without keys.

use super::plan::refusal_reply;
use super::{Pattern, Plan, Protocol, Shape, Value};
use bytes::Bytes;
use flotilla_types::{
    Key, Operation, SLOT_COUNT, Slot, Timestamp, Transaction, WriteRefusal, parse_integer,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    /// The reply is known already.
    Reply(Value),
    Keys(Plan),
    /// Puts that happen only if all their keys are absent.
    SetIfAbsent(Vec<Operation>),
    /// Reads the heads of the keys to watch.
    Watch(Vec<Operation>),
    Exec,
    Keyspace(KeyspaceCall),
    Connection(ConnectionCall),
    Server(ServerCall),
}

/// It concerns many shards, and is not atomic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyspaceCall {
    Keys(Pattern),
    Scan { cursor: u64, pattern: Pattern, count: u64 },
    RandomKey,
    Count,
    CountInSlot(Slot),
    Flush,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConnectionCall {
    Hello { protocol: Option<Protocol>, credentials: Option<Credentials>, name: Option<String> },
    Auth(Credentials),
    Quit,
    Reset,
    Multi,
    Discard,
    Unwatch,
    Id,
    Info,
    GetName,
    SetName(String),
    SetLibrary(String),
    SetLibraryVersion(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    pub user: Option<Bytes>,
    pub token: Bytes,
}

/// It describes the node or the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerCall {
    /// With the names of sections.
    Info(Vec<Bytes>),
    Config(Vec<Pattern>),
    Time,
    Wait,
    Slots,
    Shards,
    Nodes,
    ClusterInfo,
    MyId,
}

/// What the checks of arguments depend on.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub value_bytes_max: usize,
    /// A time to live must not overflow from now.
    pub now: Timestamp,
}

/// The arguments after the name of a command. Their number matches its arity.
pub(super) struct Arguments<'a> {
    pub(super) name: &'static str,
    pub(super) words: &'a [Bytes],
    pub(super) limits: Limits,
}

/// The error is the reply.
pub(super) type Parsed = Result<Call, Value>;

const NAME_BYTES_MAX: usize = 1024;
/// Of `INFO`, `CONFIG GET` and `COMMAND`. Further ones are ignored.
pub(super) const NAMES_MAX: usize = 128;

impl Call {
    pub fn operations(&self) -> &[Operation] {
        match self {
            Call::Keys(Plan { operations, .. })
            | Call::SetIfAbsent(operations)
            | Call::Watch(operations) => operations,
            _ => &[],
        }
    }
}

impl Arguments<'_> {
    pub(super) fn key(&self) -> Result<Key, Value> {
        key(&self.words[0])
    }

    pub(super) fn value(&self, word: &Bytes) -> Result<Bytes, Value> {
        match self.limits.value_bytes_max {
            limit if word.len() > limit => Err(Value::error(format_args!(
                "the value has {} bytes: the limit is {limit}",
                word.len()
            ))),
            _ => Ok(word.clone()),
        }
    }

    /// One operation for each `width` arguments.
    pub(super) fn operations(
        &self,
        width: usize,
        operation: impl Fn(Key, &[Bytes]) -> Result<Operation, Value>,
    ) -> Result<Vec<Operation>, Value> {
        match self.words.len() / width {
            count if count * width != self.words.len() => Err(wrong_arity(self.name)),
            count if count > Transaction::OPERATIONS_MAX => Err(Value::error(format_args!(
                "the command has {count} keys: the limit is {}",
                Transaction::OPERATIONS_MAX
            ))),
            _ => self
                .words
                .chunks(width)
                .map(|words| operation(key(&words[0])?, &words[1..]))
                .collect(),
        }
    }

    /// The same operation for each argument.
    pub(super) fn each(&self, operation: fn(Key) -> Operation, shape: Shape) -> Parsed {
        plan(self.operations(1, |key, _| Ok(operation(key)))?, shape)
    }
}

pub(super) fn plan(operations: Vec<Operation>, shape: Shape) -> Parsed {
    Ok(Call::Keys(Plan { operations, shape }))
}

fn key(word: &Bytes) -> Result<Key, Value> {
    Key::new(word.clone()).map_err(Value::error)
}

pub(super) fn integer(word: &[u8]) -> Result<i64, Value> {
    parse_integer(word).ok_or_else(|| refusal_reply(WriteRefusal::NotAnInteger))
}

pub(super) fn is(word: &[u8], option: &str) -> bool {
    word.eq_ignore_ascii_case(option.as_bytes())
}

/// The start of an argument, for an error message.
pub(super) fn shown(word: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(&word[..word.len().min(128)])
}

pub(super) fn syntax_error() -> Value {
    Value::error("syntax error")
}

pub(super) fn wrong_arity(name: &str) -> Value {
    Value::error(format_args!("wrong number of arguments for '{name}' command"))
}

pub(super) fn name(word: &[u8], subject: &str) -> Result<String, Value> {
    match word.iter().all(u8::is_ascii_graphic) {
        true if word.len() <= NAME_BYTES_MAX => Ok(String::from_utf8_lossy(word).into_owned()),
        true => Err(Value::error(format_args!(
            "{subject} cannot be longer than {NAME_BYTES_MAX} bytes."
        ))),
        false => Err(Value::error(format_args!(
            "{subject} cannot contain spaces, newlines or special characters."
        ))),
    }
}

pub(super) fn ping(arguments: &Arguments) -> Parsed {
    match arguments.words {
        [] => Ok(Call::Reply(Value::Status("PONG"))),
        [message] => Ok(Call::Reply(Value::Bulk(message.clone()))),
        _ => Err(wrong_arity(arguments.name)),
    }
}

pub(super) fn hello(arguments: &Arguments) -> Parsed {
    let protocol = match arguments.words.first().map(|word| parse_integer(word)) {
        None => None,
        Some(Some(2)) => Some(Protocol::Resp2),
        Some(Some(3)) => Some(Protocol::Resp3),
        Some(Some(_)) => {
            return Err(Value::Error("NOPROTO unsupported protocol version".to_owned()));
        }
        Some(None) => {
            return Err(Value::error("Protocol version is not an integer or out of range"));
        }
    };
    let (mut credentials, mut client, mut options) =
        (None, None, arguments.words.get(1..).unwrap_or_default());
    loop {
        match options {
            [] => {
                return Ok(Call::Connection(ConnectionCall::Hello {
                    protocol,
                    credentials,
                    name: client,
                }));
            }
            [option, user, token, rest @ ..] if is(option, "auth") => {
                (credentials, options) =
                    (Some(Credentials { user: Some(user.clone()), token: token.clone() }), rest);
            }
            [option, word, rest @ ..] if is(option, "setname") => {
                (client, options) = (Some(name(word, "Client names")?), rest)
            }
            [option, ..] => {
                return Err(Value::error(format_args!(
                    "Syntax error in HELLO option '{}'",
                    shown(option)
                )));
            }
        }
    }
}

pub(super) fn auth(arguments: &Arguments) -> Parsed {
    match arguments.words {
        [user @ .., token] if user.len() < 2 => {
            Ok(Call::Connection(ConnectionCall::Auth(Credentials {
                user: user.first().cloned(),
                token: token.clone(),
            })))
        }
        _ => Err(syntax_error()),
    }
}

pub(super) fn select(arguments: &Arguments) -> Parsed {
    if integer(&arguments.words[0])? == 0 {
        Ok(Call::Reply(Value::OK))
    } else {
        Err(Value::error("DB index is out of range"))
    }
}

pub(super) fn set_info(Arguments { words, .. }: &Arguments) -> Parsed {
    let value = name(&words[1], &shown(&words[0]));
    match &words[0] {
        option if is(option, "lib-name") => {
            Ok(Call::Connection(ConnectionCall::SetLibrary(value?)))
        }
        option if is(option, "lib-ver") => {
            Ok(Call::Connection(ConnectionCall::SetLibraryVersion(value?)))
        }
        option => Err(Value::error(format_args!("Unrecognized option '{}'", shown(option)))),
    }
}

pub(super) fn config(arguments: &Arguments) -> Parsed {
    let patterns = arguments
        .words
        .iter()
        .take(NAMES_MAX)
        .map(|word| Pattern::parse(&word.to_ascii_lowercase()));
    Ok(Call::Server(ServerCall::Config(patterns.collect::<Result<_, _>>()?)))
}

pub(super) fn wait(arguments: &Arguments) -> Parsed {
    integer(&arguments.words[0])?;
    match parse_integer(&arguments.words[1]) {
        Some(0..) => Ok(Call::Server(ServerCall::Wait)),
        Some(_) => Err(Value::error("timeout is negative")),
        None => Err(Value::error("timeout is not an integer or out of range")),
    }
}

pub(super) fn flush(Arguments { words, .. }: &Arguments) -> Parsed {
    let is_valid =
        words.len() < 2 && words.iter().all(|mode| is(mode, "sync") || is(mode, "async"));
    if is_valid { Ok(Call::Keyspace(KeyspaceCall::Flush)) } else { Err(syntax_error()) }
}

pub(super) fn scan(Arguments { words, .. }: &Arguments) -> Parsed {
    let cursor = shown(&words[0]).parse().map_err(|_| Value::error("invalid cursor"))?;
    let (mut pattern, mut count, mut wants_strings) = (&b"*"[..], 10, true);
    for pair in words[1..].chunks(2) {
        match pair {
            [option, word] if is(option, "match") => pattern = word,
            [option, word]
                if is(option, "count")
                    && let number @ 1.. = integer(word)? =>
            {
                count = number as u64
            }
            [option, word] if is(option, "type") => wants_strings = is(word, "string"),
            _ => return Err(syntax_error()),
        }
    }
    Ok(match wants_strings {
        true => {
            Call::Keyspace(KeyspaceCall::Scan { cursor, pattern: Pattern::parse(pattern)?, count })
        }
        false => Call::Reply(Value::Array(vec![Value::bulk(0), Value::Array(Vec::new())])),
    })
}

pub(super) fn count_in_slot(arguments: &Arguments) -> Parsed {
    match integer(&arguments.words[0])? {
        slot if (0..SLOT_COUNT.into()).contains(&slot) => {
            Ok(Call::Keyspace(KeyspaceCall::CountInSlot(Slot(slot as u16))))
        }
        _ => Err(Value::error("Invalid slot")),
    }
}
