//! Sends the lines of one batch, and repeats those that fail.

use super::size::Attempt;
use super::{ImportCount, ImportPlan, Kind, Put, delivery};
use anyhow::anyhow;
use flotilla_api::http::PutOp;
use flotilla_client::{Client, ClientError, Request, Response, Retry, is_temporary};
use flotilla_types::{Key, Outcome, Space};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

#[derive(Deserialize)]
struct BatchResponse {
    results: Vec<BatchResult>,
}

#[derive(Deserialize)]
pub(super) struct BatchResult {
    pub(super) status: u16,
    #[serde(default)]
    pub(super) expired: bool,
    pub(super) version: Option<u64>,
    detail: Option<String>,
    outcome: Option<String>,
}

impl BatchResult {
    pub(super) fn error(&self) -> anyhow::Error {
        let detail = self.detail.as_deref().unwrap_or("the server gave no reason");
        anyhow!("{detail} (status {})", self.status)
    }
}

/// Why lines of a batch are not written.
pub(super) enum BatchError {
    Temporary(anyhow::Error),
    Permanent(anyhow::Error),
}

impl BatchError {
    /// A node refuses a whole batch for one large document, and names only its place: `ops[3]: …`.
    fn with_line(self, puts: &[Put]) -> BatchError {
        let BatchError::Permanent(error) = self else { return self };
        let message = error.to_string();
        let place = message.strip_prefix("ops[").and_then(|rest| rest.split_once(']'));
        let put = place.and_then(|(index, _)| puts.get(index.parse::<usize>().ok()?));
        BatchError::Permanent(match put {
            Some(put) if put.kind == Kind::Document => {
                error.context(format!("{} was refused", put.describe()))
            }
            _ => error,
        })
    }
}

impl ImportPlan {
    /// A batch has one database.
    pub(super) async fn send_all(mut self, puts: Vec<Put>) -> anyhow::Result<ImportCount> {
        let mut batches: BTreeMap<Space, Vec<Put>> = BTreeMap::new();
        for put in puts {
            batches.entry(put.space).or_default().push(put);
        }
        let mut count = ImportCount::default();
        for batch in batches.into_values() {
            self.send_until_done(batch, &mut count).await?;
        }
        Ok(count)
    }

    async fn send_until_done(
        &mut self,
        mut puts: Vec<Put>,
        count: &mut ImportCount,
    ) -> anyhow::Result<()> {
        let mut retry = Retry::new(self.retry_for);
        let bytes_of = |put: &Put| put.key.len() + put.value.len();
        let size = self.deliveries.request_size.clone();
        while !puts.is_empty() {
            let attempted = size.count_lines(puts.iter().map(bytes_of));
            let later = puts.split_off(attempted);
            let (bytes, began) = (puts.iter().map(bytes_of).sum(), Instant::now());
            let result = self.send_once(&mut puts, count).await;
            let attempt = Attempt { bytes, took: began.elapsed(), has_failed: result.is_err() };
            size.note(attempt, self.timeout);
            if puts.len() < attempted {
                retry = Retry::new(self.retry_for);
            }
            count.repeated += puts.len() as u64;
            puts.extend(later);
            let failure = match result {
                Ok(()) => continue,
                Err(BatchError::Permanent(error)) => return Err(error),
                Err(BatchError::Temporary(error)) => error,
            };
            if !retry.pause().await {
                let line = puts.first().map_or_default(Put::describe);
                return Err(failure
                    .context(format!("cannot write {line}: retried for {:?}", self.retry_for)));
            }
            self.endpoints.rotate_left(1);
        }
        Ok(())
    }

    pub(super) fn client(&self) -> Client {
        Client::new(self.endpoints.clone(), self.timeout).with_authorities(self.authorities.clone())
    }

    /// Tries the next endpoint only if the batch was certainly not applied.
    async fn deliver(&self, batch: &Request) -> Result<Response, ClientError> {
        let mut last = ClientError::OutOfTime { timeout: self.timeout };
        for endpoint in &self.endpoints {
            let client = Client::new(vec![endpoint.clone()], self.timeout)
                .with_authorities(self.authorities.clone());
            match self.deliveries.send(&client, endpoint, batch.clone()).await {
                Err(error) if error.is_temporary() && error.outcome() == Outcome::NotApplied => {
                    // A response explains more than a failed connection.
                    if !matches!(last, ClientError::Refused(_)) {
                        last = error;
                    }
                }
                result => return result,
            }
        }
        Err(last)
    }

    /// Returns one result for each put.
    pub(super) async fn post(
        &self,
        space: Space,
        puts: &[PutOp<'_>],
    ) -> Result<Vec<BatchResult>, BatchError> {
        let mut body = b"{\"ops\":[".to_vec();
        for (index, put) in puts.iter().enumerate() {
            body.extend_from_slice(if index == 0 { b"\n" } else { b",\n" });
            put.write(&mut body);
        }
        body.extend_from_slice(b"]}\n");
        let batch = delivery::batch_request().in_database(space).body(body);
        let key_of = |put: &PutOp<'_>| Key::in_space(space, put.key.to_vec()).ok();
        let response = self.deliver(&batch).await.map_err(|error| {
            if error.outcome() == Outcome::Unknown {
                self.deliveries.in_doubt().extend(puts.iter().filter_map(key_of));
            }
            if error.is_temporary() {
                BatchError::Temporary(error.into())
            } else {
                BatchError::Permanent(error.into())
            }
        })?;
        let response: BatchResponse = serde_json::from_slice(&response.body)
            .map_err(|error| BatchError::Permanent(error.into()))?;
        if response.results.len() != puts.len() {
            return Err(BatchError::Permanent(anyhow!(
                "the server sent {} results for {} lines",
                response.results.len(),
                puts.len()
            )));
        }
        for (put, result) in puts.iter().zip(&response.results) {
            if result.outcome.as_deref() == Some("unknown") {
                self.deliveries.in_doubt().extend(key_of(put));
            }
        }
        Ok(response.results)
    }

    /// Sends `puts`, and removes those that succeed. Fails if any are left.
    async fn send_once(
        &self,
        puts: &mut Vec<Put>,
        count: &mut ImportCount,
    ) -> Result<(), BatchError> {
        let if_version = self.only_absent.then_some(0);
        let ops: Vec<_> = puts.iter().map(|put| PutOp { if_version, ..put.op() }).collect();
        let results =
            self.post(puts[0].space, &ops).await.map_err(|error| error.with_line(puts))?;
        let mut failed: Vec<Put> = Vec::new();
        let mut failure = None;
        // If a line of a key failed, its later lines must follow in the next attempt.
        let mut failed_keys: BTreeSet<Vec<u8>> = BTreeSet::new();
        for (put, result) in puts.drain(..).zip(results) {
            match result.status {
                200..300 if failed_keys.contains(&put.key) => failed.push(put),
                200..300 if put.kind == Kind::Delete => {}
                200..300 if result.expired => count.expired += 1,
                200..300 => count.written += 1,
                412 if self.only_absent => count.skipped += 1,
                status => {
                    let error = result.error();
                    if !is_temporary(status) {
                        return Err(BatchError::Permanent(
                            error.context(format!("{} was refused", put.describe())),
                        ));
                    }
                    failure.get_or_insert(error);
                    failed_keys.insert(put.key.clone());
                    failed.push(put);
                }
            }
        }
        *puts = failed;
        failure.map_or(Ok(()), |error| Err(BatchError::Temporary(error)))
    }
}
