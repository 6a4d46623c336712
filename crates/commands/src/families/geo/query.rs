//! Parses the six commands that search an area.

use super::point::{Area, Point};
use super::{parse_point, parse_unit};
use crate::arguments::{Arguments, integer, shown, syntax_error};
use crate::collections::{SortedSet, parse_score};
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::Value;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Order {
    NearestFirst,
    FarthestFirst,
}

#[derive(Default)]
pub(super) struct Query {
    /// The center and the area are `None` only if the set is empty.
    pub center: Option<Point>,
    pub area: Option<Area>,
    pub unit_meters: f64,
    pub order: Option<Order>,
    pub count: Option<usize>,
    /// The search ends with the first `count` places that it finds.
    pub takes_any: bool,
    pub with_distance: bool,
    pub with_score: bool,
    pub with_position: bool,
    pub destination: Option<Bytes>,
    pub stores_distance: bool,
    is_from_member: bool,
}

impl Query {
    pub(super) fn parse(
        cx: &mut Context,
        arguments: &Arguments,
        set: &SortedSet,
    ) -> Result<Query, Stop> {
        let mut query = Query::default();
        let words = arguments.words;
        let mut options = match arguments.name.trim_end_matches("_ro") {
            "georadius" => {
                query.center = Some(parse_point(&words[1], &words[2])?);
                query.set_circle(&words[3], &words[4])?;
                &words[5..]
            }
            "georadiusbymember" => {
                query.set_member(cx, set, &words[1])?;
                if query.center.is_some() {
                    query.set_circle(&words[2], &words[3])?;
                }
                &words[4..]
            }
            "geosearchstore" => {
                query.destination = Some(words[0].clone());
                &words[2..]
            }
            _ => &words[1..],
        };
        while !options.is_empty() {
            options = query.parse_option(cx, set, arguments.name, options)?;
        }
        query.check(arguments.name)?;
        if query.count.is_some() && !query.takes_any {
            query.order.get_or_insert(Order::NearestFirst);
        }
        Ok(query)
    }

    pub(super) fn has_details(&self) -> bool {
        self.with_distance || self.with_score || self.with_position
    }

    /// Returns the words after the first option.
    fn parse_option<'a>(
        &mut self,
        cx: &mut Context,
        set: &SortedSet,
        name: &str,
        words: &'a [Bytes],
    ) -> Result<&'a [Bytes], Stop> {
        let is_search = name.starts_with("geosearch");
        let may_store = !is_search && !name.ends_with("_ro");
        let is_from_position = self.center.is_some() && !self.is_from_member;
        let is_circle = matches!(self.area, Some(Area::Circle { .. }));
        let is_box = matches!(self.area, Some(Area::Rectangle { .. }));
        let option = words[0].to_ascii_lowercase();
        match (&option[..], &words[1..]) {
            (b"withdist", _) => self.with_distance = true,
            (b"withhash", _) => self.with_score = true,
            (b"withcoord", _) => self.with_position = true,
            (b"any", _) => self.takes_any = true,
            (b"asc", _) => self.order = Some(Order::NearestFirst),
            (b"desc", _) => self.order = Some(Order::FarthestFirst),
            (b"storedist", _) if name == "geosearchstore" => self.stores_distance = true,
            (b"count", [count, rest @ ..]) => {
                let count @ 1.. = integer(count)? else {
                    return Err(Stop::error("COUNT must be > 0"));
                };
                self.count = Some(count as usize);
                return Ok(rest);
            }
            (b"store" | b"storedist", [key, rest @ ..]) if may_store => {
                self.destination = Some(key.clone());
                self.stores_distance = option == b"storedist";
                return Ok(rest);
            }
            (b"frommember", [member, rest @ ..]) if is_search && !is_from_position => {
                self.set_member(cx, set, member)?;
                return Ok(rest);
            }
            (b"fromlonlat", [east, north, rest @ ..]) if is_search && !self.is_from_member => {
                self.center = Some(parse_point(east, north)?);
                return Ok(rest);
            }
            (b"byradius", [radius, unit, rest @ ..]) if is_search && !is_box => {
                self.set_circle(radius, unit)?;
                return Ok(rest);
            }
            (b"bybox", [width, height, unit, rest @ ..]) if is_search && !is_circle => {
                self.set_box(
                    [parse_length(width, "width")?, parse_length(height, "height")?],
                    unit,
                )?;
                return Ok(rest);
            }
            _ => return Err(syntax_error().into()),
        }
        Ok(&words[1..])
    }

    fn check(&self, name: &str) -> Result<(), Stop> {
        let is_search = name.starts_with("geosearch");
        let problem = if self.destination.is_some() && self.has_details() {
            let subject = if is_search { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            format!("{subject} is not compatible with WITHDIST, WITHHASH and WITHCOORD options")
        } else if is_search && self.area.is_none() {
            format!("exactly one of BYRADIUS and BYBOX can be specified for {name}")
        } else if self.center.is_none() && !self.is_from_member {
            format!("exactly one of FROMMEMBER or FROMLONLAT can be specified for {name}")
        } else if self.takes_any && self.count.is_none() {
            "the ANY argument requires COUNT argument".to_owned()
        } else {
            return Ok(());
        };
        Err(Stop::error(problem))
    }

    fn set_member(&mut self, cx: &mut Context, set: &SortedSet, member: &[u8]) -> Result<(), Stop> {
        self.is_from_member = true;
        self.center = set.score(cx, member)?.map(Point::from_score);
        if self.center.is_none() && !set.is_empty() {
            return Err(Stop::error(format_args!("member {} does not exist", shown(member))));
        }
        Ok(())
    }

    fn set_circle(&mut self, radius: &[u8], unit: &[u8]) -> Result<(), Value> {
        let radius = parse_length(radius, "radius")?;
        if radius < 0.0 {
            return Err(Value::error("radius cannot be negative"));
        }
        self.unit_meters = parse_unit(unit)?;
        self.area = Some(Area::Circle { radius: radius * self.unit_meters });
        Ok(())
    }

    fn set_box(&mut self, sides: [f64; 2], unit: &[u8]) -> Result<(), Value> {
        if sides.iter().any(|side| *side < 0.0) {
            return Err(Value::error("height or width cannot be negative"));
        }
        self.unit_meters = parse_unit(unit)?;
        let [width, height] = sides.map(|side| side * self.unit_meters);
        self.area = Some(Area::Rectangle { width, height });
        Ok(())
    }
}

fn parse_length(word: &[u8], name: &str) -> Result<f64, Value> {
    parse_score(word).ok_or_else(|| Value::error(format_args!("need numeric {name}")))
}
