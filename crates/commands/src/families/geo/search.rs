//! Finds the places in an area, and returns or stores them.

use super::point::Point;
use super::query::{Order, Query};
use super::{DETAIL_BYTES, distance_reply, point_reply};
use crate::arguments::Arguments;
use crate::collections::{Scored, SortedSet};
use crate::tree::{Batches, Best, Direction, gather};
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value};
use std::cmp::Ordering;

struct Found {
    place: Scored,
    /// In the unit of the query.
    distance: f64,
}

pub(super) fn search(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let source = arguments.key_at(usize::from(arguments.name == "geosearchstore"))?;
    let set = SortedSet::open_or_new(cx, &source)?;
    let query = Query::parse(cx, arguments, &set)?;
    let found = find(cx, &set, &query)?;

    let Some(destination) = &query.destination else {
        if query.has_details() {
            cx.hold(found.len() * DETAIL_BYTES)?;
        }
        let replies = found.into_iter().map(|found| reply(found, &query, cx.protocol()));
        return Ok(Value::Array(replies.collect()));
    };
    let count = found.len();
    let places = found.into_iter().map(|Found { place, distance }| {
        if query.stores_distance { Scored { score: distance, ..place } } else { place }
    });
    SortedSet::store(cx, &arguments.key_of(destination)?, places.collect())?;
    Ok(Value::Integer(count as i64))
}

fn compare(query: &Query, a: &Found, b: &Found) -> Ordering {
    match query.order {
        Some(Order::NearestFirst) => a.distance.total_cmp(&b.distance),
        Some(Order::FarthestFirst) => b.distance.total_cmp(&a.distance),
        None => Ordering::Equal,
    }
}

/// Places that the query does not tell apart are in the order of their scores.
fn find(cx: &mut Context, set: &SortedSet, query: &Query) -> Result<Vec<Found>, Stop> {
    let (Some(center), Some(area)) = (query.center, query.area) else { return Ok(Vec::new()) };

    let ranges = gather(area.cover(center), |scores| {
        Ok(set.rank_of_score(cx, scores.start as f64)?..set.rank_of_score(cx, scores.end as f64)?)
    })?;
    let mut best = Best::new(query.count.unwrap_or(usize::MAX), |a, b| compare(query, a, b));
    gather(ranges, |ranks| {
        let mut batches = Batches::new(ranks, Direction::Forward);
        while let Some(batch) = batches.next(cx, |cx, ranks| set.range(cx, ranks))? {
            for Scored { member, score } in batch {
                if query.takes_any && best.is_full() {
                    return Ok(());
                }
                cx.charge(20)?;
                let point = Point::from_score(score);
                if area.contains(center, point) {
                    // A slice would keep its whole page in memory.
                    let place = Scored { member: Bytes::copy_from_slice(&member), score };
                    let distance = center.distance(point) / query.unit_meters;
                    best.add(cx, Found { place, distance }, member.len())?;
                }
            }
        }
        Ok(())
    })?;
    Ok(best.into_sorted(cx))
}

fn reply(Found { place, distance }: Found, query: &Query, protocol: Protocol) -> Value {
    let member = Value::Bulk(place.member);
    if !query.has_details() {
        return member;
    }
    let mut row = vec![member];
    if query.with_distance {
        row.push(distance_reply(distance));
    }
    if query.with_score {
        row.push(Value::Integer(place.score as i64));
    }
    if query.with_position {
        row.push(point_reply(Point::from_score(place.score), protocol));
    }
    Value::Array(row)
}
