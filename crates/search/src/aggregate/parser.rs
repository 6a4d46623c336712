//! Reads the text of an expression.

use super::expression::{Expression, Operator};
use super::functions::Function;
use super::value::Value;
use crate::error::shown;
use crate::limits::DEPTH_MAX;
use crate::{Error, Number};
use bytes::Bytes;
use std::cmp::Ordering;

/// How tightly `!` and `^` bind. Only the latter groups from the right.
const NOT_LEVEL: u8 = 3;
const POWER_LEVEL: u8 = 7;
/// With their levels. Each comes before those that are its prefixes.
const OPERATORS: [(&str, u8, Operator); 14] = [
    ("||", 1, Operator::Or),
    ("&&", 2, Operator::And),
    ("==", 4, Operator::Comparison(Ordering::is_eq)),
    ("!=", 4, Operator::Comparison(Ordering::is_ne)),
    ("<=", 4, Operator::Comparison(Ordering::is_le)),
    (">=", 4, Operator::Comparison(Ordering::is_ge)),
    ("<", 4, Operator::Comparison(Ordering::is_lt)),
    (">", 4, Operator::Comparison(Ordering::is_gt)),
    ("+", 5, Operator::Arithmetic(|a, b| a + b)),
    ("-", 5, SUBTRACTION),
    ("*", 6, Operator::Arithmetic(|a, b| a * b)),
    ("/", 6, Operator::Arithmetic(|a, b| a / b)),
    ("%", 6, Operator::Arithmetic(|a, b| a % b)),
    ("^", POWER_LEVEL, Operator::Arithmetic(f64::powf)),
];
const SUBTRACTION: Operator = Operator::Arithmetic(|a, b| a - b);

struct Parser<'a> {
    text: &'a [u8],
    offset: usize,
    depth: usize,
    slot_of: &'a mut dyn FnMut(&Bytes) -> Result<usize, Error>,
}

pub(super) fn parse(
    text: &[u8],
    slot_of: &mut dyn FnMut(&Bytes) -> Result<usize, Error>,
) -> Result<Expression, Error> {
    let mut parser = Parser { text, offset: 0, depth: 0, slot_of };
    let expression = parser.expression(0)?;
    if parser.rest().is_empty() { Ok(expression) } else { Err(parser.expected("an operator")) }
}

impl<'a> Parser<'a> {
    /// It ends before the first operator below this level.
    fn expression(&mut self, level_min: u8) -> Result<Expression, Error> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(Error::over_limit("the expression", DEPTH_MAX, "levels"));
        }
        let first = self.operand()?;
        let mut rest = Vec::new();
        while let Some(&(token, level, operator)) =
            OPERATORS.iter().find(|(token, ..)| self.rest().starts_with(token.as_bytes()))
            && level >= level_min
        {
            self.take(token);
            rest.push((operator, self.expression(level + u8::from(level != POWER_LEVEL))?));
        }
        self.depth -= 1;
        Ok(if rest.is_empty() { first } else { Expression::Chain(Box::new(first), rest) })
    }

    fn operand(&mut self) -> Result<Expression, Error> {
        if let Some(number) = self.number() {
            return Ok(Expression::Literal(Value::Number(number)));
        }
        if self.take("(") {
            let inner = self.expression(0)?;
            return if self.take(")") { Ok(inner) } else { Err(self.expected("`)`")) };
        }
        if self.take("!") {
            return Ok(Expression::Not(Box::new(self.expression(NOT_LEVEL)?)));
        }
        if self.take("-") {
            let zero = Box::new(Expression::Literal(Value::of_float(0.0)));
            return Ok(Expression::Chain(zero, vec![(SUBTRACTION, self.expression(u8::MAX)?)]));
        }
        if self.take("@") {
            let name = self.unescaped(|byte| !byte.is_ascii() || is_of_symbol(byte));
            if name.is_empty() {
                return Err(self.expected("a name"));
            }
            return Ok(Expression::Slot((self.slot_of)(&name)?, name));
        }
        for quote in ["\"", "'"] {
            if self.take(quote) {
                let string = self.unescaped(|byte| byte != quote.as_bytes()[0]);
                let literal = Expression::Literal(Value::String(string));
                return if self.take(quote) { Ok(literal) } else { Err(self.expected("a quote")) };
            }
        }
        self.symbol()
    }

    /// With its sign, so that a large negative integer stays exact.
    fn number(&mut self) -> Option<Number> {
        let rest = self.rest();
        let is_part = |(at, byte): &(usize, &u8)| match byte {
            b'+' | b'-' => *at == 0 || rest[at - 1].eq_ignore_ascii_case(&b'e'),
            _ => byte.is_ascii_alphanumeric() || **byte == b'.',
        };
        let length = rest.iter().enumerate().take_while(is_part).count();
        let number = Number::parse(&rest[..length])?;
        self.offset += length;
        Some(number)
    }

    fn symbol(&mut self) -> Result<Expression, Error> {
        let rest = self.rest();
        let symbol = &rest[..rest.iter().take_while(|byte| is_of_symbol(**byte)).count()];
        if symbol.is_empty() {
            return Err(self.expected("a value"));
        }
        self.offset += symbol.len();
        let name = shown(symbol).to_ascii_lowercase();
        if !self.take("(") {
            return match &*name {
                "null" => Ok(Expression::Literal(Value::Null)),
                _ => Err(Error::new(format!("Unknown symbol '{name}': a property begins with @"))),
            };
        }
        let mut arguments = Vec::new();
        while !self.take(")") {
            if !arguments.is_empty() && !self.take(",") {
                return Err(self.expected("`,` or `)`"));
            }
            arguments.push(self.expression(0)?);
        }
        let wrong_count = || Error::new(format!("wrong number of arguments for {name}()"));
        Ok(match &*name {
            "exists" => {
                let [inner] = arguments.try_into().map_err(|_| wrong_count())?;
                Expression::Exists(Box::new(inner))
            }
            "case" => Expression::Case(arguments.try_into().map_err(|_| wrong_count())?),
            _ => match Function::named(&name) {
                None => return Err(Error::unsupported(format!("the function {name}()"))),
                Some(function) if !function.takes(arguments.len()) => return Err(wrong_count()),
                Some(function) => Expression::Call(function, arguments),
            },
        })
    }

    /// A backslash before punctuation or a space makes it part of the text.
    fn unescaped(&mut self, is_part: impl Fn(u8) -> bool) -> Bytes {
        let mut text = Vec::new();
        loop {
            let (byte, length) = match self.text[self.offset..] {
                [b'\\', next, ..] if next.is_ascii_punctuation() || next == b' ' => (next, 2),
                [next, ..] if is_part(next) => (next, 1),
                _ => return text.into(),
            };
            text.push(byte);
            self.offset += length;
        }
    }

    /// From the next token on.
    fn rest(&mut self) -> &'a [u8] {
        let rest = self.text[self.offset..].trim_ascii_start();
        self.offset = self.text.len() - rest.len();
        rest
    }

    fn take(&mut self, token: &str) -> bool {
        let is_next = self.rest().starts_with(token.as_bytes());
        self.offset += if is_next { token.len() } else { 0 };
        is_next
    }

    fn expected(&self, wanted: &str) -> Error {
        let (offset, text) = (self.offset, shown(self.text));
        Error::new(format!("Syntax error at offset {offset} of `{text}`: expected {wanted}"))
    }
}

fn is_of_symbol(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}
