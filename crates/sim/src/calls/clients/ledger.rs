//! Moves money between accounts, which are strings, lists and streams of the items of
//! [`serializability`]. Audits add up all accounts, and fail, loop or publish if the sum is wrong.
//! Runs on stale rows do find wrong sums, but no client may notice that.

use super::messages::{CHANNEL, payload};
use super::{Client, Words, eval, has_happened, key, strings, words};
use crate::checkers::Violation;
use crate::checkers::serializability::{self, Record, Seen, item};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::Key;
use std::collections::{BTreeMap, BTreeSet};

const ACCOUNTS: usize = 4;
/// Then a new book begins, so that accounts are short and often absent.
const RECORDS_PER_BOOK: usize = 30;

/// Runs each argument after the first as a command, so that its keys are undeclared.
const SCRIPT: &str = r"
local replies = {}
for i = 2, #ARGV do
  local words = {}
  for word in string.gmatch(ARGV[i], '%S+') do words[#words + 1] = word end
  replies[i - 1] = redis.call(unpack(words))
end
local sum = 0
for amount in string.gmatch(cjson.encode(replies), '([+-]%d+);') do sum = sum + amount end
if ARGV[1] == 'slow' then for _ = 1, 1100000 do end end
if sum ~= 0 then
  if ARGV[1] == 'fail' then error('the sum is ' .. sum) end
  if ARGV[1] == 'publish' then redis.call('PUBLISH', 'ledger', '<wrong sum>') end
  while ARGV[1] == 'loop' do end
end
return replies";

#[derive(Default)]
pub(in crate::calls) struct Ledger {
    records: Vec<Record>,
    /// The message of each transfer that has one, with the number of its record.
    publishers: BTreeMap<String, usize>,
    /// The accounts in the end.
    lists: BTreeMap<Key, Bytes>,
}

/// The accounts of all books are numbered consecutively.
#[derive(Clone, Copy)]
struct Account(usize);

impl Account {
    fn key(self) -> Key {
        key(&format!("account/{}", self.0))
    }

    fn read(self) -> String {
        let key = self.key();
        match self.0 % 3 {
            0 => format!("GET {key}"),
            1 => format!("LRANGE {key} 0 -1"),
            _ => format!("XRANGE {key} - +"),
        }
    }

    fn append(self, item: &str) -> String {
        let key = self.key();
        match self.0 % 3 {
            0 => format!("APPEND {key} {item}"),
            1 => format!("RPUSH {key} {item}"),
            _ => format!("XADD {key} * item {item}"),
        }
    }
}

fn list_of(reply: &Value) -> Bytes {
    strings(reply).into_iter().filter(|item| item.ends_with(b";")).flatten().copied().collect()
}

/// One call. Its commands begin with the reads.
struct Order {
    reads: Vec<Account>,
    appends: Vec<Account>,
    /// The first argument of the script. `None`: the commands are sent in a `MULTI`.
    mode: Option<&'static str>,
}

fn choose(client: &Client, book: usize) -> Order {
    let below = |end: usize| client.port.below(end as u64) as usize;
    let mut accounts: Vec<Account> = (book * ACCOUNTS..).take(ACCOUNTS).map(Account).collect();
    accounts.rotate_left(below(ACCOUNTS));
    accounts[1..].rotate_left(below(ACCOUNTS - 1));
    if below(5) < 2 {
        let modes = [None, None, Some("fail"), Some("fail"), Some("loop"), Some("publish")];
        return Order { reads: accounts, appends: Vec::new(), mode: modes[below(modes.len())] };
    }
    let mode = match below(30) {
        0 => Some("slow"),
        1..15 => Some("plain"),
        _ => None,
    };
    Order { reads: accounts[..below(ACCOUNTS)].to_vec(), appends: accounts[..2].to_vec(), mode }
}

pub(super) async fn step(client: &Client) {
    let calls = &client.calls;
    let number = calls.ledger.borrow().records.len();
    let Order { reads, appends, mode } = choose(client, number / RECORDS_PER_BOOK);
    let mut lines: Vec<String> = reads.iter().map(|account| account.read()).collect();
    let amount = 1 + client.port.below(999) as i64;
    for (account, amount) in appends.iter().zip([amount, -amount]) {
        lines.push(account.append(&item(number, amount)));
    }
    if !appends.is_empty() && client.port.below(2) == 0 {
        lines.push(format!("PUBLISH {CHANNEL} {}", payload(number)));
        calls.ledger.borrow_mut().publishers.insert(payload(number), number);
    }
    let appends = appends.into_iter().map(Account::key).collect();
    let record = Record { invoked: calls.now.get(), appends, ..Record::default() };
    calls.ledger.borrow_mut().records.push(record);

    let commands = commands_of(client, lines, mode);
    let result =
        if mode.is_none() { client.run_multi(commands).await } else { client.run(commands).await };
    let record = &mut calls.ledger.borrow_mut().records[number];
    record.has_appended = has_happened(&result);
    let Ok(values) = &result else { return };
    let replies = match &values[..] {
        [Value::Array(replies)] if mode.is_some() => replies,
        _ => values,
    };
    record.returned = Some(calls.now.get());
    for (account, reply) in reads.iter().zip(replies) {
        record.reads.push((account.key(), Seen::of(&list_of(reply))));
    }
}

fn commands_of(client: &Client, lines: Vec<String>, mode: Option<&str>) -> Vec<Words> {
    let Some(mode) = mode else { return lines.iter().map(|line| words(line)).collect() };
    let mut script = match client.port.below(4) {
        0 => eval(SCRIPT, &format!("0 {mode}")),
        number => eval(SCRIPT, &format!("1 office/{number} {mode}")),
    };
    script.extend(lines.into_iter().map(Bytes::from));
    vec![script]
}

pub(in crate::calls) async fn read_all(client: Client) {
    let books = client.calls.ledger.borrow().records.len().div_ceil(RECORDS_PER_BOOK);
    for account in (0..books * ACCOUNTS).map(Account) {
        let values = client.insist(vec![words(&account.read())]).await;
        client.calls.ledger.borrow_mut().lists.insert(account.key(), list_of(&values[0]));
    }
}

impl Ledger {
    /// Call this after [`read_all`].
    pub(in crate::calls) fn check(&self) -> Result<(), Violation> {
        serializability::check(&self.records, &self.lists)
    }

    /// The messages of the transfers that took effect.
    pub(super) fn published(&self) -> BTreeSet<String> {
        let mut published = BTreeSet::new();
        for (message, number) in &self.publishers {
            let record = &self.records[*number];
            let mut items = serializability::items(&self.lists[&record.appends[0]]);
            if items.any(|(writer, _)| writer == *number) {
                published.insert(message.clone());
            }
        }
        published
    }
}
