//! Producers push jobs, and workers block on two queues. Each job is popped once, or remains, or
//! its worker has failed.
//!
//! A later push would hide a lost wake-up. So producers also fill mailboxes: new keys with one
//! element, on which a client blocks without a timeout.

use super::{Client, has_happened, key, strings, words};
use crate::calls::JOBS;
use crate::calls::socket::SocketState;
use crate::checkers::Violation;
use flotilla_api::redis::Value;
use flotilla_commands::Awaited;
use flotilla_types::Key;
use std::rc::Rc;

const QUEUES: [&str; 2] = ["queue/high", "queue/low"];

#[derive(Default)]
pub(in crate::calls) struct Jobs {
    all: Vec<Job>,
    /// The sockets of pops that never ended, or ended with an unknown outcome. Each may have taken
    /// a job, unless it was blocked when its node died.
    unfinished_pops: Vec<Rc<SocketState>>,
}

#[derive(Debug, Default)]
struct Job {
    is_pushed: Option<bool>,
    /// By a worker, or in the end in a queue.
    times_found: usize,
}

impl Jobs {
    fn note_found(&mut self, reply: &Value) {
        let number_of = |text: &[u8]| str::from_utf8(text).ok()?.parse::<usize>().ok();
        for number in strings(reply).into_iter().filter_map(|text| number_of(text)) {
            self.all[number].times_found += 1;
        }
    }

    /// Call this after [`read_all`].
    pub(in crate::calls) fn check(&self) -> Result<(), Violation> {
        let mut lost = Vec::new();
        for (number, job) in self.all.iter().enumerate() {
            if job.times_found > usize::from(job.is_pushed != Some(false)) {
                return Err(Violation::new(JOBS, format!("job {number} is in excess: {job:?}")));
            }
            if job.times_found == 0 && job.is_pushed == Some(true) {
                lost.push(number);
            }
        }
        let failed_pops = self.unfinished_pops.iter().filter(|pop| !pop.is_blocked()).count();
        if lost.len() > failed_pops {
            let detail = format!("the jobs {lost:?} are lost, but {failed_pops} pops failed");
            return Err(Violation::new(JOBS, detail));
        }
        Ok(())
    }
}

pub(super) async fn produce(client: &Client) {
    let port = &client.port;
    if port.below(3) == 0 {
        return fill_mailbox(client).await;
    }
    let jobs = &client.calls.jobs;
    let first = jobs.borrow().all.len();
    let numbers = first..first + 1 + port.below(2) as usize;
    jobs.borrow_mut().all.resize_with(numbers.end, Job::default);
    let mut push = words(&format!("RPUSH {}", QUEUES[port.below(2) as usize]));
    push.extend(numbers.clone().map(|number| format!("{number:020}").into()));
    let result = if port.below(2) == 0 {
        // With another first key, two executors share the queue.
        client.run_multi(vec![words("SADD queue/names default"), push]).await
    } else {
        client.run(vec![push]).await
    };
    let is_pushed = has_happened(&result);
    for job in &mut jobs.borrow_mut().all[numbers] {
        job.is_pushed = is_pushed;
    }
}

pub(super) async fn work(client: &Client) {
    let port = &client.port;
    let line = match port.below(4) {
        0 => format!("RPOP {}", QUEUES[port.below(2) as usize]),
        _ => format!("BLPOP {} 1", QUEUES.join(" ")),
    };
    let mut connection = client.open();
    let socket = connection.state();
    client.calls.jobs.borrow_mut().unfinished_pops.push(Rc::clone(&socket));
    let result = connection.ask(&line).await;
    let mut jobs = client.calls.jobs.borrow_mut();
    if has_happened(&result).is_some() {
        jobs.unfinished_pops.retain(|other| !Rc::ptr_eq(other, &socket));
    }
    if let Ok(reply) = &result {
        jobs.note_found(reply);
    }
}

async fn fill_mailbox(client: &Client) {
    let port = &client.port;
    let name = client.new_name("mailbox");
    let (awaited, take, fill) = match port.below(4) {
        0 => (Awaited::List, "BRPOP % 0", "LPUSH % mail"),
        1 => (Awaited::SortedSet, "BZPOPMIN % 0", "ZADD % 1 mail"),
        2 => (Awaited::Stream, "XREAD BLOCK 0 STREAMS % 0", "XADD % * mail 1"),
        _ => (Awaited::StreamGroup, "XREADGROUP GROUP g c BLOCK 0 STREAMS % >", "XADD % * mail 1"),
    };
    if awaited == Awaited::StreamGroup {
        let create = words(&format!("XGROUP CREATE {name} g 0 MKSTREAM"));
        if client.run(vec![create]).await.is_err() {
            return;
        }
    }
    port.spawn(await_mail(client.listener.connect(), key(&name), take.replace('%', &name)));
    port.sleep_up_to(1 << port.below(6)).await;
    client.insist(vec![words(&fill.replace('%', &name))]).await;
}

async fn await_mail(client: Client, mailbox: Key, line: String) {
    let mut connection = client.open();
    client.listener.awaited.borrow_mut().insert(mailbox, connection.state());
    if let Ok(reply) = connection.ask(&line).await
        && !strings(&reply).iter().any(|text| *text == "mail")
    {
        client.calls.fail(JOBS, format!("{line} returned {reply:?}"));
    }
}

pub(in crate::calls) async fn read_all(client: Client) {
    for queue in QUEUES {
        let values = client.insist(vec![words(&format!("LRANGE {queue} 0 -1"))]).await;
        client.calls.jobs.borrow_mut().note_found(&values[0]);
    }
}
