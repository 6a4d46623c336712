//! The outcome of a transaction follows from the answers of its participants. So every node reaches
//! the same one, without a clock.

use flotilla_protocol::transaction::Decision;

/// What a participant has answered, however long ago.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Answer {
    Silent,
    Prepared {
        holds: bool,
    },
    Committed {
        succeeded: bool,
    },
    /// It is not prepared, and never will be.
    Absent,
}

/// `None`: ask again. Silence decides nothing.
pub(super) fn decide(answers: impl IntoIterator<Item = Answer>) -> Option<Decision> {
    let (mut is_refused, mut is_complete, mut succeeded) = (false, true, true);
    for answer in answers {
        match answer {
            Answer::Committed { succeeded } => return Some(Decision::Commit { succeeded }),
            Answer::Absent => is_refused = true,
            Answer::Silent => is_complete = false,
            Answer::Prepared { holds } => succeeded &= holds,
        }
    }
    if is_refused {
        Some(Decision::Abort)
    } else {
        is_complete.then_some(Decision::Commit { succeeded })
    }
}
