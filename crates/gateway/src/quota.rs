//! Judges a write at a full quota by its effect (decision 93).
//!
//! A leader refuses each write that may add bytes: it knows neither the old sizes, nor what the
//! write removes in other shards. The sender then reads those sizes, and sends the write again with
//! a relief if it adds nothing. So only refused writes cost a read.

use crate::{Gateway, Pending, PendingReply, RequestPermit, on_behalf_of, requests};
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_protocol::terms::{PackedTerms, Relief};
use flotilla_types::{
    Change, Check, Edit, Expected, Head, Instant, Key, Mutation, Operation, OperationResult,
    Outcome, Pages, Space,
};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// The keys that exist.
type Present<'a> = BTreeMap<&'a Key, Stored>;

#[derive(Clone, Copy)]
struct Stored {
    head: Head,
    /// What a large collection has besides its head.
    page_bytes: u64,
}

#[inline]
pub(crate) fn may_refuse(node: &dyn Gateway, request: &Request) -> bool {
    request.has_mutation(|write| has_quota(node, write.key.space()))
}

fn has_quota(node: &dyn Gateway, space: Space) -> bool {
    node.limit_of(space).is_some_and(|limit| !limit.is_cache)
}

/// The first attempt begins at once. All share the timeout and the recipient.
pub(crate) fn send(
    node: Rc<dyn Gateway>,
    request: Request,
    mut terms: PackedTerms,
    permit: Option<RequestPermit>,
    timeout: Duration,
) -> Pending<Reply> {
    let deadline = node.now() + timeout;
    let recipient = node.replace_recipient(None);
    node.replace_recipient(recipient.clone());
    let permit = permit.map(Arc::new);
    let attempt = move |node: &dyn Gateway, request, terms, timeout| match &permit {
        Some(permit) => node.send_admitted(request, terms, permit.for_attempt(), timeout),
        None => PendingReply::boxed(node.send(request, terms, timeout)),
    };
    let first = attempt(&*node, request.clone(), terms.clone(), timeout);
    Box::pin(async move {
        let reply = first.await;
        let Reply::Failed(Failure {
            reason: FailureReason::DatabaseFull,
            outcome: Outcome::NotApplied,
            ..
        }) = reply
        else {
            return reply;
        };
        let is_limited = |space: Space| space.is_internal() || has_quota(&*node, space);
        match read_present(&*node, &request, deadline).await {
            Ok(present) if adds_bytes(&request, &present, is_limited) => return reply,
            Ok(_) => {}
            // The holder of a lock would take the refusal for final.
            Err(failure) if request.key().is_some() => return Reply::Failed(failure),
            Err(_) => return reply,
        }
        terms.change(|terms| terms.relief = Relief::Drain);
        on_behalf_of(&*node, recipient, || {
            attempt(&*node, request, terms, deadline.saturating_since(node.now()))
        })
        .await
    })
}

async fn read_present<'a>(
    node: &dyn Gateway,
    request: &'a Request,
    deadline: Instant,
) -> Result<Present<'a>, Failure> {
    let read = async |keys: BTreeSet<&'a Key>, operation: fn(Key) -> Operation| {
        let reads = requests::run(keys.iter().map(|key| operation((*key).clone())).collect());
        let results = reads.send(node, deadline.saturating_since(node.now())).await?.results;
        Ok::<_, Failure>(keys.into_iter().zip(results))
    };
    let mut present = Present::new();
    for (key, result) in read(request.keys().collect(), Operation::Head).await? {
        if let OperationResult::Head(head) = result {
            present.insert(key, Stored { head, page_bytes: 0 });
        }
    }
    let collections = present.iter().filter(|(_, stored)| stored.head.tag.is_collection());
    for (key, result) in read(collections.map(|(key, _)| *key).collect(), Operation::Get).await? {
        if let OperationResult::Value { tag, value, .. } = result {
            present
                .entry(key)
                .and_modify(|stored| stored.page_bytes = Pages::bytes_below(tag, &value));
        }
    }
    Ok(present)
}

/// Whether a limited space would grow. If the checks are undecided, either branch counts.
fn adds_bytes(request: &Request, present: &Present, is_limited: impl Fn(Space) -> bool) -> bool {
    let grows = |writes: &mut dyn Iterator<Item = &Mutation>| {
        growth(writes, present).into_iter().any(|(space, bytes)| bytes > 0 && is_limited(space))
    };
    let Some(transaction) = request.transaction() else { return grows(&mut request.mutations()) };
    let branch_grows =
        |own| grows(&mut transaction.branch(own).iter().filter_map(Operation::mutation));
    let results = || transaction.checks.iter().map(|check| holds(check, present));
    // The length of a head does not show the pages that move with it.
    request.has_mutation(|write| write.as_edit() == Some(&Edit::Detach))
        || (results().all(|holds| holds != Some(false)) && branch_grows(true))
        || (results().any(|holds| holds != Some(true)) && branch_grows(false))
}

fn holds(check: &Check, present: &Present) -> Option<bool> {
    let version = present.get(&check.key).map(|stored| stored.head.version);
    match check.expected {
        Expected::Exists(exists) => Some(exists == version.is_some()),
        Expected::Version(expected) => Some(version == Some(expected)),
        Expected::Value(_) | Expected::AbsentSince(_) => None,
    }
}

fn growth(writes: &mut dyn Iterator<Item = &Mutation>, present: &Present) -> BTreeMap<Space, i64> {
    let mut lengths = BTreeMap::new();
    let mut growth = BTreeMap::new();
    for write @ Mutation { key, condition, .. } in writes {
        let stored = present.get(key);
        let has_other_type = stored.is_some_and(|stored| !stored.head.tag.is_string());
        let frees_pages = matches!(write.change, Change::Put { .. } | Change::Delete);
        let length_of = |stored: &Stored| {
            u64::from(stored.head.value_bytes) + if frees_pages { stored.page_bytes } else { 0 }
        };
        let earlier = lengths.get(key).copied();
        let old = earlier.unwrap_or(stored.map(length_of));
        let new = match earlier {
            None if has_other_type && condition.requires_string() => continue,
            None if !condition.holds(stored.map(|stored| stored.head.version)) => continue,
            // The version after an earlier write is unknown, so the condition may be false.
            Some(_) if !condition.is_always() => old.max(write.length_after(old)),
            _ => write.length_after(old),
        };
        let bytes =
            |length: Option<u64>| length.map_or(0, |own| own as i64 + key.as_bytes().len() as i64);
        *growth.entry(key.space()).or_default() += bytes(new) - bytes(old);
        lengths.insert(key, new);
    }
    growth
}
