//! The groups of commands that Redis has in modules. Clients use a group if the server lists its
//! module or its commands, so both appear only at a format level that allows them.

use super::{Command, Flags};
use crate::Parsed;
use crate::arguments::{Arguments, ParseResult};
use flotilla_api::redis::Value;
use flotilla_types::Feature;

#[derive(Debug)]
pub struct Module {
    pub name: &'static str,
    /// Two digits each for the minor version and the patch.
    pub version: i64,
    pub(super) group: &'static str,
    feature: Feature,
}

static MODULES: &[Module] = &[
    Module { name: "ReJSON", version: 20800, group: "json", feature: Feature::Documents },
    Module { name: "search", version: 21000, group: "search", feature: Feature::Search },
];

impl Module {
    pub fn all_at(format_level: u32) -> impl Iterator<Item = &'static Module> {
        MODULES.iter().filter(move |module| module.feature.is_allowed_at(format_level))
    }
}

impl Command {
    /// Whether `COMMAND` shows it.
    pub(super) fn is_listed_at(&self, format_level: u32) -> bool {
        if self.has(Flags::REDIS_8) {
            return Feature::Redis8Commands.is_allowed_at(format_level);
        }
        let module = MODULES.iter().find(|module| module.group == self.group);
        module.is_none_or(|module| module.feature.is_allowed_at(format_level))
    }
}

/// `MODULE LIST`.
pub(crate) fn list(arguments: &Arguments) -> ParseResult {
    let describe = |module: &Module| {
        Value::Map(vec![
            ("name", Value::bulk(module.name)),
            ("ver", Value::Integer(module.version)),
            ("path", Value::bulk("")),
            ("args", Value::Array(Vec::new())),
        ])
    };
    let modules = Module::all_at(arguments.limits.format_level);
    Ok(Parsed::Reply(Value::Array(modules.map(describe).collect())))
}
