//! The puts of a batch that have `type` and `items`. Each is one call of the executor.

use super::{Batch, failed, failed_write, lost};
use crate::access::forbidden;
use crate::request::HttpRequest;
use crate::routes::{condition_problem, not_built};
use bytes::Bytes;
use flotilla_api::http::{BatchOp, BatchResult, CollectionPut};
use flotilla_api::redis::{Protocol, Value};
use flotilla_api::{ErrorCode, Problem};
use flotilla_commands::transfer::{Item, add_commands, parse_items};
use flotilla_commands::{Answer, CallReply, CallRequest, Caller, ErrorKind};
use flotilla_executor::{reply_of, request_of};
use flotilla_gateway::requests;
use flotilla_types::{Key, KeyAccess, Operation, OperationResult, Outcome, Ttl, Version};

/// Refuses the whole batch, like any malformed operation.
pub(super) fn check(request: &HttpRequest<'_>, ops: &[BatchOp]) -> Result<(), Problem> {
    for (place, op) in ops.iter().enumerate() {
        let BatchOp::PutCollection(put) = op else { continue };
        if request.idempotency_key()?.is_some() {
            return Err(not_built("the header Idempotency-Key on a put with items"));
        }
        // Parsed items take many times the memory of their text, so they are not kept.
        parse_items(put.value_type, &put.items_json)
            .map_err(|error| Problem::new(ErrorCode::BadBody, format!("ops[{place}]: {error}")))?;
    }
    Ok(())
}

impl Batch {
    /// The caller may write the key.
    pub(super) async fn put_collection(&self, put: CollectionPut) -> BatchResult {
        let refused = |problem| failed(problem, Some(Outcome::NotApplied));
        let key = put.key.clone();
        // The result of an append depends on the content.
        if put.is_append && !self.caller.rights.allows_key(KeyAccess::Read, &key) {
            return refused(forbidden());
        }
        let required_version = put.if_version.map(Version);
        let items = match parse_items(put.value_type, &put.items_json) {
            Ok(items) => items,
            Err(error) => return refused(Problem::new(ErrorCode::BadBody, error)),
        };
        let has_ttl = put.ttl.is_some() || items.iter().any(Item::has_deadline);
        let request = request_of(&call_of(put, items, self.caller.rights.is_beyond_quota));
        match self.send(request).await.and_then(reply_of) {
            Ok(CallReply::Done(Answer { values, version, has_written, .. })) => {
                let existed = values.first() == Some(&Value::Integer(1));
                let exists = values.last() == Some(&Value::Integer(1));
                let version = if has_written { version } else { required_version };
                match version {
                    _ if !exists && has_ttl => BatchResult::Expired,
                    _ if !exists => BatchResult::Deleted { deleted: existed },
                    Some(version) => BatchResult::Put { version, created: !existed },
                    None => BatchResult::Superseded { created: !existed },
                }
            }
            Ok(CallReply::WatchFailed) => BatchResult::Failed {
                problem: condition_problem(),
                outcome: Some(Outcome::NotApplied),
                present: self.version_of(key).await,
            },
            Ok(CallReply::Refused(ref error @ Value::Error(ref text))) => {
                refused(problem_of_reply(ErrorKind::of(error), text))
            }
            Ok(_) => lost(true),
            Err(failure) => failed_write(failure),
        }
    }

    async fn version_of(&self, key: Key) -> Option<Version> {
        let result = self.send(requests::run(vec![Operation::Head(key)])).await.ok()?;
        let OperationResult::Head(head) = result.results.first()? else { return None };
        Some(head.version)
    }
}

/// Its first and its last reply say whether the key exists before and after.
fn call_of(put: CollectionPut, items: Vec<Item>, is_beyond_quota: bool) -> CallRequest {
    let key = put.key.to_bytes();
    let command = |name: &'static str| vec![Bytes::from(name), key.clone()];
    let expiry = |name, ms: u128| [command(name), vec![ms.to_string().into()]].concat();
    let mut commands = vec![command(if put.is_append { "EXISTS" } else { "DEL" })];
    commands.extend(add_commands(&key, put.value_type, &items));
    match put.ttl {
        Some(Ttl::For(time)) => commands.push(expiry("PEXPIRE", time.as_millis())),
        Some(Ttl::Until(deadline)) => commands.push(expiry("PEXPIREAT", deadline.0.into())),
        None => {}
    }
    commands.push(command("EXISTS"));
    let mut call =
        CallRequest::from_words(Caller::admin(), put.key.space(), Protocol::Resp2, commands);
    std::sync::Arc::make_mut(&mut call.caller).rights.is_beyond_quota = is_beyond_quota;
    call.is_all_or_nothing = true;
    if let Some(version) = put.if_version {
        call.watched.push((put.key, (version != 0).then_some(Version(version))));
    }
    call
}

fn problem_of_reply(kind: Option<ErrorKind>, text: &str) -> Problem {
    let (_code, detail) = text.split_once(' ').unwrap_or_default();
    match kind {
        Some(ErrorKind::WrongType) => {
            Problem::new(ErrorCode::WrongType, "the key has another type")
        }
        Some(ErrorKind::Limit) => Problem::new(ErrorCode::TooLarge, detail),
        _ => Problem::new(ErrorCode::BadBody, detail),
    }
}
