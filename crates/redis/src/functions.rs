//! Finds the libraries of the functions in a call (decision 74).
//!
//! The read is linearizable and never cached, so a call sees every change that was acknowledged
//! before it began. The executor looks up the functions that are not found here.

use crate::Service;
use bytes::Bytes;
use flotilla_commands::functions::Owner;
use flotilla_commands::{CallRequest, Flags, Invocation, ScriptId};
use flotilla_gateway::requests;
use flotilla_protocol::request::Failure;
use flotilla_types::{ColdCollect, Operation, OperationResult};
use std::collections::{BTreeMap, BTreeSet};

/// Limits the read of one call.
const NAMES_MAX: usize = 128;

/// A call that changes libraries must see its own changes.
pub(crate) fn can_resolve(request: &CallRequest) -> bool {
    commands_with(request, Flags::RUNS_SCRIPT).next().is_some()
        && commands_with(request, Flags::WRITE).next().is_none()
}

pub(crate) async fn resolve(
    request: &CallRequest,
    service: &Service,
) -> Result<BTreeMap<Bytes, ScriptId>, Failure> {
    let names: BTreeSet<&Bytes> =
        commands_with(request, Flags::RUNS_SCRIPT).map(|call| &call.words[1]).cold_collect();
    let owners = Owner::visible_to(&request.caller);
    let mut gets = Vec::new();
    for name in names.iter().take(NAMES_MAX) {
        gets.extend(owners.iter().map(|owner| Operation::Get(owner.function_key(name))));
    }
    let read = service.send(requests::run(gets)).await?;
    let mut libraries = BTreeMap::new();
    for (name, results) in names.into_iter().zip(read.results.chunks(owners.len())) {
        if let Some(sha) = results.iter().find_map(library_in) {
            libraries.insert(name.clone(), sha);
        }
    }
    Ok(libraries)
}

/// The commands on functions that have this flag.
fn commands_with(request: &CallRequest, flag: Flags) -> impl Iterator<Item = &Invocation> {
    let commands = request.commands.iter();
    commands.filter(move |each| each.command.has(Flags::FUNCTIONS) && each.command.has(flag))
}

fn library_in(result: &OperationResult) -> Option<ScriptId> {
    let OperationResult::Value { value, .. } = result else { return None };
    value[..].try_into().ok()
}
