//! Random numbers from the operating system.

use flotilla_types::Rng;
use std::fs::File;
use std::io::{self, Read};

/// A generator with a seed from the operating system, for ids that must be unique.
///
/// # Errors
/// If /dev/urandom cannot be read.
pub fn random() -> io::Result<Rng> {
    Ok(Rng::new(u64::from_le_bytes(random_bytes()?)))
}

/// Random bytes for secrets.
///
/// # Errors
/// If /dev/urandom cannot be read.
pub fn random_bytes<const COUNT: usize>() -> io::Result<[u8; COUNT]> {
    let mut bytes = [0; COUNT];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(bytes)
}
