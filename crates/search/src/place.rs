//! Places on a spherical Earth.

use crate::arguments::parse_number;
use crate::number::{float_of, ordered_bytes};
use flotilla_types::earth;
use std::ops::RangeInclusive;

/// In degrees.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Place {
    longitude: f64,
    latitude: f64,
}

impl Place {
    pub(crate) const BYTES: usize = 16;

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

    /// The latitude comes first, so a circle is within a range of these bytes.
    pub(crate) fn encode(self) -> [u8; Place::BYTES] {
        let mut bytes = [0; Place::BYTES];
        bytes[..8].copy_from_slice(&ordered_bytes(self.latitude));
        bytes[8..].copy_from_slice(&ordered_bytes(self.longitude));
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Place> {
        let ([latitude, longitude], []) = bytes.as_chunks() else { return None };
        Place::new([float_of(*longitude), float_of(*latitude)])
    }

    /// They include the latitude of each place within this distance, also after rounding.
    pub(crate) fn latitudes_within(self, meters: f64) -> RangeInclusive<f64> {
        let degrees = (meters / earth::RADIUS_METERS).to_degrees() + 1e-5;
        self.latitude - degrees..=self.latitude + degrees
    }

    pub(crate) fn meters_to(self, other: Place) -> f64 {
        earth::meters_between([self.longitude, self.latitude], [other.longitude, other.latitude])
    }
}
