//! Finds the places in an area, and returns or stores them.

use super::point::Point;
use super::query::{Order, Query};
use super::{distance_reply, point_reply};
use crate::arguments::Arguments;
use crate::collections::{Scored, SortedSet};
use crate::tree::gather;
use crate::{Context, Stop};
use flotilla_api::redis::{Protocol, Value};

/// Candidates are read in batches, so that `ANY` can end a search early.
const BATCH: u64 = 1000;

struct Found {
    place: Scored,
    /// In the unit of the query.
    distance: f64,
}

pub(super) fn search(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let source = arguments.key_at(usize::from(arguments.name == "geosearchstore"))?;
    let set = SortedSet::open_or_new(cx, &source)?;
    let query = Query::parse(cx, arguments, &set)?;
    let mut found = find(cx, &set, &query)?;
    match query.order {
        Some(Order::NearestFirst) => found.sort_by(|a, b| a.distance.total_cmp(&b.distance)),
        Some(Order::FarthestFirst) => found.sort_by(|a, b| b.distance.total_cmp(&a.distance)),
        None => {}
    }
    found.truncate(query.count.unwrap_or(usize::MAX));
    let Some(destination) = &query.destination else {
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

/// In the order of their scores.
fn find(cx: &mut Context, set: &SortedSet, query: &Query) -> Result<Vec<Found>, Stop> {
    let (Some(center), Some(area)) = (query.center, query.area) else { return Ok(Vec::new()) };
    let enough = if query.takes_any { query.count } else { None }.unwrap_or(usize::MAX);
    let ranges = gather(area.cover(center), |scores| {
        Ok(set.rank_of_score(cx, scores.start as f64)?..set.rank_of_score(cx, scores.end as f64)?)
    })?;
    let batches = ranges.into_iter().flat_map(|ranks| {
        let end = ranks.end;
        ranks.step_by(BATCH as usize).map(move |start| start..end.min(start + BATCH))
    });
    let mut found = Vec::new();
    let mut examine = |ranks| {
        for place in set.range(cx, ranks)? {
            cx.charge(20)?;
            let point = Point::from_score(place.score);
            if found.len() < enough && area.contains(center, point) {
                found.push(Found { place, distance: center.distance(point) / query.unit_meters });
            }
        }
        Ok(found.len())
    };
    if query.takes_any {
        for batch in batches {
            if examine(batch)? == enough {
                break;
            }
        }
    } else {
        gather(batches, examine)?;
    }
    Ok(found)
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
