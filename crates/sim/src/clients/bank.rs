//! The transactions of clients: transfers, swaps, appends and reads on ten accounts. The harness
//! uses them too.
//!
//! An account is a list of amounts ([`crate::checkers::serializability`]). New accounts replace the
//! old ones, so that lists stay short. A lease is a key that expires soon, unless a transaction
//! removes its deadline in time.

use crate::checkers::Violation;
use crate::checkers::serializability::{self, PROPERTY, Record, Seen, balance, item};
use crate::clients::history::Moment;
use bytes::Bytes;
use flotilla_protocol::keyspace::shard_of;
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::scan::{PageFill, ScanRequest};
use flotilla_types::{
    Check, Edit, Expected, Key, KeyRange, Mutation, MutationResult, Operation, OperationResult,
    Outcome, RequestId, Rng, Transaction, TransactionResult, Ttl, Version,
};
use std::collections::BTreeMap;
use std::time::Duration;

/// Of all its keys.
pub const PREFIX: &str = "bank/";
const ACCOUNTS: usize = 10;
/// Requests until the accounts are replaced.
const ROUND_REQUESTS: usize = 200;

#[derive(Debug, Default)]
pub struct Bank {
    records: Vec<Record>,
    /// The last version and list that any client has read of each account.
    known: BTreeMap<Key, (Option<Version>, Bytes)>,
    /// Orders with a request id that are sent again.
    repeats: Vec<Order>,
    /// The latest lease, and whether a transaction has tried to keep it.
    lease: Option<(Key, bool)>,
    kept_leases: Vec<Key>,
    expired_leases: Vec<Key>,
}

/// A request of a client.
#[derive(Clone, Debug)]
pub struct Order {
    pub request: Request,
    number: usize,
    /// The result of an earlier request with the same id, and whether such a request may have taken
    /// effect.
    first: Option<TransactionResult>,
    may_have_run: bool,
}

fn key(name: String) -> Key {
    Key::new(format!("{PREFIX}{name}")).expect("a short key")
}

fn accounts(number: usize) -> Vec<Key> {
    (0..ACCOUNTS).map(|account| key(format!("{}/{account}", number / ROUND_REQUESTS))).collect()
}

impl Bank {
    /// Transactions whose appends were acknowledged.
    pub fn committed(&self) -> usize {
        self.records.iter().filter(|record| record.has_appended == Some(true)).count()
    }

    /// The keys that [`Bank::check`] needs.
    pub fn keys(&self) -> Vec<Key> {
        self.known.keys().chain(&self.kept_leases).cloned().collect()
    }

    /// A transaction that the HTTP API supports.
    pub fn choose_transaction(&mut self, may_repeat: bool, now: Moment, rng: &mut Rng) -> Order {
        if rng.chance(1, 4)
            && let Some(order) = self.repeats.pop()
        {
            return order;
        }
        let (number, keys) = (self.records.len(), self.pick(ACCOUNTS, rng));
        let difference = balance(&self.known[&keys[0]].1) - balance(&self.known[&keys[1]].1);
        let amounts = match rng.below(5) {
            0 => Vec::new(),
            // A swap, appends, or a transfer.
            1 => vec![-difference, difference],
            2 => vec![0; rng.between(1, 3) as usize],
            _ => vec![-7, 7],
        };
        if amounts.is_empty() {
            let gets = keys
                .into_iter()
                .take(rng.between(2, ACCOUNTS as u64) as usize)
                .map(Operation::Get)
                .collect();
            return self.order(
                Request::Transaction(Box::new(Transaction::of(gets))),
                Vec::new(),
                now,
            );
        }
        let request_id = (may_repeat && rng.chance(1, 4))
            .then(|| RequestId::of_part(PREFIX.as_bytes(), number as u64));
        let (mut transaction, mut reads) =
            (Transaction { request_id, ..Transaction::default() }, Vec::new());
        // A key that is only checked could show write skew.
        for (at, key) in keys.iter().enumerate().take(amounts.len() + rng.below(2) as usize) {
            let (version, list) = &self.known[key];
            let expected = version.map(|version| {
                if rng.chance(1, 2) {
                    Expected::Version(version)
                } else {
                    Expected::Value(list.clone())
                }
            });
            transaction.checks.push(Check {
                key: key.clone(),
                expected: expected.unwrap_or(Expected::Exists(false)),
            });
            let put = |amount: &i64| {
                Operation::Write(Mutation::put(
                    key.clone(),
                    [list, item(number, *amount).as_bytes()].concat(),
                ))
            };
            transaction
                .then
                .extend(amounts.get(at).map(put).into_iter().chain([Operation::Get(key.clone())]));
            transaction.otherwise.push(Operation::Get(key.clone()));
            reads.push((key.clone(), Seen::of(list)));
        }
        self.order(Request::Transaction(Box::new(transaction)), reads, now)
    }

