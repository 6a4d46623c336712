//! Where the operand of an operator ends, in each dialect. These are the rules of Redis.

use super::Dialect;
use super::scanner::number_length;

/// The operator of which an expression is the operand.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Inside {
    /// The whole query, or the content of parentheses.
    Nothing,
    /// After `~`.
    Optional,
    /// After `-`.
    Not,
    /// After `@field:`.
    Field,
    /// After another unit.
    And,
    /// After `|`.
    Or,
}

/// What follows a unit, if it can continue an expression.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    Bar,
    Tilde,
    QuoteOrMinus,
    OtherUnit,
}

impl Next {
    pub(super) fn of(rest: &[u8]) -> Option<Next> {
        Some(match rest.first()? {
            b')' | b'=' => return None,
            b'|' => Next::Bar,
            b'~' => Next::Tilde,
            b'"' | b'-' if number_length(rest) == 0 => Next::QuoteOrMinus,
            _ => Next::OtherUnit,
        })
    }
}

impl Inside {
    /// Whether it continues with what follows.
    pub(super) fn includes(self, next: Next, dialect: Dialect) -> bool {
        match (dialect, self) {
            (_, Inside::Nothing) => true,
            (Dialect::One, Inside::Optional) => next != Next::Tilde,
            (Dialect::One, Inside::Not) => matches!(next, Next::Bar | Next::OtherUnit),
            (Dialect::One, Inside::Field | Inside::And) => next == Next::Bar,
            (Dialect::One, Inside::Or) => false,
            (Dialect::Two, Inside::Or) => next != Next::Bar,
            (Dialect::Two, _) => false,
        }
    }
}
