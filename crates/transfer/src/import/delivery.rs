//! Sends a batch only after `100 Continue`, unless a proxy makes that impossible (decision 54).
//!
//! Such a proxy is as silent as a frozen node, which must not get the batch. So each endpoint first
//! gets an empty one, which is harmless at any time. A node always sends `100 Continue` for it.

use super::size::RequestSize;
use flotilla_api::ErrorCode;
use flotilla_client::{Client, ClientError, Endpoint, Method, Request, Response};
use flotilla_types::Key;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// How long each probe holds back its body.
const WAITS: [Duration; 3] =
    [Duration::from_secs(1), Duration::from_secs(2), Duration::from_secs(3)];
/// The body may have caused a `100 Continue` that follows it within this time.
const ECHO_TIME: Duration = Duration::from_secs(1);

/// What is known about the batches so far. Clones share their knowledge.
#[derive(Clone, Debug, Default)]
pub struct Deliveries {
    /// How each endpoint takes batches.
    known: Arc<Mutex<BTreeMap<String, Delivery>>>,
    in_doubt: Arc<Mutex<BTreeSet<Key>>>,
    pub(super) request_size: RequestSize,
}

#[derive(Clone, Copy, Debug)]
enum Delivery {
    AfterContinue,
    AtOnce,
}

pub(super) fn batch_request() -> Request {
    Request::new(Method::POST, "/v1/batch").header("content-type", "application/json")
}

impl Deliveries {
    /// `client` must have only this endpoint.
    pub(super) async fn send(
        &self,
        client: &Client,
        endpoint: &Endpoint,
        mut batch: Request,
    ) -> Result<Response, ClientError> {
        let name = endpoint.to_string();
        let mut delivery = self.known().get(&name).copied();
        if delivery.is_none()
            && let Some(found) = probe(client, &batch).await?
        {
            self.known().insert(name, found);
            delivery = Some(found);
        }
        if !matches!(delivery, Some(Delivery::AtOnce)) {
            batch = batch.expect_continue();
        }
        client.send(&batch).await?.into_success()
    }

    /// The keys of writes with an unknown outcome, which may still take effect.
    pub(super) fn in_doubt(&self) -> MutexGuard<'_, BTreeSet<Key>> {
        self.in_doubt.lock().expect("no holder panics")
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<String, Delivery>> {
        self.known.lock().expect("no holder panics")
    }
}

/// `None` if the endpoint is too slow to tell.
async fn probe(client: &Client, batch: &Request) -> Result<Option<Delivery>, ClientError> {
    for wait in WAITS {
        // The user may have only the database of this batch.
        let empty = batch.clone().body("{\"ops\":[]}\n");
        let (response, continued_after) = client.probe_continue(empty, wait).await?;
        // 417 is "Expectation Failed".
        if response.status == 417 {
            break;
        }
        let is_bad_body =
            response.problem().is_some_and(|problem| problem.code == ErrorCode::BadBody.as_str());
        // Other refusals may come before the body is read.
        if !is_bad_body {
            response.into_success()?;
        }
        match continued_after {
            None => break,
            Some(time) if time < wait => return Ok(Some(Delivery::AfterContinue)),
            // A proxy that forwards only whole requests does this each time; a slow node does not.
            Some(time) if time < wait + ECHO_TIME => {}
            Some(_) => return Ok(None),
        }
    }
    Ok(Some(Delivery::AtOnce))
}
