//! Checks the arguments of a function, with Lua's conversions and error texts.

use super::{Error, Index, Item, Lua, Result};

/// Drops the fraction. A number out of range gives the lowest integer, as Redis does on x86-64.
pub(crate) fn truncate(number: f64) -> i64 {
    if number < i64::MAX as f64 { number as i64 } else { i64::MIN }
}

impl<'a> Lua<'a> {
    pub(crate) fn argument_count(&self) -> Index {
        self.arguments
    }

    pub(crate) fn any(&self, position: Index) -> Result<Item<'a>> {
        if position > self.arguments {
            return Err(self.bad_argument(position, "value expected"));
        }
        Ok(self.argument(position))
    }

    /// Requires a table or a function.
    pub(crate) fn require(&self, position: Index, expected: Item) -> Result<()> {
        if self.argument(position) != expected {
            return Err(self.wrong_type(position, expected.type_name()));
        }
        Ok(())
    }

    pub(crate) fn string(&self, position: Index) -> Result<&'a [u8]> {
        match self.argument(position) {
            Item::String(bytes) => Ok(bytes),
            Item::Number(_) if self.text(position).is_some() => self.string(position),
            _ => Err(self.wrong_type(position, "string")),
        }
    }

    pub(crate) fn number(&self, position: Index) -> Result<f64> {
        match self.argument(position) {
            Item::Number(number) => Ok(number),
            Item::String(text) => {
                self.charge(text.len())?;
                self.parse_number(position).ok_or_else(|| self.wrong_type(position, "number"))
            }
            _ => Err(self.wrong_type(position, "number")),
        }
    }

    pub(crate) fn integer(&self, position: Index) -> Result<i64> {
        self.number(position).map(truncate)
    }

    pub(crate) fn integer_or(&self, position: Index, default: i64) -> Result<i64> {
        if self.argument(position) == Item::Nil { Ok(default) } else { self.integer(position) }
    }

    /// The length of all string arguments.
    pub(crate) fn argument_bytes(&self) -> usize {
        let length = |position| match self.argument(position) {
            Item::String(bytes) => bytes.len(),
            _ => 0,
        };
        (1..=self.arguments).map(length).sum()
    }

    pub(crate) fn bad_argument(&self, position: Index, reason: &str) -> Error {
        let (name, is_method) = self.function_name();
        let position = position - Index::from(is_method);
        if is_method && position == 0 {
            return Error::new(format!("calling '{name}' on bad self ({reason})"));
        }
        Error::new(format!("bad argument #{position} to '{name}' ({reason})"))
    }

    fn wrong_type(&self, position: Index, expected: &str) -> Error {
        let is_missing = position > self.arguments;
        let found = if is_missing { "no value" } else { self.argument(position).type_name() };
        self.bad_argument(position, &format!("{expected} expected, got {found}"))
    }
}
