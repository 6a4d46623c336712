//! Distances on a spherical Earth, for the `GEO` commands and for searches.

/// The value that Redis uses.
pub const RADIUS_METERS: f64 = 6_372_797.560_856;

/// By the haversine formula. Each place is a longitude and a latitude, in degrees.
pub fn meters_between(from: [f64; 2], to: [f64; 2]) -> f64 {
    let is_due_north = from[0] == to[0];
    let [from_longitude, from_latitude] = from.map(f64::to_radians);
    let [to_longitude, to_latitude] = to.map(f64::to_radians);
    if is_due_north {
        return RADIUS_METERS * (to_latitude - from_latitude).abs();
    }
    let north = ((to_latitude - from_latitude) / 2.0).sin();
    let east = ((to_longitude - from_longitude) / 2.0).sin();
    let haversine = north * north + from_latitude.cos() * to_latitude.cos() * east * east;
    2.0 * RADIUS_METERS * haversine.sqrt().min(1.0).asin()
}

/// Ignores case.
pub fn meters_of_unit(unit: &[u8]) -> Option<f64> {
    match &unit.to_ascii_lowercase()[..] {
        b"m" => Some(1.0),
        b"km" => Some(1000.0),
        b"ft" => Some(0.3048),
        b"mi" => Some(1609.34),
        _ => None,
    }
}
