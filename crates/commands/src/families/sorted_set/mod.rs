//! Commands on sorted sets.

mod add;
mod combine;
mod pop;
mod range;

use super::collection::random::{Sample, choose};
use super::collection::scan::Scan;
use super::collection::{bulk_or_null, number, pairs};
use crate::arguments::{Arguments, is, syntax_error, wrong_arity};
use crate::blocking::{Awaited, Timeout, Wait};
use crate::collections::Combination::{Difference, Intersection, Union};
use crate::collections::{Scored, SortedSet};
use crate::events::EventRule;
use crate::table::{Keys, NONE, ONE, TWO, commands};
use crate::tree::Direction::{self, Backward, Forward};
use crate::tree::gather;
use crate::{Context, Stop};
use flotilla_api::redis::{Value, format_double};
use range::By;

commands! {
    "sorted-set" {
        "zadd", -4, ONE, [WRITE, DENY_OOM, FAST], "key [NX|XX] [GT|LT] [CH] [INCR] score member...",
            "Adds members, or changes their scores", Run(add::add);
        "zincrby", 4, ONE, [WRITE, DENY_OOM, FAST], "key amount member",
            "Adds to the score of a member", Run(add::increment);
        "zrem", -3, ONE, [WRITE, FAST, REMOVE], "key member...",
            "Removes members", Run(remove);
        "zcard", 2, ONE, [READ_ONLY, FAST], "key",
            "Counts the members", Run(|cx, a| Ok(number(open(cx, a)?.len())));
        "zscore", 3, ONE, [READ_ONLY, FAST], "key member",
            "Returns the score of a member",
            Run(|cx, a| open(cx, a)?.score(cx, &a.words[1]).map(score_or_null));
        "zmscore", -3, ONE, [READ_ONLY, FAST], "key member...",
            "Returns the scores of several members", Run(scores);
        "zrank", -3, ONE, [READ_ONLY, FAST], "key member [WITHSCORE]",
            "Counts the members before a member", Run(|cx, a| rank(cx, a, Forward));
        "zrevrank", -3, ONE, [READ_ONLY, FAST], "key member [WITHSCORE]",
            "Counts the members after a member", Run(|cx, a| rank(cx, a, Backward));
        "zcount", 4, ONE, [READ_ONLY, FAST], "key min max",
            "Counts the members between two scores", Run(|cx, a| range::count(cx, a, By::Score));
        "zlexcount", 4, ONE, [READ_ONLY, FAST], "key min max",
            "Counts the members between two names", Run(|cx, a| range::count(cx, a, By::Member));
        "zrange", -4, ONE, [READ_ONLY],
            "key start stop [BYSCORE|BYLEX] [REV] [LIMIT offset count] [WITHSCORES]",
            "Returns a range of members", Run(range::show);
        "zrangestore", -5, TWO, [WRITE, DENY_OOM],
            "destination source start stop [BYSCORE|BYLEX] [REV] [LIMIT offset count]",
            "Stores the result of ZRANGE", Run(range::store),
            event: EventRule::Stores("zrangestore");
        "zrevrange", -4, ONE, [READ_ONLY], "key start stop [WITHSCORES]",
            "ZRANGE with REV", Run(|cx, a| range::show_by(cx, a, By::Rank, Backward));
        "zrangebyscore", -4, ONE, [READ_ONLY], "key min max [WITHSCORES] [LIMIT offset count]",
            "ZRANGE with BYSCORE", Run(|cx, a| range::show_by(cx, a, By::Score, Forward));
        "zrevrangebyscore", -4, ONE, [READ_ONLY], "key max min [WITHSCORES] [LIMIT offset count]",
            "ZRANGE with BYSCORE REV", Run(|cx, a| range::show_by(cx, a, By::Score, Backward));
        "zrangebylex", -4, ONE, [READ_ONLY], "key min max [LIMIT offset count]",
            "ZRANGE with BYLEX", Run(|cx, a| range::show_by(cx, a, By::Member, Forward));
        "zrevrangebylex", -4, ONE, [READ_ONLY], "key max min [LIMIT offset count]",
            "ZRANGE with BYLEX REV", Run(|cx, a| range::show_by(cx, a, By::Member, Backward));
        "zremrangebyrank", 4, ONE, [WRITE, REMOVE], "key start stop",
            "Removes the members between two ranks", Run(|cx, a| range::remove(cx, a, By::Rank));
        "zremrangebyscore", 4, ONE, [WRITE, REMOVE], "key min max",
            "Removes the members between two scores", Run(|cx, a| range::remove(cx, a, By::Score));
        "zremrangebylex", 4, ONE, [WRITE, REMOVE], "key min max",
            "Removes the members between two names", Run(|cx, a| range::remove(cx, a, By::Member));
        "zpopmin", -2, ONE, [WRITE, FAST, POP], "key [count]",
            "Takes the members with the lowest scores", Run(|cx, a| pop::pop(cx, a, Forward));
        "zpopmax", -2, ONE, [WRITE, FAST, POP], "key [count]",
            "Takes the members with the highest scores", Run(|cx, a| pop::pop(cx, a, Backward));
        "zmpop", -4, NONE.and_counted(1), [WRITE, POP], "numkeys key... MIN|MAX [COUNT count]",
            "Takes members from the first sorted set that exists", Run(pop::pop_many);
        "bzpopmin", -3, Keys::range(1, -2, 1), [WRITE, FAST, BLOCKING, POP], "key... timeout",
            "ZPOPMIN that waits for a member", Run(|cx, a| pop::try_pop(cx, a, Forward)),
            wait: Wait::on_any_key(Awaited::SortedSet, Timeout::LastArgument);
        "bzpopmax", -3, Keys::range(1, -2, 1), [WRITE, FAST, BLOCKING, POP], "key... timeout",
            "ZPOPMAX that waits for a member", Run(|cx, a| pop::try_pop(cx, a, Backward)),
            wait: Wait::on_any_key(Awaited::SortedSet, Timeout::LastArgument);
        "bzmpop", -5, NONE.and_counted(2), [WRITE, BLOCKING, POP],
            "timeout numkeys key... MIN|MAX [COUNT count]",
            "ZMPOP that waits for a member", Run(pop::try_pop_many),
            wait: Wait::on_any_key(Awaited::SortedSet, Timeout::FirstArgument);
        "zrandmember", -2, ONE, [READ_ONLY], "key [count [WITHSCORES]]",
            "Returns random members", Run(random);
        "zscan", -3, ONE, [READ_ONLY], "key cursor [MATCH pattern] [COUNT count]",
            "Iterates over the members", Run(scan);
        "zunion", -3, NONE.and_counted(1), [READ_ONLY],
            "numkeys key... [WEIGHTS weight...] [AGGREGATE SUM|MIN|MAX] [WITHSCORES]",
            "Returns the union", Run(|cx, a| combine::show(cx, a, Union));
        "zinter", -3, NONE.and_counted(1), [READ_ONLY],
            "numkeys key... [WEIGHTS weight...] [AGGREGATE SUM|MIN|MAX] [WITHSCORES]",
            "Returns the intersection", Run(|cx, a| combine::show(cx, a, Intersection));
        "zdiff", -3, NONE.and_counted(1), [READ_ONLY], "numkeys key... [WITHSCORES]",
            "Returns the members that only the first key has",
            Run(|cx, a| combine::show(cx, a, Difference));
        "zunionstore", -4, ONE.and_counted(2), [WRITE, DENY_OOM],
            "destination numkeys key... [WEIGHTS weight...] [AGGREGATE SUM|MIN|MAX]",
            "Stores the result of ZUNION", Run(|cx, a| combine::store(cx, a, Union)),
            event: EventRule::Stores("zunionstore");
        "zinterstore", -4, ONE.and_counted(2), [WRITE, DENY_OOM],
            "destination numkeys key... [WEIGHTS weight...] [AGGREGATE SUM|MIN|MAX]",
            "Stores the result of ZINTER", Run(|cx, a| combine::store(cx, a, Intersection)),
            event: EventRule::Stores("zinterstore");
        "zdiffstore", -4, ONE.and_counted(2), [WRITE, DENY_OOM], "destination numkeys key...",
            "Stores the result of ZDIFF", Run(|cx, a| combine::store(cx, a, Difference)),
            event: EventRule::Stores("zdiffstore");
        "zintercard", -3, NONE.and_counted(1), [READ_ONLY], "numkeys key... [LIMIT limit]",
            "Counts the members of the intersection", Run(combine::count_intersection);
    }
}

