//! `CLIENT LIST`, `KILL` and `UNBLOCK`, as a question to all nodes (docs/internals/formats.md).

use super::{OperatorCommand, call};
use crate::arguments::{Arguments, ParseResult, integer, is, shown, syntax_error};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::parse_integer;
use std::collections::BTreeSet;

const FORMAT: u8 = 1;
/// Ends with the age of `MAXAGE`.
const FORMAT_WITH_AGE: u8 = 2;
const IDS_MAX: usize = 10_000;

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ClientQuery {
    pub action: ClientAction,
    pub filter: ClientFilter,
    /// The id of the asking connection. The listener sets it.
    pub asker: u64,
    /// The listener sets this unless the user is an administrator.
    pub owner: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum ClientAction {
    List,
    Kill,
    /// `CLIENT KILL address`, which replies with a status.
    KillOne,
    Unblock {
        with_error: bool,
    },
}

/// A connection must match all fields that are set.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ClientFilter {
    pub ids: BTreeSet<u64>,
    pub client_type: Option<ClientType>,
    pub user: Option<String>,
    pub address: Option<String>,
    pub listener: Option<String>,
    pub skips_asker: bool,
    /// From `MAXAGE`, which selects the connections that have reached this age.
    #[borsh(skip)]
    pub age_seconds_min: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum ClientType {
    Normal,
    Subscriber,
    /// No connection has this type.
    Replication,
}

impl ClientQuery {
    pub fn encode(&self) -> Bytes {
        let bytes = match self.filter.age_seconds_min {
            None => borsh::to_vec(&(FORMAT, self)),
            Some(age) => borsh::to_vec(&(FORMAT_WITH_AGE, self, age)),
        };
        bytes.expect("a vector accepts all bytes").into()
    }

    pub fn decode(bytes: &[u8]) -> Option<ClientQuery> {
        let Some(fields) = bytes.strip_prefix(&[FORMAT_WITH_AGE]) else {
            return borsh::from_slice(bytes.strip_prefix(&[FORMAT])?).ok();
        };
        let (mut query, age): (ClientQuery, u64) = borsh::from_slice(fields).ok()?;
        query.filter.age_seconds_min = Some(age);
        Some(query)
    }
}

fn query(action: ClientAction, filter: ClientFilter) -> ParseResult {
    call(OperatorCommand::Clients(Box::new(ClientQuery { action, filter, asker: 0, owner: None })))
}

pub(super) fn list(arguments: &Arguments) -> ParseResult {
    query(ClientAction::List, parse_filter(arguments.words, ClientFilter::default())?)
}

pub(super) fn kill(arguments: &Arguments) -> ParseResult {
    if let [address] = arguments.words {
        let address = Some(shown(address).into());
        return query(ClientAction::KillOne, ClientFilter { address, ..ClientFilter::default() });
    }
    let defaults = ClientFilter { skips_asker: true, ..ClientFilter::default() };
    query(ClientAction::Kill, parse_filter(arguments.words, defaults)?)
}

pub(super) fn unblock(Arguments { words, .. }: &Arguments) -> ParseResult {
    let with_error = match &words[1..] {
        [] => false,
        [reason] if is(reason, "timeout") => false,
        [reason] if is(reason, "error") => true,
        _ => return Err(Value::error("CLIENT UNBLOCK reason should be TIMEOUT or ERROR")),
    };
    let ids = BTreeSet::from([integer(&words[0])? as u64]);
    query(ClientAction::Unblock { with_error }, ClientFilter { ids, ..ClientFilter::default() })
}

fn parse_filter(words: &[Bytes], mut filter: ClientFilter) -> Result<ClientFilter, Value> {
    let mut words = words.iter().peekable();
    while let Some(option) = words.next() {
        let value = words.next().ok_or_else(syntax_error)?;
        match &shown(option).to_lowercase()[..] {
            "id" => {
                add_id(&mut filter, value)?;
                while let Some(id) = words.next_if(|word| parse_integer(word).is_some()) {
                    add_id(&mut filter, id)?;
                }
            }
            "type" => filter.client_type = Some(client_type(value)?),
            "user" => filter.user = Some(shown(value).into()),
            "addr" => filter.address = Some(shown(value).into()),
            "laddr" => filter.listener = Some(shown(value).into()),
            "maxage" => filter.age_seconds_min = Some(parse_age(value)?),
            "skipme" if is(value, "yes") => filter.skips_asker = true,
            "skipme" if is(value, "no") => filter.skips_asker = false,
            _ => return Err(syntax_error()),
        }
    }
    Ok(filter)
}

fn add_id(filter: &mut ClientFilter, word: &[u8]) -> Result<(), Value> {
    let Some(id @ 1..) = parse_integer(word) else {
        return Err(Value::error("client-id should be greater than 0"));
    };
    filter.ids.insert(id as u64);
    if filter.ids.len() > IDS_MAX {
        return Err(Value::error(format_args!("a filter may have at most {IDS_MAX} ids")));
    }
    Ok(())
}

fn parse_age(word: &[u8]) -> Result<u64, Value> {
    match parse_integer(word) {
        Some(seconds @ 1..) => Ok(seconds as u64),
        Some(_) => Err(Value::error("maxage should be greater than 0")),
        None => Err(Value::error("maxage is not an integer or out of range")),
    }
}

fn client_type(word: &[u8]) -> Result<ClientType, Value> {
    match &shown(word).to_lowercase()[..] {
        "normal" => Ok(ClientType::Normal),
        "pubsub" => Ok(ClientType::Subscriber),
        "master" | "primary" | "replica" | "slave" => Ok(ClientType::Replication),
        _ => Err(Value::error(format_args!("Unknown client type '{}'", shown(word)))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryStore;

    #[test]
    fn query_keeps_its_encoding() {
        let words = MemoryStore::words("ID 7 TYPE pubsub ADDR a SKIPME yes");
        let filter = parse_filter(&words, ClientFilter::default()).expect("valid");
        let owner = Some("u".into());
        let query = ClientQuery { action: ClientAction::Kill, filter, asker: 9, owner };
        let bytes = b"\x01\x01\x01\0\0\0\x07\0\0\0\0\0\0\0\x01\x01\0\x01\x01\0\0\0a\0\x01\
            \x09\0\0\0\0\0\0\0\x01\x01\0\0\0u";
        assert_eq!(query.encode(), &bytes[..]);
        assert_eq!(ClientQuery::decode(bytes), Some(query.clone()));

        let filter = parse_filter(&MemoryStore::words("MAXAGE 5"), query.filter).expect("valid");
        let query = ClientQuery { filter, ..query };
        let bytes = [&[2], &bytes[1..], &5_u64.to_le_bytes()].concat();
        assert_eq!(query.encode(), bytes);
        assert_eq!(ClientQuery::decode(&bytes), Some(query));
    }
}
