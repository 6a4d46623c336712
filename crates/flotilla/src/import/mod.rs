//! Writes many keys in batches.
//!
//! Each key belongs to one lane, and a lane sends one batch at a time. So the lines of a key take
//! effect in their order. Batches that may have failed are sent again, which is safe, because a
//! line sets its key to a fixed value. A collection with several parts is written alone.

mod delivery;
mod parts;

pub use delivery::Deliveries;

use crate::item::is_temporary;
use crate::part::Part;
use anyhow::{Context, anyhow};
use flotilla_api::http::{Content, PutOp};
use flotilla_api::printable::escape;
use flotilla_client::{Authorities, Client, ClientError, Endpoint, Request, Response};
use flotilla_types::{Outcome, Space};
use parts::Upload;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::task::{JoinError, JoinSet};

const BATCH_BYTES_MAX: usize = 512 << 10;
const BATCH_LINES_MAX: usize = 1_000;
/// Doubles after each failed attempt.
const RETRY_INTERVAL_MIN: Duration = Duration::from_millis(100);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub struct ImportPlan {
    pub endpoints: Vec<Endpoint>,
    pub authorities: Option<Authorities>,
    /// Limits each batch.
    pub timeout: Duration,
    /// The number of batches in flight.
    pub lanes: usize,
    /// Limits the time in which no line of a batch succeeds.
    pub retry_for: Duration,
    /// Does not change existing keys.
    pub only_absent: bool,
    pub deliveries: Deliveries,
}

/// A line of the input.
#[derive(Clone, Debug, Default)]
pub struct Put {
    /// The number of records before it in the input.
    pub offset: u64,
    /// The number of the line, from 1. It is 0 if the input is not a file.
    pub line: u64,
    pub space: Space,
    pub key: Vec<u8>,
    pub kind: Kind,
    pub value: Vec<u8>,
    /// In milliseconds since 1970.
    pub expires_at_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Kind {
    #[default]
    String,
    /// The value is a JSON list. The parts of a key follow each other directly.
    Items(Part),
    Delete,
}

/// Numbers of lines. The parts of a collection count as one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ImportCount {
    pub written: u64,
    /// Lines whose keys already existed.
    pub skipped: u64,
    /// Lines whose keys had already expired.
    pub expired: u64,
    /// Lines that were sent again. A line counts once per attempt.
    pub repeated: u64,
}

/// An import in progress.
pub struct Import {
    plan: ImportPlan,
    lanes: Vec<Lane>,
    in_flight: JoinSet<(usize, anyhow::Result<ImportCount>)>,
    count: ImportCount,
    upload: Option<Upload>,
    /// The end of the last whole key. An interrupted collection starts again.
    end_offset: u64,
}

#[derive(Default)]
struct Lane {
    /// The next batch.
    pending: Vec<Put>,
    pending_bytes: usize,
    /// The offset of the first line of the batch in flight.
    in_flight_from: Option<u64>,
}

#[derive(Deserialize)]
struct BatchResponse {
    results: Vec<BatchResult>,
}

#[derive(Deserialize)]
struct BatchResult {
    status: u16,
    #[serde(default)]
    expired: bool,
    version: Option<u64>,
    detail: Option<String>,
}

/// Names a key in a message.
pub fn describe_key(space: Space, key: &[u8]) -> String {
    match space.number() {
        0 => format!("the key \"{}\"", escape(key)),
        number => format!("the key \"{}\" of database {number}", escape(key)),
    }
}

impl Put {
    fn op(&self) -> PutOp<'_> {
        let content = match self.kind {
            Kind::String => Content::String(&self.value),
            Kind::Items(Part { value_type, number, .. }) => {
                Content::Items { value_type, json: &self.value, is_append: number > 1 }
            }
            Kind::Delete => Content::Absent,
        };
        let expires_at_ms = if self.kind == Kind::Delete { None } else { self.expires_at_ms };
        PutOp { key: &self.key, content, if_version: None, expires_at_ms }
    }

    fn describe(&self) -> String {
        match self.line {
            0 => describe_key(self.space, &self.key),
            line => format!("line {line}"),
        }
    }
}

