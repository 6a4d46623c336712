//! Commands on places. A place is a member of a sorted set, and its score encodes its position.

mod point;
mod query;
mod search;

use crate::arguments::{Arguments, is, syntax_error};
use crate::collections::{SortedSet, parse_score};
use crate::events::EventRule;
use crate::table::{ONE, TWO, commands};
use crate::tree::gather;
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value};
use point::Point;
use search::search;

/// The memory of the position and the distance in the reply for one place.
const DETAIL_BYTES: usize = 320;

/// Adds the options that all searches share to a usage.
macro_rules! with_options {
    ($start:literal) => {
        concat!($start, " [ASC|DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]")
    };
}

commands! {
    "geo" {
        "geoadd", -5, ONE, [WRITE, DENY_OOM], "key [NX|XX] [CH] longitude latitude member...",
            "Adds or moves places", Run(geoadd),
            event: EventRule::Edits("zadd");
        "geopos", -2, ONE, [READ_ONLY], "key [member...]",
            "Returns the positions of places", Run(geopos);
        "geohash", -2, ONE, [READ_ONLY], "key [member...]",
            "Returns the geohashes of places", Run(geohash);
        "geodist", -4, ONE, [READ_ONLY], "key member member [M|KM|FT|MI]",
            "Returns the distance between two places", Run(geodist);
        "geosearch", -7, ONE, [READ_ONLY],
            with_options!("key FROMMEMBER member|FROMLONLAT longitude latitude \
                BYRADIUS radius|BYBOX width height unit"),
            "Returns the places in a circle or box", Run(search);
        "geosearchstore", -8, TWO, [WRITE, DENY_OOM],
            "destination key FROMMEMBER member|FROMLONLAT longitude latitude \
             BYRADIUS radius|BYBOX width height unit [ASC|DESC] [COUNT count [ANY]] [STOREDIST]",
            "Stores the places in a circle or box", Run(search),
            event: EventRule::Stores("geosearchstore");
        "georadius", -6, ONE.and_found(|words| destination(words, 6)),
            [WRITE, DENY_OOM, OPTIONAL_STORE],
            with_options!("key longitude latitude radius unit [STORE|STOREDIST destination]"),
            "Returns or stores the places around a position", Run(search),
            event: EventRule::Stores("georadiusstore");
        "georadius_ro", -6, ONE, [READ_ONLY], with_options!("key longitude latitude radius unit"),
            "Returns the places around a position", Run(search);
        "georadiusbymember", -5, ONE.and_found(|words| destination(words, 5)),
            [WRITE, DENY_OOM, OPTIONAL_STORE],
            with_options!("key member radius unit [STORE|STOREDIST destination]"),
            "Returns or stores the places around a place", Run(search),
            event: EventRule::Stores("georadiusstore");
        "georadiusbymember_ro", -5, ONE, [READ_ONLY], with_options!("key member radius unit"),
            "Returns the places around a place", Run(search);
    }
}

fn destination(words: &[Bytes], first_option: usize) -> Vec<usize> {
    let mut found = Vec::new();
    let mut options = words.iter().enumerate().skip(first_option);
    while options.any(|(_, word)| is(word, "store") || is(word, "storedist")) {
        found = Vec::from_iter(options.next().map(|(position, _)| position));
    }
    found
}

fn parse_point(longitude: &[u8], latitude: &[u8]) -> Result<Point, Value> {
    let parse = |word| parse_score(word).ok_or_else(|| Value::error("value is not a valid float"));
    let point = Point { longitude: parse(longitude)?, latitude: parse(latitude)? };
    if !point.is_on_map() {
        return Err(Value::error(format_args!(
            "invalid longitude,latitude pair {:.6},{:.6}",
            point.longitude, point.latitude
        )));
    }
    Ok(point)
}

/// Returns its length in meters.
fn parse_unit(word: &[u8]) -> Result<f64, Value> {
    flotilla_types::earth::meters_of_unit(word)
        .ok_or_else(|| Value::error("unsupported unit provided. please use M, KM, FT, MI"))
}

fn distance_reply(distance: f64) -> Value {
    Value::bulk(format_args!("{distance:.4}"))
}

fn point_reply(point: Point, protocol: Protocol) -> Value {
    let degrees = |degrees: f64| match protocol {
        Protocol::Resp3 => Value::Double(degrees),
        Protocol::Resp2 => {
            Value::bulk(format!("{degrees:.17}").trim_end_matches('0').trim_end_matches('.'))
        }
    };
    Value::Array(vec![degrees(point.longitude), degrees(point.latitude)])
}

fn geoadd(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let is_option = |word: &&Bytes| ["nx", "xx", "ch"].iter().any(|option| is(word, option));
    let option_count = arguments.words[1..].iter().take_while(is_option).count();
    let (start, places) = arguments.words.split_at(1 + option_count);
    let has = |option| start[1..].iter().any(|word| is(word, option));
    let (places, []) = places.as_chunks() else { return Err(syntax_error().into()) };
    if has("nx") && has("xx") {
        return Err(syntax_error().into());
    }
    let mut zadd = [&[Bytes::from_static(b"zadd")], start].concat();
    for [longitude, latitude, member] in places {
        cx.charge(20)?;
        zadd.extend([parse_point(longitude, latitude)?.score().to_string().into(), member.clone()]);
    }
    cx.run(&zadd)
}

fn locate(
    cx: &mut Context,
    arguments: &Arguments,
    members: &[Bytes],
) -> Result<Vec<Option<Point>>, Stop> {
    let set = SortedSet::open_or_new(cx, &arguments.key()?)?;
    gather(members, |member| Ok(set.score(cx, member)?.map(Point::from_score)))
}

fn geopos(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let points = locate(cx, arguments, &arguments.words[1..])?.into_iter();
    cx.hold(points.len() * DETAIL_BYTES)?;
    let reply = |point| point_reply(point, cx.protocol());
    Ok(Value::Array(points.map(|point| point.map_or(Value::NullArray, reply)).collect()))
}

fn geohash(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let points = locate(cx, arguments, &arguments.words[1..])?.into_iter();
    let hashes = points.map(|point| point.map(Point::geohash).map_or(Value::Null, Value::bulk));
    Ok(Value::Array(hashes.collect()))
}

fn geodist(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let unit_meters = match &arguments.words[3..] {
        [] => 1.0,
        [unit] => parse_unit(unit)?,
        _ => return Err(syntax_error().into()),
    };
    Ok(match locate(cx, arguments, &arguments.words[1..3])?[..] {
        [Some(from), Some(to)] => distance_reply(from.distance(to) / unit_meters),
        _ => Value::Null,
    })
}
