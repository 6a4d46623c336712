//! Clients: they send requests to random nodes and record the answers.

pub mod bank;
pub mod history;
pub(crate) mod scans;
pub(crate) mod stale;
pub(crate) mod tellers;
pub mod workload;

use crate::clients::history::{Answer, Call, Guard, Operation};
use crate::clients::workload::Workload;
use crate::coverage::Capability;
use crate::machine::network::HostNumber;
use crate::world::{Load, SimEvent, Waiter, World};
use flotilla_node::{Event, ReplyId};
use flotilla_protocol::request::Reply;
use flotilla_protocol::scan::ScanRequest;
use flotilla_protocol::terms::PackedTerms;
use scans::PendingScan;
use stale::PendingStaleRead;
use std::time::Duration;

impl World {
    /// Sends the next request of a client.
    pub(crate) fn send_request(&mut self, client: u32) {
        let rng = &mut self.rng.clients;
        let host = rng.below(self.hosts.len() as u64) as usize;
        if self.hosts[host].node_id().is_none() {
            // The connection is refused. The client tries another node a little later.
            let after = Duration::from_millis(rng.between(5, 60));
            return self.schedule(after, SimEvent::SendRequest(client));
        }
        if matches!(self.load, Load::Random)
            && let Some(request) = scans::choose(rng)
        {
            return self.send_scan(client, host, request);
        }
        if matches!(self.load, Load::Random)
            && let Some(key) = stale::choose(&self.workload, rng)
        {
            return self.send_stale_read(PendingStaleRead { client, key, invoked: self.now }, host);
        }
        let (key, call) = match &mut self.load {
            Load::Nothing => return,
            Load::Random => self.workload.choose(rng),
            Load::List(list) => match list.pop_front() {
                Some((key, true)) => (key, self.workload.put(Guard::Always, rng)),
                Some((key, false)) => (key, Call::Get),
                None => return,
            },
        };
        self.requests_in_flight += 1;
        let (shortest, longest) = self.scenario.workload.timeout_ms;
        let timeout = Duration::from_millis(rng.between(shortest, longest));
        let operation = self.history.invoke(client, key, call, self.now);
        let request = self.workload.request(key, call);
        self.trace.note(self.now, "ask", &[operation as u64, host as u64], || {
            format!("client {client} asks n{}: key {} {call:?}", host + 1, key.0)
        });
        let reply_id = self.add_waiter(Waiter::Client { operation, client }, host);
        let expires = self.hosts[host].clock.now(self.now).instant + timeout;
        self.deliver(
            host,
            Event::Request {
                reply_id: ReplyId(reply_id),
                recipient: None,
                terms: PackedTerms::NONE,
                request,
                expires,
            },
        );
        self.schedule(timeout + Duration::from_secs(1), SimEvent::TimeOut(reply_id));
    }

    fn send_scan(&mut self, client: u32, host: HostNumber, request: ScanRequest) {
        self.requests_in_flight += 1;
        let (shortest, longest) = self.scenario.workload.timeout_ms;
        let timeout = Duration::from_millis(self.rng.clients.between(shortest, longest));
        self.trace.note(self.now, "scan", &[host as u64], || {
            format!("client {client} asks n{}: {request:?}", host + 1)
        });
        let scan = PendingScan { client, request, invoked: self.now };
        let request = scan.request();
        let reply_id = self.add_waiter(Waiter::Scanner(Box::new(scan)), host);
        let expires = self.hosts[host].clock.now(self.now).instant + timeout;
        self.deliver(
            host,
            Event::Request {
                reply_id: ReplyId(reply_id),
                recipient: None,
                terms: PackedTerms::NONE,
                request,
                expires,
            },
        );
        self.schedule(timeout + Duration::from_secs(1), SimEvent::TimeOut(reply_id));
    }

    fn send_stale_read(&mut self, read: PendingStaleRead, host: HostNumber) {
        self.requests_in_flight += 1;
        let timeout = Duration::from_millis(self.scenario.workload.timeout_ms.1);
        self.trace
            .note(self.now, "stale read", &[host as u64], || format!("n{}: {read:?}", host + 1));
        let reply_id = self.add_waiter(Waiter::StaleReader(read), host);
        let expires = self.hosts[host].clock.now(self.now).instant + timeout;
        self.deliver(
            host,
            Event::Request {
                reply_id: ReplyId(reply_id),
                recipient: None,
                terms: PackedTerms::NONE,
                request: read.request(),
                expires,
            },
        );
        self.schedule(timeout + Duration::from_secs(1), SimEvent::TimeOut(reply_id));
    }

    /// A stale read has ended; `reply` is `None` after a timeout.
    fn finish_stale_read(&mut self, pending: PendingStaleRead, reply: Option<&Reply>) {
        match reply.map(|reply| pending.operation(reply, &mut self.workload, self.now)) {
            Some(Ok(Some(read))) => {
                self.trace.note(self.now, "stale answer", &[], || read.to_string());
                self.history.observe(vec![read]);
            }
            Some(Err(detail)) => self.fail("answers", detail),
            Some(Ok(None)) | None => {}
        }
        self.requests_in_flight -= 1;
        let think_ms = self.rng.clients.between(1, self.scenario.workload.think_ms_max);
        self.schedule(Duration::from_millis(think_ms), SimEvent::SendRequest(pending.client));
    }