    /// Any request.
    pub(crate) fn choose(&mut self, may_repeat: bool, now: Moment, rng: &mut Rng) -> Order {
        let (number, account) = (self.records.len(), self.pick(1, rng).remove(0));
        let request = match (rng.below(20), self.lease.clone()) {
            (0..3, _) => return self.choose_transfer(now, rng),
            (3..6, _) => Request::Get { key: account },
            (6, _) => Request::Write(self.append(account, 0)),
            (7, _) => {
                let range =
                    KeyRange::of_prefix(key(format!("{}/", number / ROUND_REQUESTS)).as_bytes());
                Request::Scan(ScanRequest {
                    range,
                    reverse: false,
                    keys_only: false,
                    items_max: 100,
                    bytes_max: 1 << 20,
                    fill: PageFill::Whole,
                })
            }
            (8..11, Some((lease, false))) => {
                self.lease = Some((lease.clone(), true));
                let keep =
                    Mutation::edit(lease, Edit::SetDeadline { ttl: None, rules: Vec::new() });
                Request::Transaction(Box::new(Transaction::of(
                    [keep, self.append(account, 0)].map(Operation::Write).into(),
                )))
            }
            (8, Some((key, true))) => Request::Get { key },
            (9, _) => Request::Write(Mutation::put_with_ttl(
                key(format!("lease/{number}")),
                "held",
                Ttl::For(Duration::from_millis(rng.between(20, 400))),
            )),
            _ => return self.choose_transaction(may_repeat, now, rng),
        };
        self.order(request, Vec::new(), now)
    }

    /// A transfer between two or three accounts, whatever their balances are. Sometimes it is in
    /// the second branch.
    pub fn choose_transfer(&mut self, now: Moment, rng: &mut Rng) -> Order {
        let keys = self.pick(rng.between(2, 3) as usize, rng);
        let operations = keys.into_iter().zip([-1, 1, 0]).flat_map(|(key, amount)| {
            [Operation::Write(self.append(key.clone(), amount)), Operation::Get(key)]
        });
        let mut transaction = Transaction::of(operations.collect());
        if rng.chance(1, 4) {
            transaction.checks.push(Check {
                key: key(format!("none/{}", self.records.len())),
                expected: Expected::Exists(true),
            });
            std::mem::swap(&mut transaction.then, &mut transaction.otherwise);
        }
        self.order(Request::Transaction(Box::new(transaction)), Vec::new(), now)
    }

    fn pick(&mut self, count: usize, rng: &mut Rng) -> Vec<Key> {
        let mut keys = accounts(self.records.len());
        keys.iter().for_each(|key| _ = self.known.entry(key.clone()).or_default());
        (0..count).map(|_| keys.swap_remove(rng.below(keys.len() as u64) as usize)).collect()
    }

    fn append(&self, key: Key, amount: i64) -> Mutation {
        Mutation::edit(
            key,
            Edit::Splice {
                offset: None,
                bytes: item(self.records.len(), amount).into(),
                value_bytes_max: u32::MAX,
            },
        )
    }

    fn order(&mut self, request: Request, reads: Vec<(Key, Seen)>, now: Moment) -> Order {
        let written = request
            .transaction()
            .into_iter()
            .flat_map(Transaction::mutations)
            .map(|mutation| &mutation.key);
        let appends = written
            .chain(request.key().filter(|_| request.is_write()))
            .filter(|key| self.known.contains_key(key))
            .cloned()
            .collect();
        self.records.push(Record { invoked: now, reads, appends, ..Record::default() });
        Order { request, number: self.records.len() - 1, first: None, may_have_run: false }
    }

