//! Ranges of ranks, scores or members. Each becomes a range of ranks, so counts and offsets take
//! logarithmic time.

use super::{Output, open};
use crate::arguments::{Arguments, integer, is, syntax_error};
use crate::collections::{SortedSet, parse_bound};
use crate::families::collection::{Indexes, number};
use crate::tree::{Direction, gather};
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::Value;
use std::ops::Range;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum By {
    Rank,
    Score,
    Member,
}

enum Interval {
    Indexes(Indexes, Direction),
    Between([Cut; 2]),
}

/// A place between two members.
enum Cut {
    Start,
    BeforeScore(f64),
    BeforeMember(Vec<u8>),
    End,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Min,
    Max,
}

/// The options of `ZRANGE`. Its older forms set some of them by their name.
struct Options {
    by: Option<By>,
    direction: Option<Direction>,
    output: Output,
    offset: i64,
    /// A negative one means all.
    count: i64,
}

impl Interval {
    /// `words` begin with the two bounds.
    fn parse(by: By, words: &[Bytes], direction: Direction) -> Result<Interval, Value> {
        let parse = match by {
            By::Rank => {
                return Ok(Interval::Indexes(Indexes::parse(&words[0], &words[1])?, direction));
            }
            By::Score => Cut::of_score,
            By::Member => Cut::of_member,
        };
        let (min, max) = match direction {
            Direction::Forward => (&words[0], &words[1]),
            Direction::Backward => (&words[1], &words[0]),
        };
        Ok(Interval::Between([parse(min, Side::Min)?, parse(max, Side::Max)?]))
    }

    fn ranks(self, cx: &mut Context, set: &SortedSet) -> Result<Range<u64>, Stop> {
        let length = set.len();
        Ok(match self {
            Interval::Indexes(indexes, Direction::Forward) => indexes.ranks(length),
            Interval::Indexes(indexes, Direction::Backward) => {
                let mirrored = indexes.ranks(length);
                length - mirrored.end..length - mirrored.start
            }
            Interval::Between(cuts) => {
                let ranks = gather(cuts, |cut| cut.rank(cx, set))?;
                ranks[0].min(ranks[1])..ranks[1]
            }
        })
    }
}

impl Cut {
    fn of_score(word: &[u8], side: Side) -> Result<Cut, Value> {
        let (text, is_before) = match word {
            [b'(', text @ ..] => (text, side == Side::Max),
            text => (text, side == Side::Min),
        };
        Ok(match parse_bound(text).ok_or_else(|| Value::error("min or max is not a float"))? {
            f64::NEG_INFINITY if is_before => Cut::Start,
            score if is_before => Cut::BeforeScore(score),
            f64::INFINITY => Cut::End,
            score => Cut::BeforeScore(score.next_up()),
        })
    }

    fn of_member(word: &[u8], side: Side) -> Result<Cut, Value> {
        Ok(match (word, side) {
            (b"-", _) => Cut::Start,
            (b"+", _) => Cut::End,
            ([b'[', member @ ..], Side::Min) | ([b'(', member @ ..], Side::Max) => {
                Cut::BeforeMember(member.to_vec())
            }
            ([b'[' | b'(', member @ ..], _) => Cut::BeforeMember([member, &[0]].concat()),
            _ => return Err(Value::error("min or max not valid string range item")),
        })
    }

    fn rank(self, cx: &mut Context, set: &SortedSet) -> Result<u64, Stop> {
        match self {
            Cut::Start => Ok(0),
            Cut::BeforeScore(score) => set.rank_of_score(cx, score),
            Cut::BeforeMember(member) => set.rank_of_member(cx, &member),
            Cut::End => Ok(set.len()),
        }
    }
}

impl Options {
    const DEFAULT: Options =
        Options { by: None, direction: None, output: Output::Members, offset: 0, count: -1 };

    fn read(&mut self, mut words: &[Bytes]) -> Result<(), Value> {
        while let Some(option) = words.split_off_first() {
            if is(option, "withscores") && self.output != Output::Store {
                self.output = Output::MembersAndScores;
            } else if is(option, "limit")
                && let Some([offset, count]) = words.split_off(..2)
            {
                self.offset = integer(offset)?;
                self.count = integer(count)?;
            } else if is(option, "rev") && self.direction.is_none() {
                self.direction = Some(Direction::Backward);
            } else if is(option, "byscore") && self.by.is_none() {
                self.by = Some(By::Score);
            } else if is(option, "bylex") && self.by.is_none() {
                self.by = Some(By::Member);
            } else {
                return Err(syntax_error());
            }
        }
        match self.by {
            None | Some(By::Rank) if self.count != -1 => Err(Value::error(
                "syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            )),
            Some(By::Member) if self.output == Output::MembersAndScores => Err(Value::error(
                "syntax error, WITHSCORES not supported in combination with BYLEX",
            )),
            _ => Ok(()),
        }
    }
}

pub(super) fn show(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    select(cx, arguments, arguments.words, Options::DEFAULT)
}

pub(super) fn show_by(
    cx: &mut Context,
    arguments: &Arguments,
    by: By,
    direction: Direction,
) -> Result<Value, Stop> {
    let options = Options { by: Some(by), direction: Some(direction), ..Options::DEFAULT };
    select(cx, arguments, arguments.words, options)
}

pub(super) fn store(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let options = Options { output: Output::Store, ..Options::DEFAULT };
    select(cx, arguments, &arguments.words[1..], options)
}

pub(super) fn count(cx: &mut Context, arguments: &Arguments, by: By) -> Result<Value, Stop> {
    let interval = Interval::parse(by, &arguments.words[1..], Direction::Forward)?;
    let set = open(cx, arguments)?;
    let ranks = interval.ranks(cx, &set)?;
    Ok(number(ranks.end - ranks.start))
}

pub(super) fn remove(cx: &mut Context, arguments: &Arguments, by: By) -> Result<Value, Stop> {
    let interval = Interval::parse(by, &arguments.words[1..], Direction::Forward)?;
    let mut set = open(cx, arguments)?;
    let ranks = interval.ranks(cx, &set)?;
    set.remove_range(cx, ranks.clone())?;
    set.save(cx)?;
    Ok(number(ranks.end - ranks.start))
}

/// `words` begin with the key to read.
fn select(
    cx: &mut Context,
    arguments: &Arguments,
    words: &[Bytes],
    mut options: Options,
) -> Result<Value, Stop> {
    options.read(&words[3..])?;
    let by = options.by.unwrap_or(By::Rank);
    let direction = options.direction.unwrap_or(Direction::Forward);
    let interval = Interval::parse(by, &words[1..], direction)?;
    let set = SortedSet::open_or_new(cx, &arguments.key_of(&words[0])?)?;
    let mut ranks = interval.ranks(cx, &set)?;
    if by != By::Rank {
        direction.take(&mut ranks, u64::try_from(options.offset).unwrap_or(u64::MAX));
        ranks = direction.take(&mut ranks, u64::try_from(options.count).unwrap_or(u64::MAX));
    }
    let members = direction.order(set.range(cx, ranks)?);
    options.output.deliver(cx, arguments, members)
}