    /// A scan has ended; `reply` is `None` after a timeout.
    fn finish_scan(&mut self, scan: &PendingScan, reply: Option<&Reply>) {
        match reply {
            Some(Reply::Page(page)) => match scan.reads(page, &self.workload, self.now) {
                Ok(reads) => {
                    self.trace.note(self.now, "page", &[reads.len() as u64], || {
                        format!("client {}: {page:?}", scan.client)
                    });
                    self.coverage.capability(Capability::Scan, self.now);
                    self.history.observe(reads);
                }
                Err(detail) => self.fail("answers", detail),
            },
            Some(Reply::Failed(_)) | None => {}
            Some(other) => self.fail("answers", format!("a scan was answered with {other:?}")),
        }
        self.requests_in_flight -= 1;
        let think_ms = self.rng.clients.between(1, self.scenario.workload.think_ms_max);
        self.schedule(Duration::from_millis(think_ms), SimEvent::SendRequest(scan.client));
    }

    /// Returns the reply id of a new request to this machine.
    pub fn add_waiter(&mut self, waiter: Waiter, host: HostNumber) -> u64 {
        let reply_id = self.next_reply_id;
        self.next_reply_id += 1;
        self.waiters.insert(reply_id, (waiter, host));
        reply_id
    }

    pub(crate) fn replied(&mut self, reply_id: u64, reply: &Reply) {
        if let Some((_, answer)) =
            self.awaited_reply.as_mut().filter(|(awaited, _)| *awaited == reply_id)
        {
            *answer = Some(reply.clone());
        }
        let Some((waiter, host)) = self.waiters.remove(&reply_id) else { return };
        self.check_outcome(host, reply_id, reply);
        self.check_availability(reply_id, Some(reply));
        match waiter {
            Waiter::Client { operation, client } => {
                let Operation { key, call, .. } = self.history.operations()[operation];
                match self.workload.answer(key, call, reply) {
                    Ok(answer) => self.answered(operation, client, answer),
                    Err(detail) => self.fail("answers", detail),
                }
            }
            Waiter::Scanner(scan) => self.finish_scan(&scan, Some(reply)),
            Waiter::Task(task, promise) => self.answer_task(task, &promise, Some(reply)),
            Waiter::Service(promise) => {
                self.trace
                    .note(self.now, "served", &[reply_id], || format!("#{reply_id}: {reply:?}"));
                promise.resolve(reply.clone());
                self.wake_services(host);
            }
            Waiter::Teller(order) => self.finish_order(*order, Some(reply)),
            Waiter::StaleReader(read) => self.finish_stale_read(read, Some(reply)),
            Waiter::Joiner { host, incarnation } if self.is_current(host, incarnation) => {
                self.join_answered(host, reply)
            }
            Waiter::Joiner { .. } | Waiter::Nobody => {}
            Waiter::Test(slot) => *slot.borrow_mut() = Some(reply.clone()),
            Waiter::Operator if matches!(reply, Reply::Admin(_) | Reply::Failed(_)) => {
                self.operator_reply = Some(reply.clone())
            }
            Waiter::Operator => {
                self.fail("answers", format!("an operator was answered with {reply:?}"))
            }
        }
    }

    pub(crate) fn time_out(&mut self, reply_id: u64) {
        self.check_availability(reply_id, None);
        match self.waiters.remove(&reply_id) {
            Some((Waiter::Client { operation, client }, _)) => {
                self.answered(operation, client, Answer::Unknown)
            }
            Some((Waiter::Scanner(scan), _)) => self.finish_scan(&scan, None),
            Some((Waiter::Task(task, promise), _)) => self.answer_task(task, &promise, None),
            Some((Waiter::Teller(order), _)) => self.finish_order(*order, None),
            Some((Waiter::StaleReader(read), _)) => self.finish_stale_read(read, None),
            Some((Waiter::Test(_), _)) => {}
            Some((Waiter::Joiner { .. } | Waiter::Operator | Waiter::Nobody, _))
            | Some((Waiter::Service(_), _))
            | None => {}
        }
    }

    fn answered(&mut self, operation: usize, client: u32, answer: Answer) {
        let Operation { key, call, .. } = self.history.operations()[operation];
        self.history.answer(operation, answer, self.now);
        self.trace.note(self.now, "answer", &[operation as u64], || {
            self.history.operations()[operation].to_string()
        });
        let capability = match answer {
            Answer::Absent if self.workload.has_expired(key) => Some(Capability::Expiry),
            Answer::Incremented { .. } if self.workload.is_repeated(call) => {
                Some(Capability::Repeat)
            }
            Answer::Value { .. } | Answer::Absent => Some(Capability::Get),
            Answer::Put { .. } | Answer::Incremented { .. } => Some(Capability::Put),
            Answer::Deleted { .. } => Some(Capability::Delete),
            Answer::GuardFailed { .. } => Some(Capability::Guard),
            Answer::NotApplied | Answer::Unknown => None,
        };
        if let Some(capability) = capability {
            self.coverage.capability(capability, self.now);
        }
        self.requests_in_flight -= 1;
        let mut think_ms = self.rng.clients.between(1, self.scenario.workload.think_ms_max);
        if let Load::List(list) = &mut self.load {
            if capability.is_none() && Workload::is_permanent(key) {
                list.push_back((key, call != Call::Get));
            }
            think_ms = 1;
        }
        self.schedule(Duration::from_millis(think_ms), SimEvent::SendRequest(client));
    }

    /// The machine's connections with clients and joining nodes are closed.
    pub(crate) fn drop_clients(&mut self, host: HostNumber) {
        let here: Vec<u64> = self
            .waiters
            .iter()
            .filter(|(_, (_, at))| *at == host)
            .map(|(reply_id, _)| *reply_id)
            .collect();
        for reply_id in here {
            self.time_out(reply_id);
        }
    }
}