impl BatchResult {
    fn error(&self) -> anyhow::Error {
        let detail = self.detail.as_deref().unwrap_or("the server gave no reason");
        anyhow!("{detail} (status {})", self.status)
    }
}

impl Import {
    /// Starts at `offset` of the input. Must run inside a `LocalSet`.
    pub fn new(plan: ImportPlan, offset: u64) -> Import {
        let lanes = (0..plan.lanes.max(1)).map(|_| Lane::default()).collect();
        Import {
            plan,
            lanes,
            in_flight: JoinSet::new(),
            count: ImportCount::default(),
            upload: None,
            end_offset: offset,
        }
    }

    /// Adds a line, which ends at `end_offset`, unless its key has expired.
    ///
    /// # Errors
    /// If any batch failed permanently.
    pub async fn put(&mut self, put: Put, end_offset: u64) -> anyhow::Result<()> {
        let unix_time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let has_expired =
            put.expires_at_ms.is_some_and(|expiry| u128::from(expiry) <= unix_time.as_millis());
        let ends_key = !matches!(put.kind, Kind::Items(Part { is_last: false, .. }));
        if has_expired && self.upload.is_none() {
            self.count.expired += u64::from(ends_key);
        } else {
            self.write(put).await?;
        }
        if ends_key {
            self.end_offset = end_offset;
        }
        Ok(())
    }

    /// Adds a line. If its deadline has passed, it deletes its key. Waits while its lane is full.
    ///
    /// # Errors
    /// If any batch failed permanently.
    pub async fn write(&mut self, put: Put) -> anyhow::Result<()> {
        if let Kind::Items(part) = put.kind
            && !part.is_whole()
        {
            return self.write_part(&put, part).await;
        }
        let lane = crc32c::crc32c(&put.key) as usize % self.lanes.len();
        self.lanes[lane].pending_bytes += put.key.len() + put.value.len();
        self.lanes[lane].pending.push(put);
        while self.lanes[lane].is_full() {
            if self.lanes[lane].in_flight_from.is_none() {
                self.send(lane);
            } else {
                self.wait().await?;
            }
        }
        while let Some(finished) = self.in_flight.try_join_next() {
            self.finish_batch(finished)?;
        }
        Ok(())
    }

    async fn write_part(&mut self, put: &Put, part: Part) -> anyhow::Result<()> {
        if part.number == 1 {
            // An earlier line may have the same key.
            self.finish().await?;
            self.upload = Some(Upload::new(self.plan.clone()));
        }
        let context = || format!("cannot write {}", put.describe());
        let upload =
            self.upload.as_mut().context("its first part is missing").with_context(context)?;
        upload.add(put, part, &mut self.count).await.with_context(context)?;
        if part.is_last {
            self.upload = None;
        }
        Ok(())
    }

    /// Sends the remaining lines and waits for all responses.
    ///
    /// # Errors
    /// If any batch failed permanently.
    pub async fn finish(&mut self) -> anyhow::Result<()> {
        loop {
            for lane in 0..self.lanes.len() {
                if self.lanes[lane].in_flight_from.is_none() && !self.lanes[lane].pending.is_empty()
                {
                    self.send(lane);
                }
            }
            if self.in_flight.is_empty() {
                return Ok(());
            }
            self.wait().await?;
        }
    }

    /// Waits for the batches in flight and sends no others.
    pub async fn stop(&mut self) {
        while let Some(finished) = self.in_flight.join_next().await {
            // A failed batch does not count as acknowledged.
            let _ = self.finish_batch(finished);
        }
    }

    /// All lines before this offset are acknowledged. Another import can start here.
    pub fn acknowledged_offset(&self) -> u64 {
        let unacknowledged = self
            .lanes
            .iter()
            .flat_map(|lane| [lane.in_flight_from, lane.pending.first().map(|put| put.offset)]);
        unacknowledged.flatten().min().unwrap_or(self.end_offset)
    }

