//! Prints values.

use crate::text::tokens;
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

    /// A compact text with this white space. `None` if that has more than `bytes_max` bytes.
    pub fn apply(&self, text: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        let mut writer = Writer { out: &mut out, bytes_max };
        let mut depth = 0_usize;
        let mut previous = 0;
        for token in tokens(text).map(|range| &text[range]) {
            let follows_opening = matches!(previous, b'[' | b'{');
            let closes = matches!(token, b"]" | b"}");
            depth = (depth + usize::from(follows_opening)).saturating_sub(closes.into());
            if previous == b',' || follows_opening != closes {
                writer.put(self.newline).ok()?;
                for _ in 0..if self.indent.is_empty() { 0 } else { depth } {
                    writer.put(self.indent).ok()?;
                }
            } else if previous == b':' {
                writer.put(self.space).ok()?;
            }
            writer.put(token).ok()?;
            previous = token[0];
        }
        Some(out)
    }
}

/// Appends the name of a member, and its colon.
pub fn write_name(name: &str, out: &mut Vec<u8>) {
    serde_json::to_writer(&mut *out, name).expect("a buffer takes all bytes");
    out.push(b':');
}

impl Value {
    /// The compact text. Parsing it gives the same value.
    pub fn to_text(&self) -> String {
        let mut out = Vec::new();
        self.write(&mut out, usize::MAX).expect("there is no limit");
        String::from_utf8(out).expect("strings are UTF-8, and the rest is ASCII")
    }

    /// Appends the text.
    ///
    /// # Errors
    /// As soon as `out` would have more than `bytes_max` bytes.
    pub fn write(&self, out: &mut Vec<u8>, bytes_max: usize) -> Result<(), Error> {
        let mut writer = Writer { out, bytes_max };
        writer.value(self).map_err(|_| Error::TooLarge(bytes_max))
    }
}

struct Writer<'a> {
    out: &'a mut Vec<u8>,
    bytes_max: usize,
}

impl Writer<'_> {
    fn value(&mut self, value: &Value) -> io::Result<()> {
        match value {
            Value::Null => self.put(b"null"),
            Value::Bool(true) => self.put(b"true"),
            Value::Bool(false) => self.put(b"false"),
            Value::Number(Number::Integer(number)) => Ok(serde_json::to_writer(self, number)?),
            Value::Number(Number::Unsigned(number)) => Ok(serde_json::to_writer(self, number)?),
            Value::Number(Number::Float(number)) => Ok(serde_json::to_writer(self, number)?),
            Value::String(text) => Ok(serde_json::to_writer(self, text)?),
            Value::Array(elements) => self.list(*b"[]", elements, Writer::value),
            Value::Object(members) => self.list(*b"{}", members, |writer, (name, value)| {
                serde_json::to_writer(&mut *writer, name)?;
                writer.put(b":")?;
                writer.value(value)
            }),
        }
    }

    fn list<T>(
        &mut self,
        [open, close]: [u8; 2],
        items: &[T],
        write_item: impl Fn(&mut Self, &T) -> io::Result<()>,
    ) -> io::Result<()> {
        self.put(&[open])?;
        for (position, item) in items.iter().enumerate() {
            if position > 0 {
                self.put(b",")?;
            }
            write_item(self, item)?;
        }
        self.put(&[close])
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
