//! Redis clients that move money between shards, and record it in a [`Ledger`]. Unlike the history
//! of `tellers`, a ledger can be checked at any earlier moment.

use crate::check::ledger::{ACCOUNTS, Ledger, PAID, Session, Transfer, account_key, session_key};
use crate::options::Options;
use crate::redis_client::{Credentials, RedisClient};
use anyhow::bail;
use flotilla_api::redis::Value;
use flotilla_client::encode_command;
use flotilla_local_cluster::follower::now_ms;
use flotilla_local_cluster::polling::wait_for;
use flotilla_types::Rng;
use std::cell::{Cell, Ref, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// Some transfers leave a key and a field below this prefix. Both expire.
pub const RECEIPTS: &str = "receipts:";
const RECEIPT_TTL_MS: u64 = 3_000;
/// Without a limit, all clients would end up at the nodes that never fail.
const SESSION_TRANSFERS_MAX: usize = 200;
/// A quarter of the transfers stays among so few accounts that their keys overlap.
const BUSY_ACCOUNTS: usize = 6;
const ERROR_PAUSE: Duration = Duration::from_millis(100);

pub struct Transfers {
    shared: Rc<Shared>,
    tasks: JoinSet<()>,
}

#[derive(Default)]
struct Shared {
    addresses: RefCell<Vec<SocketAddr>>,
    credentials: Option<Credentials>,
    think_time: Duration,
    stop: Cell<bool>,
    acknowledged: Cell<usize>,
    ledger: RefCell<Ledger>,
}

impl Transfers {
    /// Continues a ledger. Must be called inside a `LocalSet`.
    pub fn start(
        ledger: Ledger,
        addresses: Vec<SocketAddr>,
        credentials: Option<Credentials>,
        options: &Options,
    ) -> Transfers {
        let mut rng = Rng::new(options.seed.wrapping_add(ledger.sessions.len() as u64));
        let shared = Rc::new(Shared {
            addresses: addresses.into(),
            credentials,
            think_time: options.think_time,
            ledger: ledger.into(),
            ..Shared::default()
        });
        let mut tasks = JoinSet::new();
        for _ in 0..options.tellers {
            let shared = Rc::clone(&shared);
            let mut rng = rng.fork();
            tasks.spawn_local(async move {
                while !shared.stop.get() {
                    shared.run_session(&mut rng).await;
                }
            });
        }
        Transfers { shared, tasks }
    }

    /// Applies to new sessions.
    pub fn set_addresses(&self, addresses: Vec<SocketAddr>) {
        self.shared.addresses.replace(addresses);
    }

    /// Waits for more transfers than can be in flight.
    pub async fn wait_for_progress(&self, time_max: Duration) -> anyhow::Result<()> {
        let goal = self.shared.acknowledged.get() + self.tasks.len();
        wait_for("transfers", time_max, async || self.shared.acknowledged.get() > goal).await
    }

    pub fn ledger(&self) -> Ref<'_, Ledger> {
        self.shared.ledger.borrow()
    }

    pub async fn stop(&mut self) -> Ledger {
        self.shared.stop.set(true);
        std::mem::take(&mut self.tasks).join_all().await;
        self.shared.ledger.take()
    }
}

impl Shared {
    async fn run_session(&self, rng: &mut Rng) {
        let node = *rng.pick(&self.addresses.borrow()).expect("there are nodes");
        let mut client = RedisClient::new(node).with_credentials(self.credentials.clone());
        let session = self.ledger.borrow().sessions.len();
        self.ledger.borrow_mut().sessions.push(Session { node, transfers: Vec::new() });
        for number in (1..=SESSION_TRANSFERS_MAX).take_while(|_| !self.stop.get()) {
            let accounts = if rng.chance(1, 4) { BUSY_ACCOUNTS } else { ACCOUNTS };
            let mut transfer = Transfer {
                from: rng.below(accounts as u64) as usize,
                to: rng.below(accounts as u64) as usize,
                amount: rng.between(1, 1_000_000) as i64,
                has_receipt: number.is_multiple_of(4),
                sent_ms: now_ms(),
                ..Transfer::default()
            };
            let result = send(&mut client, &transfer, session, number).await;
            transfer.ended_ms = now_ms();
            transfer.error = result.as_ref().err().map(ToString::to_string);
            self.ledger.borrow_mut().sessions[session].transfers.push(transfer);
            if result.is_err() {
                return sleep(ERROR_PAUSE).await;
            }
            self.acknowledged.update(|count| count + 1);
            sleep(self.think_time).await;
        }
    }
}

async fn send(
    client: &mut RedisClient,
    &Transfer { from, to, amount, has_receipt, .. }: &Transfer,
    session: usize,
    number: usize,
) -> anyhow::Result<()> {
    let mut lines = vec![
        "MULTI".to_owned(),
        format!("INCR {}", session_key(session)),
        format!("DECRBY {} {amount}", account_key(from)),
        format!("INCRBY {} {amount}", account_key(to)),
    ];
    if has_receipt {
        let id = format!("{session}-{number}");
        lines.push(format!("HINCRBY {PAID} {from} {amount}"));
        lines.push(format!("SET {RECEIPTS}{id} {} PX {RECEIPT_TTL_MS}", receipt(amount)));
        lines.push(format!("HSET {RECEIPTS}{from} {id} {amount}"));
        lines.push(format!("HPEXPIRE {RECEIPTS}{from} {RECEIPT_TTL_MS} FIELDS 1 {id}"));
    }
    lines.push("EXEC".to_owned());
    let commands = lines.iter().map(|line| encode_command(&Vec::from_iter(line.split(' '))));
    let is_error = |reply: &Value| matches!(reply, Value::Error(_));
    match client.pipeline(&Vec::from_iter(commands)).await? {
        Value::Array(replies) if !replies.iter().any(is_error) => Ok(()),
        reply => bail!("EXEC returned {reply:?}"),
    }
}

/// About 1 KB that LZ4 cannot compress, so that a leak shows on the disk.
fn receipt(amount: i64) -> String {
    let mut rng = Rng::new(amount as u64);
    (0..64).map(|_| format!("{:016x}", rng.below(u64::MAX))).collect()
}