    pub fn count(&self) -> ImportCount {
        self.count
    }

    async fn wait(&mut self) -> anyhow::Result<()> {
        match self.in_flight.join_next().await {
            Some(finished) => self.finish_batch(finished),
            None => Ok(()),
        }
    }

    fn finish_batch(
        &mut self,
        finished: Result<(usize, anyhow::Result<ImportCount>), JoinError>,
    ) -> anyhow::Result<()> {
        let (lane, count) = finished?;
        // After a failure, `in_flight_from` stays set: the lines after it are not acknowledged
        // either.
        let count = count?;
        self.lanes[lane].in_flight_from = None;
        self.count.written += count.written;
        self.count.skipped += count.skipped;
        self.count.expired += count.expired;
        self.count.repeated += count.repeated;
        Ok(())
    }

    fn send(&mut self, number: usize) {
        let lane = &mut self.lanes[number];
        let puts = std::mem::take(&mut lane.pending);
        lane.pending_bytes = 0;
        lane.in_flight_from = puts.first().map(|put| put.offset);
        let mut plan = self.plan.clone();
        // Spreads the lanes over the endpoints.
        let first = number % plan.endpoints.len();
        plan.endpoints.rotate_left(first);
        self.in_flight.spawn_local(async move { (number, plan.send_all(puts).await) });
    }
}

impl Lane {
    fn is_full(&self) -> bool {
        self.pending_bytes >= BATCH_BYTES_MAX || self.pending.len() >= BATCH_LINES_MAX
    }
}

/// Why lines of a batch are not written.
enum BatchError {
    Temporary(anyhow::Error),
    Permanent(anyhow::Error),
}

impl ImportPlan {
    /// A batch has one database.
    async fn send_all(mut self, puts: Vec<Put>) -> anyhow::Result<ImportCount> {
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
        let mut retry_interval = RETRY_INTERVAL_MIN;
        let mut last_success = Instant::now();
        loop {
            let attempted = puts.len();
            let failure = match self.send_once(&mut puts, count).await {
                Ok(()) => return Ok(()),
                Err(BatchError::Permanent(error)) => return Err(error),
                Err(BatchError::Temporary(error)) => error,
            };
            if puts.len() < attempted {
                retry_interval = RETRY_INTERVAL_MIN;
                last_success = Instant::now();
            }
            count.repeated += puts.len() as u64;
            if last_success.elapsed() > self.retry_for {
                let line = puts.first().map(Put::describe).unwrap_or_default();
                return Err(failure
                    .context(format!("cannot write {line}: retried for {:?}", self.retry_for)));
            }
            tokio::time::sleep(retry_interval).await;
            retry_interval = (retry_interval * 2).min(RETRY_INTERVAL_MAX);
            self.endpoints.rotate_left(1);
        }
    }

    fn client(&self) -> Client {
        Client::new(self.endpoints.clone(), self.timeout).with_authorities(self.authorities.clone())
    }

