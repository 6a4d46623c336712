//! `math`, with seeded random numbers.

use super::Member::{self, Function, Guarded, Standard};
use super::{charge_arguments, one};
use crate::vm::{Error, Lua, Result};

pub(super) const MEMBERS: &[Member] = &[
    Standard(&["abs", "acos", "asin", "atan", "atan2", "ceil", "cos", "cosh", "deg", "exp"]),
    Standard(&["floor", "fmod", "frexp", "huge", "ldexp", "log", "log10", "mod", "modf", "pi"]),
    Standard(&["pow", "rad", "sin", "sinh", "sqrt", "tan", "tanh"]),
    Guarded("max", charge_arguments),
    Guarded("min", charge_arguments),
    Function("random", random),
    Function("randomseed", randomseed),
];

/// POSIX `lrand48`, so that a seed gives the same numbers as in Redis.
#[derive(Clone, Copy)]
pub(super) struct Random(u64);

impl Random {
    /// A number in [0, 1).
    fn unit(&mut self) -> f64 {
        const RANGE: u64 = i32::MAX as u64;
        self.0 = self.0.wrapping_mul(0x5_DEEC_E66D).wrapping_add(11) % (1 << 48);
        ((self.0 >> 17) % RANGE) as f64 / RANGE as f64
    }
}

fn random(lua: &mut Lua) -> Result<usize> {
    let mut generator = match lua.settings().random {
        Some(generator) => generator,
        None => Random(lua.ask(|host| Ok(host.seed()))?),
    };
    let unit = generator.unit();
    lua.settings().random = Some(generator);
    let (low, high) = match lua.argument_count() {
        0 => return one(lua.push_number(unit)),
        1 => (1.0, lua.integer(1)? as f64),
        2 => (lua.integer(1)? as f64, lua.integer(2)? as f64),
        _ => return Err(Error::new("wrong number of arguments")),
    };
    if low > high {
        return Err(lua.bad_argument(lua.argument_count(), "interval is empty"));
    }
    one(lua.push_number((unit * (high - low + 1.0)).floor() + low))
}

fn randomseed(lua: &mut Lua) -> Result<usize> {
    let seed = u64::from(lua.integer(1)? as u32);
    lua.settings().random = Some(Random((seed << 16) | 0x330E));
    Ok(0)
}