/// What a command does with the members that it has selected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Output {
    Members,
    MembersAndScores,
    Store,
}

impl Output {
    /// `Store` replaces the first key of the command.
    fn deliver(
        self,
        cx: &mut Context,
        arguments: &Arguments,
        members: Vec<Scored>,
    ) -> Result<Value, Stop> {
        Ok(match self {
            Output::Members => {
                Value::Array(members.into_iter().map(|scored| Value::Bulk(scored.member)).collect())
            }
            Output::MembersAndScores => pairs(cx, members.into_iter().map(pair)),
            Output::Store => {
                let count = members.len() as u64;
                SortedSet::store(cx, &arguments.key()?, members)?;
                number(count)
            }
        })
    }
}

fn open(cx: &mut Context, arguments: &Arguments) -> Result<SortedSet, Stop> {
    SortedSet::open_or_new(cx, &arguments.key()?)
}

fn pair(scored: Scored) -> [Value; 2] {
    [Value::Bulk(scored.member), Value::Double(scored.score)]
}

fn score_or_null(score: Option<f64>) -> Value {
    score.map_or(Value::Null, Value::Double)
}

fn remove(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let mut set = open(cx, arguments)?;
    let removed = set.remove_all(cx, &arguments.words[1..])?;
    set.save(cx)?;
    Ok(number(removed))
}

