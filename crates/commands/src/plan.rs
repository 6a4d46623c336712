//! A command for keys as operations, and the reply that follows from their results.

use crate::error_kind::WRONG_TYPE;
use crate::families::bitmap::BitReply;
use flotilla_api::redis::OUTCOME_UNKNOWN;
use flotilla_api::redis::Value;
use flotilla_types::{Head, MutationResult, Operation, OperationResult, WriteRefusal};

/// The operations must run atomically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    pub operations: Vec<Operation>,
    pub shape: Shape,
}

/// The reply if no operation is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shape {
    /// `OK`, or null if the condition was false.
    Stored,
    /// 1, or 0 if the condition was false.
    Changed,
    /// The result of the only get.
    Value,
    Values,
    /// Like `Value`, but empty if the key is absent.
    Range,
    Bits(Box<BitReply>),
    /// The number of keys that exist, or were deleted.
    Count,
    Sum,
    Length,
    Type,
    Ttl {
        unit_ms: u64,
    },
    Deadline {
        unit_ms: u64,
    },
    /// This reply, or null if the key is absent.
    IfPresent(Box<Value>),
}

impl Shape {
    pub fn reply(self, results: &[OperationResult]) -> Value {
        let (mut value, mut head, mut sum, mut count, mut holds) = (None, None, 0, 0, true);
        for result in results {
            match result {
                OperationResult::Value { tag, .. } | OperationResult::Head(Head { tag, .. })
                    if !tag.is_string() && self.needs_string() =>
                {
                    return refusal_reply(WriteRefusal::WrongType);
                }
                OperationResult::Written(MutationResult::Refused(refusal)) => {
                    return refusal_reply(*refusal);
                }
                OperationResult::NotKept => return reply_not_kept(),
                OperationResult::Written(MutationResult::ConditionFailed { .. }) => holds = false,
                OperationResult::Written(MutationResult::Incremented { value, .. }) => sum = *value,
                OperationResult::Written(MutationResult::Deleted { deleted }) => {
                    count += i64::from(*deleted)
                }
                OperationResult::Written(MutationResult::Put { .. })
                | OperationResult::Absent
                | OperationResult::AbsentAt(_) => {}
                OperationResult::Value { value: found, .. } => value = Some(found.clone()),
                OperationResult::Head(found) => (head, count) = (Some(*found), count + 1),
            }
        }
        let time = |unit_ms: u64, since_ms: fn(Head) -> u64| {
            let in_units = |ms: u64| {
                i64::try_from(ms.saturating_add(unit_ms / 2) / unit_ms).unwrap_or(i64::MAX)
            };
            Value::Integer(head.map_or(-2, |head| {
                head.expires_at.map_or(-1, |at| in_units(at.0.saturating_sub(since_ms(head))))
            }))
        };
        match self {
            Shape::Stored if holds => Value::OK,
            Shape::Stored => Value::Null,
            Shape::Changed => Value::Integer(holds.into()),
            Shape::Value => value.map_or(Value::Null, Value::Bulk),
            Shape::Values => Value::Array(results.iter().map(string_or_null).collect()),
            Shape::Range => Value::Bulk(value.unwrap_or_default()),
            Shape::Bits(reply) => reply.of(results),
            Shape::Count => Value::Integer(count),
            Shape::Sum => Value::Integer(sum),
            Shape::Length => Value::Integer(head.map_or(0, |head| head.value_bytes.into())),
            Shape::Type => {
                Value::Status(head.map_or("none", |head| head.tag.value_type.redis_name()))
            }
            Shape::Ttl { unit_ms } => time(unit_ms, |head| head.read_at.0),
            Shape::Deadline { unit_ms } => time(unit_ms, |_| 0),
            Shape::IfPresent(reply) => head.map_or(Value::Null, |_| *reply),
        }
    }

    fn needs_string(&self) -> bool {
        matches!(
            self,
            Shape::Value | Shape::Range | Shape::Bits(_) | Shape::Length | Shape::IfPresent(_)
        )
    }
}

fn string_or_null(result: &OperationResult) -> Value {
    match result {
        OperationResult::Value { tag, value, .. } if tag.is_string() => Value::Bulk(value.clone()),
        _ => Value::Null,
    }
}

pub(crate) fn refusal_reply(refusal: WriteRefusal) -> Value {
    Value::error(match refusal {
        WriteRefusal::WrongType => {
            let text = "Operation against a key holding the wrong kind of value";
            return Value::Error(format!("{WRONG_TYPE} {text}"));
        }
        WriteRefusal::NotAnInteger => "value is not an integer or out of range",
        WriteRefusal::Overflow => "increment or decrement would overflow",
        WriteRefusal::NotAFloat => "value is not a valid float",
        WriteRefusal::NotFinite => "increment would produce NaN or Infinity",
        WriteRefusal::TooLong => "string exceeds maximum allowed size (proto-max-bulk-len)",
        WriteRefusal::TooManyRewrites => {
            "the transaction has changed too many large values or numbers: send this command \
             separately"
        }
        WriteRefusal::IdReused | WriteRefusal::TableFull => {
            "Redis commands have no request id: this is a bug"
        }
    })
}

/// Stands in for a long reply that was lost, and that its session has not kept.
pub fn reply_not_kept() -> Value {
    Value::Error(format!("{OUTCOME_UNKNOWN} the command has run, but its large reply was lost"))
}
