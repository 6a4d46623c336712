//! The arguments of a command, and the errors that all parsers share.

use crate::error_kind::THE_LIMIT_IS;
use crate::plan::refusal_reply;
use crate::{Command, Flags, Parsed, Plan, Shape};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::{
    Key, Operation, Purpose, Slot, Space, Timestamp, WriteRefusal, parse_integer,
};

/// What the checks of arguments depend on.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub value_bytes_max: usize,
    /// A time to live must not overflow from now.
    pub now: Timestamp,
    pub access: ValueAccess,
}

/// How a command such as `GETBIT` reads a part of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueAccess {
    /// Its shard sends it. It should be short, unless it is the reply.
    Ranges,
    /// The command already runs in a call, which has whole values.
    WholeInCall,
    /// The cluster lacks `Feature::PartsOfValues`.
    NeedsCall,
}

/// The arguments after the name of a command. Their number matches its arity.
pub(crate) struct Arguments<'a> {
    pub(crate) name: &'static str,
    pub(crate) words: &'a [Bytes],
    pub(crate) limits: Limits,
    /// The selected database.
    pub(crate) space: Space,
}

/// The error is the reply.
pub(crate) type ParseResult = Result<Parsed, Value>;

/// Of `INFO`, `CONFIG GET` and `COMMAND`. Further ones are ignored.
pub(crate) const NAMES_MAX: usize = 128;

impl Arguments<'_> {
    pub(crate) fn key(&self) -> Result<Key, Value> {
        self.key_at(0)
    }

    pub(crate) fn key_at(&self, index: usize) -> Result<Key, Value> {
        self.key_of(&self.words[index])
    }

    pub(crate) fn key_of(&self, word: &Bytes) -> Result<Key, Value> {
        let key = Key::in_space(self.space, word.clone());
        key.or_else(|error| self.stand_in_for(word).ok_or_else(|| Value::error(error)))
    }

    /// No key has an empty or a very long name. As in Redis, reads and removals find nothing there.
    #[cold]
    fn stand_in_for(&self, word: &[u8]) -> Option<Key> {
        let command = Command::named(self.name.as_bytes())?;
        let stores_nothing =
            Flags::READ_ONLY | Flags::WATCH | Flags::DELETES | Flags::POP | Flags::REMOVE;
        (command.has(stores_nothing) && !command.has(Flags::BLOCKING))
            .then(|| Key::internal(Purpose::Invalid, Slot::of(word), &[]))
    }

    pub(crate) fn value(&self, word: &Bytes) -> Result<Bytes, Value> {
        match self.limits.value_bytes_max {
            limit if word.len() > limit => Err(Value::error(format_args!(
                "the value has {} bytes: {THE_LIMIT_IS} {limit} (--value-bytes-max)",
                word.len()
            ))),
            _ => Ok(word.clone()),
        }
    }

    /// One operation for each `width` arguments. The connection or the call limits their number.
    pub(crate) fn operations(
        &self,
        width: usize,
        operation: impl Fn(Key, &[Bytes]) -> Result<Operation, Value>,
    ) -> Result<Vec<Operation>, Value> {
        if !self.words.len().is_multiple_of(width) {
            return Err(wrong_arity(self.name));
        }
        let mut operations = Vec::with_capacity(self.words.len() / width);
        for words in self.words.chunks(width) {
            operations.push(operation(self.key_of(&words[0])?, &words[1..])?);
        }
        Ok(operations)
    }

    /// The same operation for each argument.
    pub(crate) fn each(&self, operation: fn(Key) -> Operation, shape: Shape) -> ParseResult {
        plan(self.operations(1, |key, _| Ok(operation(key)))?, shape)
    }
}

pub(crate) fn plan(operations: Vec<Operation>, shape: Shape) -> ParseResult {
    Ok(Parsed::Keys(Plan { operations, shape }))
}

/// The same for operations on parts of a value.
pub(crate) fn plan_of_parts(
    arguments: &Arguments,
    operations: Vec<Operation>,
    shape: Shape,
) -> ParseResult {
    if arguments.limits.access == ValueAccess::NeedsCall {
        return Ok(Parsed::NeedsExecutor);
    }
    plan(operations, shape)
}

/// The number of a database.
pub(crate) fn database(word: &[u8]) -> Result<Space, Value> {
    let number = i32::try_from(integer(word)?).map_err(|_| {
        Value::error("value is out of range, value must between -2147483648 and 2147483647")
    })?;
    let space = u8::try_from(number).ok().and_then(Space::database);
    space.ok_or_else(|| Value::error("DB index is out of range"))
}

pub(crate) fn integer(word: &[u8]) -> Result<i64, Value> {
    parse_integer(word).ok_or_else(|| refusal_reply(WriteRefusal::NotAnInteger))
}

pub(crate) fn is(word: &[u8], option: &str) -> bool {
    word.eq_ignore_ascii_case(option.as_bytes())
}

/// The start of an argument, for an error message.
pub(crate) fn shown(word: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(&word[..word.len().min(128)])
}

pub(crate) fn syntax_error() -> Value {
    Value::error("syntax error")
}

pub(crate) fn wrong_arity(name: &str) -> Value {
    Value::error(format_args!("wrong number of arguments for '{name}' command"))
}
