//! The expressions of `APPLY` and `FILTER`, and their value for a row.

use super::functions::Function;
use super::value::{Row, Value};
use crate::Error;
use crate::error::shown;
use crate::limits::ROW_WORK_MAX;
use crate::meter::Meter;
use bytes::Bytes;
use std::cmp::Ordering;

/// The work for an operator or a call, besides the bytes of its operands.
const NODE_COST: usize = 2;
const BYTES_PER_UNIT: usize = 8;

#[derive(Debug)]
pub(super) enum Expression {
    Literal(Value),
    /// With its name.
    Slot(usize, Bytes),
    Not(Box<Expression>),
    /// Its operators apply from left to right, so a long chain needs no recursion.
    Chain(Box<Expression>, Vec<(Operator, Expression)>),
    Call(&'static Function, Vec<Expression>),
    Exists(Box<Expression>),
    /// A condition, and the values if it is true and if it is false.
    Case(Box<[Expression; 3]>),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Operator {
    Or,
    And,
    /// With the orders of its operands for which it is true.
    Comparison(fn(Ordering) -> bool),
    Arithmetic(fn(f64, f64) -> f64),
}

/// Counts the work for one row, and limits it.
pub(super) struct RowMeter<'a> {
    meter: &'a Meter,
    end: usize,
}

impl<'a> RowMeter<'a> {
    pub(super) fn new(meter: &'a Meter) -> RowMeter<'a> {
        RowMeter { meter, end: meter.spent().saturating_add(ROW_WORK_MAX) }
    }

    /// For passing or copying so many bytes.
    pub(super) fn pay(&self, bytes: usize) -> Result<(), Error> {
        self.meter.spend(NODE_COST + bytes / BYTES_PER_UNIT);
        if self.meter.spent() > self.end {
            return Err(Error::over_limit("the work for one row", ROW_WORK_MAX, "steps"));
        }
        Ok(())
    }
}

impl Expression {
    pub(super) fn evaluate(&self, row: &Row, meter: &RowMeter) -> Result<Value, Error> {
        let value = match self {
            Expression::Literal(value) => value.clone(),
            Expression::Slot(slot, name) => row.get(*slot).ok_or_else(|| missing(name))?.clone(),
            Expression::Not(inner) => Value::of_bool(!inner.evaluate(row, meter)?.is_true()),
            Expression::Chain(first, rest) => {
                let apply = |left, (operator, right): &(Operator, Expression)| {
                    operator.apply(&left, || right.evaluate(row, meter))
                };
                rest.iter().try_fold(first.evaluate(row, meter)?, apply)?
            }
            Expression::Call(function, arguments) => {
                let values = arguments.iter().map(|argument| argument.evaluate(row, meter));
                function.call(&values.collect::<Result<Vec<_>, _>>()?)?
            }
            Expression::Exists(inner) => Value::of_bool(match &**inner {
                Expression::Slot(slot, _) => row.get(*slot).is_some_and(|own| *own != Value::Null),
                other => other.evaluate(row, meter)? != Value::Null,
            }),
            Expression::Case(parts) => {
                let [condition, if_true, if_false] = &**parts;
                let is_true = condition.evaluate(row, meter)?.is_true();
                if is_true { if_true } else { if_false }.evaluate(row, meter)?
            }
        };
        // This also pays for the function or the operator that gets it.
        meter.pay(value.bytes())?;
        Ok(value)
    }
}

impl Operator {
    fn apply(
        self,
        left: &Value,
        right: impl FnOnce() -> Result<Value, Error>,
    ) -> Result<Value, Error> {
        Ok(match self {
            Operator::Or => Value::of_bool(left.is_true() || right()?.is_true()),
            Operator::And => Value::of_bool(left.is_true() && right()?.is_true()),
            // As with NaN, only `!=` holds for values that have no order.
            Operator::Comparison(holds) => Value::of_bool(match compare(left, &right()?) {
                Some(ordering) => holds(ordering),
                None => holds(Ordering::Less) && holds(Ordering::Greater),
            }),
            Operator::Arithmetic(compute) => {
                Value::of_float(compute(to_float(left)?, to_float(&right()?)?))
            }
        })
    }
}

/// Beside a number, a string counts as the number that it spells.
fn compare(left: &Value, right: &Value) -> Option<Ordering> {
    match (left, right) {
        (Value::NotANumber, _) | (_, Value::NotANumber) => None,
        (Value::Number(_), Value::String(_)) | (Value::String(_), Value::Number(_)) => {
            Some(left.to_number()?.cmp(&right.to_number()?))
        }
        _ => Some(left.cmp(right)),
    }
}

pub(super) fn to_float(value: &Value) -> Result<f64, Error> {
    value.to_float().ok_or_else(|| {
        let text = value.to_text().map(|text| format!("'{}'", shown(&text)));
        let text = text.unwrap_or_else(|| "a null or a list".to_owned());
        Error::new(format!("Could not convert {text} to a number"))
    })
}

/// The text is that of Redis.
fn missing(name: &[u8]) -> Error {
    Error::new(format!(
        "Could not find the value for a parameter name, consider using EXISTS if applicable for {}",
        shown(name)
    ))
}
