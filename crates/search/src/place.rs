//! Places on a spherical Earth.

use crate::arguments::parse_number;
use flotilla_types::earth;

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

    pub(crate) fn meters_to(self, other: Place) -> f64 {
        earth::meters_between([self.longitude, self.latitude], [other.longitude, other.latitude])
    }
}
