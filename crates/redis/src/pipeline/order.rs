//! Decides which members of a pipeline take effect together, and which in parallel.

use super::member::Member;
use crate::Node;
use flotilla_commands::Parsed;
use flotilla_types::{ShardId, planted_bug};
use std::collections::BTreeSet;

/// A transaction locks the keys of all members that join it, also those that other clients share.
/// So it runs apart from its neighbors if all then wait for at most so many round trips and syncs.
const SEPARATE_WAITS_MAX: usize = 9;

/// The members of one lane form a batch. Those with the same key are in the same lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lane {
    Shard(ShardId),
    AnyShards,
    /// Of keys that no other command uses.
    Gets,
}

fn open(members: &[Member]) -> impl Iterator<Item = &Member> + Clone {
    members.iter().filter(|member| member.is_open())
}

/// The ends of the sections, which run one after the other. Each begins with an open member.
pub(super) fn section_ends(members: &[Member]) -> Vec<usize> {
    let mut ends = Vec::new();
    if open(members).any(|member| member.writes) {
        let mut previous = &members[0];
        for (at, member) in members.iter().enumerate().skip(1).filter(|(_, one)| one.is_open()) {
            if !are_alike(previous, member) {
                ends.push(at);
            }
            previous = member;
        }
    }
    ends.push(members.len());
    let starts = std::iter::once(&0).chain(&ends);
    let waits = starts.zip(&ends).map(|(start, end)| waits_of(&members[*start..*end]));
    if ends.len() > 1 && waits.sum::<usize>() > SEPARATE_WAITS_MAX {
        vec![members.len()]
    } else {
        ends
    }
}

/// Whether two neighbors belong together even in a short pipeline.
fn are_alike(first: &Member, second: &Member) -> bool {
    match (first.is_transaction(), second.is_transaction()) {
        (false, false) => !second.follows_reply,
        (true, true) => {
            first.writes == second.writes && (!first.writes || first.shard == second.shard)
        }
        _ => false,
    }
}

/// The round trips and syncs of a section, one after the other.
fn waits_of(section: &[Member]) -> usize {
    let spans_shards = open(section).any(|member| member.shard.is_none())
        || (keeps_order(section) && open(section).any(|member| member.shard != section[0].shard));
    match (open(section).any(|member| member.writes), spans_shards) {
        (false, false) => 1,
        (false, true) => 2,
        (true, false) => 3,
        (true, true) => 5,
    }
}

/// Whether a section keeps its order across keys. Applications store a job and then push its id,
/// without `MULTI`. Only single reads, plain commands, and repetitions of one command may be
/// divided.
pub(super) fn keeps_order(section: &[Member]) -> bool {
    let is_plain = |member: &Member| matches!(member.last.parsed, Parsed::Keys(_));
    let is_repetition = |member: &Member| member.last.command == section[0].last.command;
    let is_divisible = || {
        open(section).all(|member| member.shard.is_some() && !member.is_transaction())
            && open(section).skip(1).all(|member| !member.follows_reply)
            && (open(section).all(is_plain) || open(section).all(is_repetition))
    };
    open(section).any(|member| member.writes || member.queued.is_some()) && !is_divisible()
}

/// The lane of each member of a step.
pub(super) fn lanes(members: &[&mut Member], keeps_order: bool, node: &dyn Node) -> Vec<Lane> {
    planted_bug!(node, DependentCallsDivided, {
        let lane = |member: &&mut Member| member.shard.map_or(Lane::AnyShards, Lane::Shard);
        return members.iter().map(lane).collect();
    });
    if keeps_order {
        return vec![Lane::AnyShards; members.len()];
    }
    let keys_of = |is_needed: bool, matches: &dyn Fn(&Member) -> bool| {
        let matching = members.iter().filter(|member| is_needed && matches(member));
        BTreeSet::from_iter(matching.flat_map(|member| member.keys()))
    };
    // A member with several keys of one shard could link further ones to those of several shards.
    let links_keys = |member: &Member| member.shard.is_none() || member.keys().nth(1).is_some();
    let linked = keys_of(members.iter().any(|member| member.shard.is_none()), &links_keys);
    let has_gets = members.iter().any(|member| member.is_get);
    let mut of_others = keys_of(has_gets, &|member| !member.is_get);
    planted_bug!(node, ReadOvertakesWrite, of_others.clear());
    let lane_of = |member: &&mut Member| {
        let uses =
            |keys: &BTreeSet<_>| !keys.is_empty() && member.keys().any(|key| keys.contains(key));
        match member.shard {
            Some(_) if member.is_get && !uses(&of_others) => Lane::Gets,
            Some(shard) if !uses(&linked) => Lane::Shard(shard),
            _ => Lane::AnyShards,
        }
    };
    members.iter().map(lane_of).collect()
}
