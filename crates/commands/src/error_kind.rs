//! Classifies error replies, which cross the wire only as text.
//!
//! The code that writes such an error uses the constants of this module. Nodes of other versions
//! decode them too, so they must not change. The rest of a message may, but other errors must not
//! contain these phrases.

use flotilla_api::redis::Value;
use flotilla_lua::COMPILE_ERROR;

const TRY_AGAIN: &str = "TRYAGAIN";
pub(crate) const WRONG_TYPE: &str = "WRONGTYPE";
pub(crate) const NO_SUCH_KEY: &str = "no such key";
pub(crate) const ALREADY_EXISTS: &str = "already exists";
pub(crate) const DAMAGED: &str = "is damaged: delete it, or restore it from a backup";
pub(crate) const THE_LIMIT_IS: &str = "the limit is";
pub(crate) const LIMIT_OF: &str = "limit of";
pub(crate) const WHICH_IS_THE_LIMIT: &str = "which is the limit";
const LIMIT_PHRASES: [&str; 3] = [THE_LIMIT_IS, LIMIT_OF, WHICH_IS_THE_LIMIT];

/// The errors that a caller handles differently from others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// Nothing was applied, and the client may repeat the command.
    TryAgain,
    WrongType,
    NoSuchKey,
    /// A script does not compile.
    Compilation,
    /// The rows of a collection do not fit together.
    Damaged,
    /// A value or a call exceeds a limit.
    Limit,
    /// The name of a library or a function is in use.
    NameTaken,
}

impl ErrorKind {
    /// `None` for other errors, and for values that are not errors.
    pub fn of(value: &Value) -> Option<ErrorKind> {
        let Value::Error(text) = value else { return None };
        let (code, message) = text.split_once(' ').unwrap_or((text, ""));
        match code {
            TRY_AGAIN => Some(ErrorKind::TryAgain),
            WRONG_TYPE => Some(ErrorKind::WrongType),
            "ERR" if message == NO_SUCH_KEY => Some(ErrorKind::NoSuchKey),
            "ERR" if message.starts_with(COMPILE_ERROR) => Some(ErrorKind::Compilation),
            "ERR" if message.ends_with(ALREADY_EXISTS) => Some(ErrorKind::NameTaken),
            _ if message.contains(DAMAGED) => Some(ErrorKind::Damaged),
            // This comes last, because the errors above may quote a key or a script.
            _ if LIMIT_PHRASES.iter().any(|phrase| message.contains(phrase)) => {
                Some(ErrorKind::Limit)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MemoryStore, Stop};
    use flotilla_types::Key;

    #[test]
    fn errors_of_commands_have_their_kind() {
        let mut store = MemoryStore::default();
        store.limits.value_bytes_max = 4;

        for (line, kind) in [
            ("SET text a", None),
            ("RPUSH list a", None),
            ("INCR text", None),
            ("GET list", Some(ErrorKind::WrongType)),
            ("LPOP text", Some(ErrorKind::WrongType)),
            ("PFCOUNT text", Some(ErrorKind::WrongType)),
            ("RENAME absent other", Some(ErrorKind::NoSuchKey)),
            ("EVAL 'no limit' 0", Some(ErrorKind::Compilation)),
            ("RPUSH list large", Some(ErrorKind::Limit)),
            ("SETBIT text 99 1", Some(ErrorKind::Limit)),
            ("EVAL \"string.rep('x', 2^30)\" 0", Some(ErrorKind::Limit)),
        ] {
            assert_eq!(ErrorKind::of(&store.run(line)), kind, "{line}");
        }
        assert_eq!(ErrorKind::of(&Value::error("reached lua stack limit")), None);
        store.limits.reply_bytes_max = 1;
        assert_eq!(ErrorKind::of(&store.run("LRANGE list 0 -1")), Some(ErrorKind::Limit));
    }

    #[test]
    fn name_of_a_damaged_key_does_not_change_the_kind() {
        let Stop::Error(error) = Stop::damaged(&Key::new("limit").unwrap()) else {
            panic!("damage is an error reply")
        };
        assert_eq!(ErrorKind::of(&error), Some(ErrorKind::Damaged));
    }
}
