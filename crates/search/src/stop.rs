//! Why the work on rows ends early.

use crate::{Error, LackingHash, Unreadable};

#[derive(Debug)]
pub(crate) enum Stop {
    Unreadable,
    /// A row of the index is missing or invalid, so the index must be built again.
    InvalidIndex,
    Refused(Error),
    NeedsPages(Box<LackingHash>),
    /// The result may have changed since the view was taken.
    Conflict,
}

impl From<Error> for Stop {
    fn from(error: Error) -> Stop {
        Stop::Refused(error)
    }
}

impl From<Unreadable> for Stop {
    fn from(Unreadable: Unreadable) -> Stop {
        Stop::Unreadable
    }
}

/// For a value from the rows of an index.
pub(crate) trait Valid<T> {
    fn valid(self) -> Result<T, Stop>;
}

impl<T> Valid<T> for Option<T> {
    #[inline]
    fn valid(self) -> Result<T, Stop> {
        match self {
            Some(value) => Ok(value),
            None => Err(Stop::InvalidIndex),
        }
    }
}
