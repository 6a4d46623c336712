//! Applications that ask the Sentinels for a node, and increment their own counter there.
//!
//! Unlike the other Redis clients, they belong to no process. An application asks again after an
//! error, after a few commands, and when its node dies or closes the connection.

use super::Calls;
use super::clients::Client;
use super::clients::counters::Counter;
use crate::clients::history::Moment;
use crate::coverage::Capability;
use crate::machine::network::HostNumber;
use crate::reactor::Promise;
use crate::world::{SimEvent, World};
use core::net::IpAddr;
use flotilla_redis::sentinel::{Sentinel, SentinelClient, SentinelConnection};
use futures_util::future::select;
use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

const APPLICATIONS: u8 = 3;
const STEP: Duration = Duration::from_millis(100);
const COMMANDS_PER_CONNECTION: usize = 3;
const THINK_MS_MAX: u64 = 2_000;

pub(super) struct Application {
    address: IpAddr,
    counter: Counter,
    search: RefCell<Option<Search>>,
    /// The answer of the last Sentinel.
    named: Cell<Option<HostNumber>>,
    /// The node of its last connection, and the way to close that.
    connection: RefCell<Option<(HostNumber, Rc<Promise<()>>)>>,
}

/// One pass over all Sentinels, which ends when one of them names a node.
struct Search {
    began: Moment,
    unasked: Vec<HostNumber>,
}

impl Application {
    pub(super) fn all() -> Vec<Rc<Application>> {
        let create = |number| Application {
            address: [10, 0, 0, number].into(),
            counter: Counter::new(format!("application/{number}")),
            search: RefCell::default(),
            named: Cell::default(),
            connection: RefCell::default(),
        };
        (1..=APPLICATIONS).map(create).map(Rc::new).collect()
    }

    async fn ask(&self, sentinel: &Sentinel, process: Client) {
        let client =
            SentinelClient { id: 1, address: self.address, stay: &|| true, log_in: &|_| {} };
        let mut connection = SentinelConnection::new(sentinel, &*process.port, client);
        connection.receive(&mut &b"SENTINEL GET-MASTER-ADDR-BY-NAME mymaster\r\n"[..]).await;
        let reply = String::from_utf8(connection.take_output()).expect("the reply is text");
        let node = reply.lines().find_map(|line| line.strip_prefix('n')?.parse::<usize>().ok());
        self.named.set(node.map(|node| node - 1));
    }

    async fn work(&self, host: HostNumber, client: Client) {
        let (close, closed) = Promise::pair();
        self.connection.replace(Some((host, close)));
        let commands = async {
            for _ in 0..COMMANDS_PER_CONNECTION {
                if !self.counter.increment(&client).await {
                    return;
                }
                client.port.calls.note_use(Capability::Sentinel);
                client.port.sleep_up_to(THINK_MS_MAX).await;
            }
        };
        select(closed, pin!(commands)).await;
    }
}

impl Calls {
    /// The Sentinel of this machine closes the matching connections. Returns their number.
    pub(super) fn close_applications(
        &self,
        host: HostNumber,
        matches: &dyn Fn(IpAddr) -> bool,
    ) -> usize {
        let mut count = 0;
        for application in self.applications.iter().filter(|one| matches(one.address)) {
            if let Some((_, close)) =
                application.connection.borrow_mut().take_if(|(at, _)| *at == host)
            {
                close.resolve(());
                count += 1;
            }
        }
        count
    }
}

impl World {
    /// Repeats itself until the clients end.
    pub(crate) fn run_applications(&mut self) {
        let Some(calls) = self.calls.clone().filter(|calls| !calls.is_ending.get()) else { return };
        // A task owns a second reference, until it ends or its process dies.
        for idle in calls.applications.iter().filter(|one| Rc::strong_count(one) == 1) {
            self.continue_application(Rc::clone(idle));
        }
        self.schedule(STEP, SimEvent::Applications);
    }

    fn continue_application(&mut self, application: Rc<Application>) {
        let mut search = application.search.take().unwrap_or_else(|| self.begin_search());
        if let Some(host) = application.named.take() {
            self.check_named_node(search.began, Some(host));
            return self.add_client(host, async move |client| application.work(host, client).await);
        }
        let Some(host) = search.unasked.pop() else {
            return self.check_named_node(search.began, None);
        };
        application.search.replace(Some(search));
        if let Some(sentinel) = self.sentinel(host).filter(|sentinel| sentinel.can_answer()) {
            self.add_client(host, async move |process| application.ask(&sentinel, process).await);
        }
    }

    fn begin_search(&mut self) -> Search {
        let mut unasked = Vec::from_iter(0..self.hosts.len());
        unasked.rotate_left(self.rng.clients.below(self.hosts.len() as u64) as usize);
        Search { began: self.now, unasked }
    }
}
