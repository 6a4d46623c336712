//! Prints values.

use crate::{Error, Number, Value};
use std::io;

/// The white space of a text, as in the options of `JSON.GET`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout<'a> {
    /// Before an element or a member, once for each level.
    pub indent: &'a [u8],
    pub newline: &'a [u8],
    /// After a colon.
    pub space: &'a [u8],
}

impl Layout<'_> {
    pub const COMPACT: Layout<'static> = Layout { indent: b"", newline: b"", space: b"" };
}

impl Value {
    /// The compact text. Parsing it gives the same value.
    pub fn to_text(&self) -> String {
        let mut out = Vec::new();
        self.write(&mut out, Layout::COMPACT, usize::MAX).expect("there is no limit");
        String::from_utf8(out).expect("strings are UTF-8, and the rest is ASCII")
    }

    /// Appends the text.
    ///
    /// # Errors
    /// As soon as `out` would have more than `bytes_max` bytes.
    pub fn write(&self, out: &mut Vec<u8>, layout: Layout, bytes_max: usize) -> Result<(), Error> {
        let mut writer = Writer { out, layout, bytes_max };
        writer.value(self, 0).map_err(|_| Error::TooLarge(bytes_max))
    }
}

struct Writer<'a> {
    out: &'a mut Vec<u8>,
    layout: Layout<'a>,
    bytes_max: usize,
}

impl Writer<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> io::Result<()> {
        match value {
            Value::Null => self.put(b"null"),
            Value::Bool(true) => self.put(b"true"),
            Value::Bool(false) => self.put(b"false"),
            Value::Number(Number::Integer(number)) => Ok(serde_json::to_writer(self, number)?),
            Value::Number(Number::Unsigned(number)) => Ok(serde_json::to_writer(self, number)?),
            Value::Number(Number::Float(number)) => Ok(serde_json::to_writer(self, number)?),
            Value::String(text) => Ok(serde_json::to_writer(self, text)?),
            Value::Array(elements) => self
                .list(*b"[]", elements, depth, |writer, element| writer.value(element, depth + 1)),
            Value::Object(members) => self.list(*b"{}", members, depth, |writer, (name, value)| {
                serde_json::to_writer(&mut *writer, name)?;
                writer.put(b":")?;
                writer.put(writer.layout.space)?;
                writer.value(value, depth + 1)
            }),
        }
    }

    fn list<T>(
        &mut self,
        [open, close]: [u8; 2],
        items: &[T],
        depth: usize,
        write_item: impl Fn(&mut Self, &T) -> io::Result<()>,
    ) -> io::Result<()> {
        self.put(&[open])?;
        for (position, item) in items.iter().enumerate() {
            if position > 0 {
                self.put(b",")?;
            }
            self.begin_line(depth + 1)?;
            write_item(self, item)?;
        }
        if !items.is_empty() {
            self.begin_line(depth)?;
        }
        self.put(&[close])
    }

    fn begin_line(&mut self, depth: usize) -> io::Result<()> {
        self.put(self.layout.newline)?;
        if !self.layout.indent.is_empty() {
            for _ in 0..depth {
                self.put(self.layout.indent)?;
            }
        }
        Ok(())
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.out.len() + bytes.len() > self.bytes_max {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.out.extend_from_slice(bytes);
        Ok(())
    }
}

impl io::Write for Writer<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.put(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
