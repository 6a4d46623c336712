//! Transactions: `{"if":[conditions],"then":[operations],"else":[operations]}`. Operations and
//! results are those of batches.

use super::batch::{BatchOp, BatchResult, List, Op, bad, required, response};
use super::collection::WriteSummary;
use super::json::{Text, bytes_from_field};
use super::json_input::JsonBody;
use super::path::key_of;
use super::pieces::Pieces;
use crate::{ErrorCode, Problem};
use flotilla_types::{Check, Expected, Operation, Space, Transaction, Version};
use serde::Deserialize;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Body<'a> {
    #[serde(borrow)]
    r#if: List<Condition<'a>>,
    then: List<Op<'a>>,
    r#else: List<Op<'a>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Condition<'a> {
    #[serde(borrow)]
    key: Option<Text<'a>>,
    key_b64: Option<Text<'a>>,
    version: Option<u64>,
    exists: Option<bool>,
    value: Option<Text<'a>>,
    value_b64: Option<Text<'a>>,
}

/// # Errors
/// If the body, a condition or an operation is invalid, or there are too many of them.
pub fn parse_transaction(
    json: &[u8],
    space: Space,
    value_bytes_max: usize,
) -> Result<Transaction, Problem> {
    let json = JsonBody::decode("transaction", json)?;
    let body: Body<'_> = json.parse()?;
    if body.r#if.0.len() + body.then.0.len() + body.r#else.0.len() > Transaction::OPERATIONS_MAX {
        let detail = format!(
            "a transaction has at most {} conditions and operations",
            Transaction::OPERATIONS_MAX
        );
        return Err(Problem::new(ErrorCode::TooLarge, detail));
    }
    let operation = |op: Op<'_>| match op.check(space, value_bytes_max)? {
        BatchOp::Get { key } => Ok(Operation::Get(key)),
        BatchOp::Write(mutation) if mutation.condition.is_always() => {
            Ok(Operation::Write(mutation))
        }
        BatchOp::PutCollection(_) => {
            Err(bad("a put with items is not allowed in a transaction: use a batch"))
        }
        BatchOp::Write(_) => Err(bad(concat!(
            "if_version is not allowed in a transaction: ",
            r#"use "if":[{"key":"alice","version":42}]"#
        ))),
    };
    Ok(Transaction {
        checks: body.r#if.convert("if", |condition| check(space, condition))?,
        then: body.then.convert("then", operation)?,
        otherwise: body.r#else.convert("else", operation)?,
        request_id: None,
    })
}

fn check(
    space: Space,
    Condition { key, key_b64, version, exists, value, value_b64 }: Condition<'_>,
) -> Result<Check, Problem> {
    let expected =
        match (version, exists, bytes_from_field("value", value, value_b64).map_err(bad)?) {
            (Some(0), None, None) => Expected::Exists(false),
            (Some(version), None, None) => Expected::Version(Version(version)),
            (None, Some(exists), None) => Expected::Exists(exists),
            (None, None, Some(value)) => Expected::Value(value.into()),
            _ => return Err(bad("expected exactly one of version, exists and value")),
        };
    Ok(Check { key: key_of(space, required("key", key, key_b64)?)?, expected })
}

/// `{"succeeded":true,"results":[...]}`
pub fn transaction_response(
    succeeded: bool,
    results: &[BatchResult],
    write_summary: WriteSummary,
) -> Pieces {
    let start = if succeeded { r#"{"succeeded":true,"# } else { r#"{"succeeded":false,"# };
    response(start, results, write_summary)
}