    /// Records the reply; `None` if there was none.
    ///
    /// # Errors
    /// If it does not fit the request.
    pub fn answer(
        &mut self,
        mut order: Order,
        reply: Option<&Reply>,
        shards: u32,
        now: Moment,
    ) -> Result<(), Violation> {
        let (number, is_first) = (order.number, !order.may_have_run);
        let wrong =
            || Violation::new(PROPERTY, format!("request {number} was answered with {reply:?}"));
        let mut record = self.records[number].clone();
        match (&order.request, reply) {
            (_, Some(Reply::Failed(failure)))
                if is_first && failure.outcome == Outcome::NotApplied =>
            {
                record.has_appended = Some(false)
            }
            (_, Some(Reply::Failed(_)) | None) => {}
            (_, Some(Reply::Transaction(result))) if let Some(first) = &order.first => {
                return if first == result { Ok(()) } else { Err(wrong()) };
            }
            (Request::Transaction(transaction), Some(Reply::Transaction(result))) => {
                self.note_results(&mut record, transaction, result).ok_or_else(wrong)?;
                order.first = Some(result.clone());
            }
            (Request::Write(Mutation { key, .. }), Some(Reply::Written(_)))
                if record.appends.is_empty() =>
            {
                self.lease = Some((key.clone(), false))
            }
            (Request::Write(_), Some(Reply::Written(MutationResult::Put { .. }))) => {
                record.has_appended = Some(true)
            }
            (Request::Get { key }, Some(Reply::Absent)) => {
                record.reads.extend(self.note_read(key, None))
            }
            (Request::Get { key }, Some(Reply::Value { version, value, .. })) => {
                record.reads.extend(self.note_read(key, Some((*version, value))))
            }
            // It reads each shard at one moment.
            (Request::Scan(_), Some(Reply::Page(page))) => {
                let mut of_shard = BTreeMap::new();
                for key in accounts(number) {
                    let found = page
                        .items
                        .iter()
                        .find(|item| item.key == key)
                        .and_then(|item| Some((item.version, item.value.as_ref()?)));
                    let read = of_shard
                        .entry(shard_of(&key, shards))
                        .or_insert(Record { returned: Some(now), ..record.clone() });
                    read.reads.extend(self.note_read(&key, found));
                }
                self.records.extend(of_shard.into_values());
            }
            _ => return Err(wrong()),
        }
        if !matches!(reply, Some(Reply::Failed(_)) | None) {
            record.returned = Some(now);
        }
        let may_have_run = record.returned.is_some() || record.has_appended.is_none();
        if is_first
            && may_have_run
            && order
                .request
                .transaction()
                .is_some_and(|transaction| transaction.request_id.is_some())
        {
            self.repeats.push(Order { may_have_run, ..order });
        }
        self.records[number] = record;
        Ok(())
    }

    /// `None` if the results are impossible.
    fn note_results(
        &mut self,
        record: &mut Record,
        transaction: &Transaction,
        result: &TransactionResult,
    ) -> Option<()> {
        let (operations, expected) =
            (transaction.branch(result.succeeded), std::mem::take(&mut record.reads));
        let has_appended = operations.iter().any(|operation| operation.mutation().is_some());
        record.has_appended = Some(has_appended);
        for (at, operation) in operations.iter().enumerate() {
            let key = operation.key();
            match result.results.get(at)? {
                OperationResult::Absent => record.reads.extend(self.note_read(key, None)),
                OperationResult::Value { version, value, .. } => {
                    self.note_read(key, Some((*version, value)));
                    // It sees its own append.
                    let own = if has_appended && record.appends.contains(key) {
                        item(0, 0).len()
                    } else {
                        0
                    };
                    record
                        .reads
                        .push((key.clone(), Seen::of(&value[..value.len().checked_sub(own)?])));
                }
                OperationResult::Written(MutationResult::Put { .. })
                    if !self.known.contains_key(key) =>
                {
                    self.kept_leases.push(key.clone())
                }
                _ => {}
            }
        }
        (expected.is_empty() || (expected == record.reads) == result.succeeded).then_some(())
    }

    fn note_read(&mut self, key: &Key, found: Option<(Version, &Bytes)>) -> Option<(Key, Seen)> {
        let Some(known) = self.known.get_mut(key) else {
            self.expired_leases.extend(found.is_none().then(|| key.clone()));
            return None;
        };
        let (version, list) = found.map_or_default(|(version, list)| (Some(version), list.clone()));
        let seen = Seen::of(&list);
        *known = (version, list).max(known.clone());
        Some((key.clone(), seen))
    }

    /// `values` has the final value of each of [`Bank::keys`]. That of an absent key is empty.
    ///
    /// # Errors
    /// The first violation.
    pub fn check(&self, mut values: BTreeMap<Key, Bytes>) -> Result<(), Violation> {
        for lease in &self.kept_leases {
            if values.remove(lease).unwrap_or_default().is_empty()
                || self.expired_leases.contains(lease)
            {
                return Err(Violation::new(
                    PROPERTY,
                    format!("{lease} expired, although a transaction removed its deadline"),
                ));
            }
        }
        serializability::check(&self.records, &values)?;
        match values.values().map(|list| balance(list)).sum() {
            0i64 => Ok(()),
            total => {
                Err(Violation::new(PROPERTY, format!("the balances add up to {total}, not 0")))
            }
        }
    }
}
