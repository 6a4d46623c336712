//! The positions of keys among the words of a command. The name has position 0.

use bytes::Bytes;
use flotilla_types::parse_integer;

pub(crate) const NONE: Keys = Keys::range(0, 0, 0);
pub(crate) const ONE: Keys = Keys::range(1, 1, 1);
pub(crate) const TWO: Keys = Keys::range(1, 2, 1);
pub(crate) const ALL: Keys = Keys::range(1, -1, 1);
pub(crate) const PAIRS: Keys = Keys::range(1, -1, 2);

type Finder = fn(&[Bytes]) -> Vec<usize>;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Keys {
    /// The first and the last position, and the step. A negative position counts from the end.
    pub(super) range: [i64; 3],
    count_at: Option<usize>,
    finder: Option<Finder>,
}

impl Keys {
    pub(crate) const fn range(first: i64, last: i64, step: i64) -> Keys {
        Keys { range: [first, last, step], count_at: None, finder: None }
    }

    /// Adds the keys that follow their number, which is at `position`.
    pub(crate) const fn and_counted(self, position: usize) -> Keys {
        Keys { count_at: Some(position), ..self }
    }

    /// Adds the positions that `finder` returns.
    pub(crate) const fn and_found(self, finder: Finder) -> Keys {
        Keys { finder: Some(finder), ..self }
    }

    /// Whether the range does not describe all keys.
    pub(super) fn are_movable(self) -> bool {
        self.count_at.is_some() || self.finder.is_some()
    }

    pub(super) fn positions(self, words: &[Bytes]) -> impl Iterator<Item = usize> + use<> {
        let [first, last, step] = self.range;
        let end = match last {
            0 => 0,
            1.. => last as usize + 1,
            _ => (words.len() + 1).saturating_add_signed(last as isize),
        };
        let fixed = (first as usize..end).step_by(step.max(1) as usize);
        let counted = self.count_at.and_then(|position| {
            let count = usize::try_from(parse_integer(words.get(position)?)?).ok()?;
            (count < words.len() - position).then(|| position + 1..position + 1 + count)
        });
        let found = self.finder.map(|finder| finder(words));
        fixed.chain(counted.unwrap_or_default()).chain(found.unwrap_or_default())
    }
}
