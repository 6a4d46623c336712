//! The groups of commands that Redis has in modules. Clients use a group if the server lists its
//! module or its commands.

use crate::Parsed;
use crate::arguments::{Arguments, ParseResult};
use flotilla_api::redis::Value;

#[derive(Debug)]
pub struct Module {
    pub name: &'static str,
    /// Two digits each for the minor version and the patch.
    pub version: i64,
    pub(super) group: &'static str,
}

static MODULES: &[Module] = &[
    Module { name: "ReJSON", version: 20800, group: "json" },
    Module { name: "search", version: 21000, group: "search" },
];

impl Module {
    pub fn all() -> impl Iterator<Item = &'static Module> {
        MODULES.iter()
    }
}

/// `MODULE LIST`.
pub(crate) fn list(_: &Arguments) -> ParseResult {
    let describe = |module: &Module| {
        Value::Map(vec![
            ("name", Value::bulk(module.name)),
            ("ver", Value::Integer(module.version)),
            ("path", Value::bulk("")),
            ("args", Value::Array(Vec::new())),
        ])
    };
    Ok(Parsed::Reply(Value::Array(Module::all().map(describe).collect())))
}