fn scores(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let set = open(cx, arguments)?;
    let scores = gather(&arguments.words[1..], |member| set.score(cx, member).map(score_or_null))?;
    Ok(Value::Array(scores))
}

fn rank(cx: &mut Context, arguments: &Arguments, direction: Direction) -> Result<Value, Stop> {
    let member = &arguments.words[1];
    let wants_score = match &arguments.words[2..] {
        [] => false,
        [option] if is(option, "withscore") => true,
        [_] => return Err(syntax_error().into()),
        _ => return Err(wrong_arity(arguments.name).into()),
    };
    let set = open(cx, arguments)?;
    let Some(score) = set.score(cx, member)? else {
        return Ok(if wants_score { Value::NullArray } else { Value::Null });
    };
    let before = set.rank(cx, score, member)?;
    let rank = number(match direction {
        Forward => before,
        Backward => set.len().saturating_sub(before + 1),
    });
    Ok(if wants_score { Value::Array(vec![rank, Value::Double(score)]) } else { rank })
}

fn random(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let Sample { count, wants_pairs } = Sample::parse(&arguments.words[1..], "withscores")?;
    let set = open(cx, arguments)?;
    let mut members = choose(cx, set.len(), count.unwrap_or(1), |cx, ranks| set.range(cx, ranks))?;
    match count {
        Some(_) if wants_pairs => Output::MembersAndScores.deliver(cx, arguments, members),
        Some(_) => Output::Members.deliver(cx, arguments, members),
        None => Ok(bulk_or_null(members.pop().map(|scored| scored.member))),
    }
}

fn scan(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let mut scan = Scan::at(&arguments.words[1])?;
    let set = open(cx, arguments)?;
    if !set.is_empty() {
        scan.parse_options(&arguments.words[2..])?;
    }
    let batch = set.scan(cx, scan.cursor, scan.count)?;
    scan.reply(cx, batch, |scored| (scored.member, Some(Value::bulk(format_double(scored.score)))))
}
