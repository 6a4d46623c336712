//! Why a command ends without a reply of its own.

use crate::error_kind::{DAMAGED, NO_SUCH_KEY};
use crate::plan::refusal_reply;
use flotilla_api::redis::Value;
use flotilla_types::{Key, WriteRefusal};
use std::fmt::Display;

/// All but [`Stop::Error`] end the run of the whole call. A script cannot catch them.
#[derive(Clone, Debug, PartialEq)]
pub enum Stop {
    /// The reply to the command. Its changes are undone.
    Error(Value),
    /// The call is refused with this message, which has no error code yet.
    Limit(String),
    /// The context has noted rows that must be fetched first.
    Missing,
    /// An earlier call uses a key.
    Busy,
    TimeUp,
    /// The call needs more memory than this run may have, but perhaps not more than its limit.
    TooLarge,
    /// The call lacks the text of the script with this SHA-1.
    NeedsScript([u8; 20]),
    /// The client's node has not reserved space for a reply of this size.
    NeedsSpace(u32),
    /// The call reads the time, which rises only at the leader of its first key.
    NeedsFirstKey,
}

impl Stop {
    /// An error with the code `ERR`.
    pub fn error(message: impl Display) -> Stop {
        Stop::Error(Value::error(message))
    }

    pub fn wrong_type() -> Stop {
        Stop::Error(refusal_reply(WriteRefusal::WrongType))
    }

    pub(crate) fn no_such_key() -> Stop {
        Stop::error(NO_SUCH_KEY)
    }

    pub fn damaged(key: &Key) -> Stop {
        Stop::error(damage_text(key))
    }
}

/// The error message for a collection whose rows do not fit together.
pub fn damage_text(key: &Key) -> String {
    format!("the collection \"{key}\" {DAMAGED}")
}

impl From<Value> for Stop {
    fn from(error: Value) -> Stop {
        Stop::Error(error)
    }
}
