//! Where the operand of an operator ends, in each dialect. These are the rules of Redis.

use super::Dialect;
use super::scanner::number_length;

/// The place of an expression.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Operand {
    /// The whole query, or the content of parentheses.
    OfNothing,
    /// After `~`.
    OfOptional,
    /// After `-`.
    OfNot,
    /// After `@field:`.
    OfField,
    /// After another unit.
    OfAnd,
    /// After `|`.
    OfOr,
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

impl Operand {
    /// Whether it continues with what follows.
    pub(super) fn includes(self, next: Next, dialect: Dialect) -> bool {
        match (dialect, self) {
            (_, Operand::OfNothing) => true,
            (Dialect::One, Operand::OfOptional) => next != Next::Tilde,
            (Dialect::One, Operand::OfNot) => matches!(next, Next::Bar | Next::OtherUnit),
            (Dialect::One, Operand::OfField | Operand::OfAnd) => next == Next::Bar,
            (Dialect::One, Operand::OfOr) => false,
            (Dialect::Two, Operand::OfOr) => next != Next::Bar,
            (Dialect::Two, _) => false,
        }
    }
}
