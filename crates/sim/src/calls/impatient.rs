//! Clients that time out, close their connection, and continue at any node.
//!
//! Each is the only writer of its key. It writes `pending` until that is acknowledged, and then
//! `paid`. A client that has lost its own node goes on at once, with a plain write of `paid`. The
//! key must end as `paid`. Linearizability would accept `pending` too, because an abandoned write
//! never ends.

use super::ONE_WRITER;
use super::clients::{Client, words};
use super::socket::SocketState;
use crate::clients::history::Moment;
use crate::machine::network::HostNumber;
use crate::world::{SimEvent, World};
use flotilla_api::redis::Value;
use futures_util::future::join;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// The ways in which a write passes a node, with the key `%` and the value `$`. The other keys are
/// often in other shards. In the last two, all clients wait for each other.
pub const ORDER_FORMS: [&str; 9] = [
    PLAIN_FORM,
    "MSET %/other $ % $",
    "MULTI; HSET {%}/log f $; SET % $; EXEC",
    "EVAL return(redis.call('SET',KEYS[2],'$')) 2 %/other %",
    "EVAL return(redis.call('SET','%','$')) 0",
    "MSET %/other $ %/third $; SET % $",
    SHARED_FORM,
    "EVAL redis.call('INCR',KEYS[1])return(redis.call('SET',KEYS[2],'$')) 2 order/count %",
    "MULTI; INCR order/count; SET % $; EXEC",
];
const PLAIN_FORM: &str = "SET % $";
/// A client that never leaves shares its batch.
const SHARED_FORM: &str = "SETEX % 999999999 $";
const STEP: Duration = Duration::from_millis(50);
/// In a seeded run, one step in so many begins an order.
const STEPS_PER_ORDER: u64 = 5;

pub(super) struct Order {
    key: String,
    form: &'static str,
    timeout: Duration,
    is_pending_stored: bool,
    has_lost_node: bool,
    /// `None` once `paid` is acknowledged.
    attempt: Option<Attempt>,
    timeouts: usize,
}

struct Attempt {
    host: HostNumber,
    socket: Rc<SocketState>,
    deadline: Moment,
    /// Since when its node is dead or frozen.
    lost_at: Option<Moment>,
    has_succeeded: Rc<Cell<Option<bool>>>,
}

impl Order {
    fn is_paying(&self) -> bool {
        self.is_pending_stored || self.has_lost_node
    }
}

impl World {
    /// [`World::run_orders`] continues it.
    pub fn begin_order(&mut self, host: HostNumber, form: &'static str, timeout: Duration) {
        let calls = self.calls.clone().expect("the run has Redis clients");
        let key = format!("order/{}", calls.orders.borrow().len());
        let mut order = Order {
            key,
            form,
            timeout,
            is_pending_stored: false,
            has_lost_node: false,
            attempt: None,
            timeouts: 0,
        };
        self.attempt_order(&mut order, host);
        calls.orders.borrow_mut().push(order);
    }

    /// Repeats itself until all orders are paid. During the faults of a seed, it adds new ones.
    pub fn run_orders(&mut self) {
        let calls = self.calls.clone().expect("the run has Redis clients");
        for order in calls.orders.borrow_mut().iter_mut() {
            self.continue_order(order);
        }
        if !self.healed && self.rng.clients.below(STEPS_PER_ORDER) == 0 {
            let host = self.any_host();
            let form = *self.rng.clients.pick(&ORDER_FORMS).expect("not empty");
            let timeout = Duration::from_millis(self.rng.clients.between(1_000, 2_000));
            self.begin_order(host, form, timeout);
        }
        if !self.healed || calls.orders.borrow().iter().any(|order| order.attempt.is_some()) {
            self.schedule(STEP, SimEvent::Orders);
        }
    }

    /// Adds a client that reads the paid orders of which an attempt has timed out. Returns their
    /// number.
    pub fn check_orders(&mut self) -> usize {
        let calls = self.calls.clone().expect("the run has Redis clients");
        let orders = calls.orders.borrow();
        let at_risk = orders.iter().filter(|order| order.attempt.is_none() && order.timeouts > 0);
        let at_risk = Vec::from_iter(at_risk.map(|order| (order.key.clone(), order.form)));
        let count = at_risk.len();
        self.add_client(0, async move |client: Client| {
            for (key, form) in at_risk {
                let found = client.insist(vec![words(&format!("GET {key}"))]).await;
                if found != [Value::bulk("paid")] {
                    let detail = format!("{key} was paid with `{form}`, but is {found:?}");
                    client.port.calls.fail(ONE_WRITER, detail);
                }
            }
        });
        count
    }

    fn any_host(&mut self) -> HostNumber {
        self.rng.clients.below(self.hosts.len() as u64) as usize
    }

    fn continue_order(&mut self, order: &mut Order) {
        let is_paying = order.is_paying();
        let Some(attempt) = &mut order.attempt else { return };
        let host = &mut self.hosts[attempt.host];
        let is_lost = host.running().is_none() || host.paused_until > self.now;
        attempt.lost_at = is_lost.then(|| attempt.lost_at.unwrap_or(self.now));
        let host = match attempt.has_succeeded.get() {
            None if self.now < attempt.deadline => return,
            None => {
                order.timeouts += 1;
                // The others need some time to notice the loss.
                order.has_lost_node |=
                    attempt.lost_at.is_some_and(|at| at + order.timeout * 3 / 4 <= self.now);
                attempt.socket.close();
                self.wake_services(attempt.host);
                self.any_host()
            }
            Some(false) => self.any_host(),
            Some(true) if is_paying => return order.attempt = None,
            Some(true) => {
                order.is_pending_stored = true;
                attempt.host
            }
        };
        self.attempt_order(order, host);
    }

    fn attempt_order(&mut self, order: &mut Order, host: HostNumber) {
        let value = if order.is_paying() { "paid" } else { "pending" };
        let form = if order.has_lost_node { PLAIN_FORM } else { order.form };
        let text = form.replace('%', &order.key).replace('$', value);
        let socket = Rc::<SocketState>::default();
        let has_succeeded = Rc::new(Cell::new(None));
        let deadline = self.now + order.timeout;
        order.attempt = Some(Attempt {
            host,
            socket: socket.clone(),
            deadline,
            lost_at: None,
            has_succeeded: has_succeeded.clone(),
        });
        let company = (form == SHARED_FORM).then(|| format!("SET {{{}}}/company 1", order.key));
        self.add_client(host, async move |client| {
            let own = async {
                let commands = text.split(';').map(words).collect();
                let replies = client.open_with(socket).pipeline(commands).await;
                has_succeeded.set(Some(replies.iter().all(Result::is_ok)));
            };
            let other = async {
                if let Some(line) = company {
                    let _ = client.neighbor().open().ask(&line).await;
                }
            };
            join(own, other).await;
        });
    }
}