    /// Tries the next endpoint only if the batch was certainly not applied.
    async fn deliver(&self, batch: &Request) -> Result<Response, ClientError> {
        let mut last = ClientError::OutOfTime { timeout: self.timeout };
        for endpoint in &self.endpoints {
            let client = Client::new(vec![endpoint.clone()], self.timeout)
                .with_authorities(self.authorities.clone());
            match self.deliveries.send(&client, endpoint, batch.clone()).await {
                Err(ClientError::Refused(response)) if response.status != 503 => {
                    return Err(ClientError::Refused(response));
                }
                Err(error) if error.outcome() == Outcome::NotApplied => {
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
    async fn post(&self, space: Space, puts: &[PutOp<'_>]) -> Result<Vec<BatchResult>, BatchError> {
        let mut body = b"{\"ops\":[".to_vec();
        for (index, put) in puts.iter().enumerate() {
            body.extend_from_slice(if index == 0 { b"\n" } else { b",\n" });
            put.write(&mut body);
        }
        body.extend_from_slice(b"]}\n");
        let batch = delivery::batch_request().in_database(space).body(body);
        let response = self.deliver(&batch).await.map_err(|error| match error {
            ClientError::Refused(response) if !is_temporary(response.status) => {
                BatchError::Permanent(ClientError::Refused(response).into())
            }
            error => BatchError::Temporary(error.into()),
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
        let results = self.post(puts[0].space, &ops).await?;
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;
    use std::rc::Rc;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::task::LocalSet;

    const PROBE: &str = "{\"ops\":[]}\n";
    const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

    async fn read_through(stream: &mut TcpStream, end: &str) -> String {
        let mut text = String::new();
        while !text.ends_with(end) {
            text.push(stream.read_u8().await.expect("a request").into());
        }
        text
    }

    /// Returns the next connection, and the body of its request.
    async fn accept(listener: &TcpListener) -> (TcpStream, String) {
        let (mut stream, _) = listener.accept().await.expect("a client");
        read_through(&mut stream, "\r\n\r\n").await;
        stream.write_all(CONTINUE).await.expect("the client reads");
        let body = read_through(&mut stream, "]}\n").await;
        (stream, body)
    }

    async fn respond(mut stream: TcpStream, statuses: &[u16]) {
        let result = |status| format!("{{\"status\":{status},\"detail\":\"reason\"}}");
        let results: Vec<String> = statuses.iter().map(result).collect();
        let body = format!("{{\"results\":[{}]}}", results.join(","));
        let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        stream.write_all(response.as_bytes()).await.expect("the client reads");
    }

    /// Responds to each batch with the next list of statuses. If it is empty, closes the
    /// connection. Returns the received bodies.
    async fn serve(responses: &'static [&'static [u16]]) -> (Endpoint, Rc<RefCell<Vec<String>>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let endpoint = Endpoint::from(listener.local_addr().expect("bound"));
        let bodies = Rc::new(RefCell::new(Vec::new()));
        let received = bodies.clone();
        tokio::task::spawn_local(async move {
            for statuses in responses {
                let (mut stream, mut body) = accept(&listener).await;
                while body == PROBE {
                    respond(stream, &[]).await;
                    (stream, body) = accept(&listener).await;
                }
                received.borrow_mut().push(body);
                if !statuses.is_empty() {
                    respond(stream, statuses).await;
                }
            }
        });
        (endpoint, bodies)
    }

    fn put(line: u64, key: &str, value: &str) -> Put {
        Put { offset: line * 10, line, key: key.into(), value: value.into(), ..Put::default() }
    }

    fn import(endpoint: Endpoint, only_absent: bool) -> Import {
        let timeout = Duration::from_secs(20);
        let retry_for = Duration::from_secs(60);
        Import::new(
            ImportPlan {
                endpoints: vec![endpoint],
                authorities: None,
                timeout,
                lanes: 1,
                retry_for,
                only_absent,
                deliveries: Deliveries::default(),
            },
            0,
        )
    }

    fn run(test: impl Future<Output = ()>) {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        LocalSet::new().block_on(&runtime, test);
    }

    #[test]
    fn failed_line_is_sent_again_with_later_lines_of_its_key() {
        run(async {
            let (endpoint, bodies) = serve(&[&[], &[503, 200, 200], &[201, 200]]).await;
            let mut import = import(endpoint, false);
            for (line, (key, value)) in [("a", "1"), ("b", "1"), ("a", "2")].into_iter().enumerate()
            {
                import
                    .put(put(line as u64, key, value), line as u64 * 10 + 10)
                    .await
                    .expect("no failure");
            }
            assert_eq!(import.acknowledged_offset(), 0);
            import.finish().await.expect("the third attempt succeeds");
            assert_eq!(import.acknowledged_offset(), 30);
            assert_eq!(
                import.count(),
                ImportCount { written: 3, repeated: 5, ..ImportCount::default() }
            );
            let bodies = bodies.borrow();
            assert_eq!(bodies[0], bodies[1], "a batch without a response is sent again");
            assert_eq!(
                bodies[2],
                "{\"ops\":[\n{\"put\":{\"key\":\"a\",\"value\":\"1\"}},\n\
                 {\"put\":{\"key\":\"a\",\"value\":\"2\"}}]}\n"
            );
        });
    }

    #[test]
    fn paused_node_gets_no_batch_that_it_could_apply_later() {
        run(async {
            let paused = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
            let mut import = import(paused.local_addr().expect("bound").into(), false);
            import.plan.timeout = Duration::from_secs(1);
            import.plan.retry_for = Duration::ZERO;
            import.write(put(1, "k", "outdated")).await.expect("queued");
            import.finish().await.expect_err("no response");
            let (mut stream, _) = paused.accept().await.expect("a client");
            let mut text = String::new();
            stream.read_to_string(&mut text).await.expect("a request");
            assert!(text.starts_with("POST") && !text.contains("outdated"), "{text}");
        });
    }

    #[test]
    fn node_that_pauses_during_the_probe_is_not_taken_for_a_proxy() {
        run(async {
            let node = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
            let mut import = import(node.local_addr().expect("bound").into(), false);
            import.plan.timeout = Duration::from_secs(3);
            import.plan.retry_for = Duration::ZERO;
            import.write(put(1, "k", "outdated")).await.expect("queued");
            let pause_twice = async {
                let (mut stream, _) = node.accept().await.expect("a client");
                read_through(&mut stream, PROBE).await;
                stream.write_all(CONTINUE).await.expect("the client reads");
                respond(stream, &[]).await;
                loop {
                    let (mut stream, _) = node.accept().await.expect("a client");
                    let mut text = read_through(&mut stream, "\r\n\r\n").await;
                    if !text.contains(&format!("content-length: {}\r", PROBE.len())) {
                        stream.read_to_string(&mut text).await.expect("a request");
                        return text;
                    }
                    stream.write_all(CONTINUE).await.expect("the client reads");
                    read_through(&mut stream, PROBE).await;
                    respond(stream, &[]).await;
                }
            };
            let pause_twice = tokio::time::timeout(Duration::from_secs(60), pause_twice);
            let (finished, text) = tokio::join!(import.finish(), pause_twice);
            finished.expect_err("no response");
            assert!(!text.expect("the head of the batch").contains("outdated"));
        });
    }

    #[test]
    fn unfinished_collection_is_not_acknowledged() {
        run(async {
            let (endpoint, _) = serve(&[&[201], &[412]]).await;
            let mut import = import(endpoint, false);
            let part = |number| {
                let value_type = flotilla_types::ValueType::List;
                let kind = Kind::Items(Part { value_type, number, is_last: number == 2 });
                Put { kind, ..put(number, "k", r#"[{"value":"v"}]"#) }
            };
            import.put(part(1), 20).await.expect("the first part");
            let error = import.put(part(2), 30).await.expect_err("another writer");
            assert!(format!("{error:#}").contains("line 2: the key has changed"), "{error:#}");
            assert_eq!(import.acknowledged_offset(), 0);
        });
    }

    #[test]
    fn permanent_error_names_the_line() {
        run(async {
            let (endpoint, _) = serve(&[&[200, 413]]).await;
            let mut import = import(endpoint, false);
            for line in 1..3 {
                import
                    .put(put(line, &format!("k{line}"), "v"), line * 10 + 10)
                    .await
                    .expect("no failure");
            }
            let error = import.finish().await.expect_err("status 413");
            assert_eq!(format!("{error:#}"), "line 2 was refused: reason (status 413)");
            assert_eq!(
                import.acknowledged_offset(),
                10,
                "no line of the batch counts as acknowledged"
            );
        });
    }

    #[test]
    fn only_absent_skips_existing_keys() {
        run(async {
            let (endpoint, bodies) = serve(&[&[412]]).await;
            let mut import = import(endpoint, true);
            import.put(put(1, "k", "v"), 20).await.expect("no failure");
            import.finish().await.expect("the key is skipped");
            assert_eq!(import.count().skipped, 1);
            assert!(bodies.borrow()[0].contains("\"if_version\":0"));
        });
    }
}
