//! Places on a spherical Earth.

use crate::arguments::{keyword, parse_number};

/// The value that Redis uses.
const EARTH_RADIUS_METERS: f64 = 6_372_797.560_856;

/// In degrees.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Place {
    longitude: f64,
    latitude: f64,
}

impl Place {
    /// The longitude comes first. `None` if there is no such place.
    pub(crate) fn new([longitude, latitude]: [f64; 2]) -> Option<Place> {
        let exists = longitude.abs() <= 180.0 && latitude.abs() <= 90.0;
        exists.then_some(Place { longitude, latitude })
    }

    /// Reads two numbers with a comma or a space between them.
    pub(crate) fn parse(text: &[u8]) -> Option<Place> {
        let (longitude, latitude) = str::from_utf8(text).ok()?.trim().split_once([',', ' '])?;
        let degrees = |text: &str| parse_number(text.trim().as_bytes());
        Place::new([degrees(longitude)?, degrees(latitude)?])
    }

    /// By the haversine formula.
    pub(crate) fn meters_to(self, other: Place) -> f64 {
        let haversine = |degrees: f64| (degrees.to_radians() / 2.0).sin().powi(2);
        let widths = self.latitude.to_radians().cos() * other.latitude.to_radians().cos();
        let sum = haversine(other.latitude - self.latitude)
            + widths * haversine(other.longitude - self.longitude);
        2.0 * EARTH_RADIUS_METERS * sum.sqrt().min(1.0).asin()
    }
}

pub(crate) fn meters_of_unit(unit: &[u8]) -> Option<f64> {
    match keyword(unit).as_str() {
        "M" => Some(1.0),
        "KM" => Some(1_000.0),
        "MI" => Some(1_609.34),
        "FT" => Some(0.3048),
        _ => None,
    }
}
