//! Reads replies in RESP2 and RESP3.
//!
//! It keeps its position between calls, so it reads each byte once. It allocates for bytes that
//! have arrived, never for announced ones.

use super::Value;
use bytes::Bytes;
use std::str::FromStr;

/// Writing and dropping a value recurse. The replies of scripts stay below this.
const DEPTH_MAX: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidReply {
    #[error("the reply is not in the Redis protocol")]
    Malformed,
    #[error("the reply needs more than {0} bytes")]
    TooLarge(usize),
    #[error("the reply has more than {DEPTH_MAX} levels")]
    TooDeep,
}

/// A status becomes [`Value::Line`], a map [`Value::Pairs`] and a text [`Value::Verbatim`].
#[derive(Debug)]
pub struct ReplyReader {
    bytes_max: usize,
    /// The memory of the current reply.
    bytes: usize,
    /// The unfinished arrays, sets and maps, outermost first.
    open: Vec<(Header, Vec<Value>)>,
    /// `None`: a line is next.
    string: Option<Header>,
    /// The start of that string or line.
    partial: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
struct Header {
    kind: u8,
    /// Items, or bytes with the line break.
    length: usize,
}

impl Value {
    /// Reads exactly one whole reply.
    pub fn parse(mut bytes: &[u8]) -> Result<Value, InvalidReply> {
        match ReplyReader::new(usize::MAX).next(&mut bytes)? {
            Some(value) if bytes.is_empty() => Ok(value),
            _ => Err(InvalidReply::Malformed),
        }
    }
}

impl ReplyReader {
    /// Each reply may take `bytes_max` of memory.
    pub fn new(bytes_max: usize) -> ReplyReader {
        ReplyReader { bytes_max, bytes: 0, open: Vec::new(), string: None, partial: Vec::new() }
    }

    /// Takes bytes from `input` up to the end of the next reply. `None`: it has taken all of them.
    /// After an error, the connection must end.
    pub fn next(&mut self, input: &mut &[u8]) -> Result<Option<Value>, InvalidReply> {
        while !input.is_empty() {
            let missing = match self.string {
                Some(string) => string.length - self.partial.len(),
                None => memchr::memchr(b'\n', input).map_or(usize::MAX, |end| end + 1),
            };
            let (taken, rest) = input.split_at(missing.min(input.len()));
            *input = rest;
            self.count(taken.len())?;
            if taken.len() < missing {
                self.partial.extend_from_slice(taken);
                break;
            }
            let value = if self.partial.is_empty() {
                self.read(taken)?
            } else {
                let mut whole = std::mem::take(&mut self.partial);
                whole.extend_from_slice(taken);
                self.read(&whole)?
            };
            if let Some(reply) = value.and_then(|value| self.add(value)) {
                self.bytes = 0;
                return Ok(Some(reply));
            }
        }
        Ok(None)
    }

    fn count(&mut self, bytes: usize) -> Result<(), InvalidReply> {
        self.bytes += bytes;
        if self.bytes > self.bytes_max {
            return Err(InvalidReply::TooLarge(self.bytes_max));
        }
        Ok(())
    }

    /// Reads a line or a string. `None`: it was a header.
    fn read(&mut self, bytes: &[u8]) -> Result<Option<Value>, InvalidReply> {
        let bytes = bytes.strip_suffix(b"\r\n").ok_or(InvalidReply::Malformed)?;
        if let Some(header) = self.string.take() {
            return string(header.kind, bytes).map(Some);
        }
        self.count(size_of::<Value>())?;
        let (&kind, text) = bytes.split_first().ok_or(InvalidReply::Malformed)?;
        Ok(Some(match (kind, text) {
            (b':', _) => Value::Integer(number(text)?),
            (b',', _) => Value::Double(number(text)?),
            (b'#', b"t" | b"f") => Value::Boolean(text == b"t"),
            (b'_', b"") | (b'$', b"-1") => Value::Null,
            (b'*', b"-1") => Value::NullArray,
            (b'$' | b'=' | b'!', _) => {
                let length = number::<usize>(text)?.saturating_add(2);
                self.string = Some(Header { kind, length });
                return Ok(None);
            }
            (b'*' | b'~' | b'>' | b'%', _) => return self.begin(kind, number(text)?),
            _ => string(kind, text)?,
        }))
    }

    fn begin(&mut self, kind: u8, count: usize) -> Result<Option<Value>, InvalidReply> {
        if count == 0 {
            return Ok(Some(aggregate(kind, Vec::new())));
        }
        if self.open.len() == DEPTH_MAX {
            return Err(InvalidReply::TooDeep);
        }
        let length = if kind == b'%' { count.saturating_mul(2) } else { count };
        self.open.push((Header { kind, length }, Vec::new()));
        Ok(None)
    }

    /// Returns the reply if `value` completes it.
    fn add(&mut self, mut value: Value) -> Option<Value> {
        while let Some((header, items)) = self.open.last_mut() {
            items.push(value);
            if items.len() < header.length {
                return None;
            }
            value = aggregate(header.kind, std::mem::take(items));
            self.open.pop();
        }
        Some(value)
    }
}

fn number<T: FromStr>(text: &[u8]) -> Result<T, InvalidReply> {
    str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or(InvalidReply::Malformed)
}

fn string(kind: u8, bytes: &[u8]) -> Result<Value, InvalidReply> {
    Ok(match (kind, bytes) {
        (b'$', _) => Value::Bulk(Bytes::copy_from_slice(bytes)),
        (b'+', _) => Value::Line(Bytes::copy_from_slice(bytes)),
        (b'(', _) => Value::BigNumber(Bytes::copy_from_slice(bytes)),
        (b'-' | b'!', _) => Value::Error(String::from_utf8_lossy(bytes).into()),
        (b'=', [a, b, c, b':', text @ ..]) => {
            Value::Verbatim([*a, *b, *c], Bytes::copy_from_slice(text))
        }
        _ => return Err(InvalidReply::Malformed),
    })
}

fn aggregate(kind: u8, items: Vec<Value>) -> Value {
    match kind {
        b'~' => Value::Set(items),
        b'>' => Value::Push(items),
        b'%' => {
            let mut items = items.into_iter();
            Value::Pairs(std::iter::from_fn(|| items.next().zip(items.next())).collect())
        }
        _ => Value::Array(items),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis::Protocol;

    const ALL_TYPES: &[u8] = b">4\r\n%2\r\n+OK\r\n-ERR x\r\n:-1\r\n$2\r\n\r\n\r\n\
        ~4\r\n,1.5\r\n#t\r\n(12\r\n=5\r\ntxt:a\r\n*0\r\n_\r\n";

    fn written(value: &Value, protocol: Protocol) -> Vec<u8> {
        let mut out = Vec::new();
        value.write(protocol, &mut out);
        out
    }

    #[test]
    fn replies_arrive_in_pieces_of_any_size() {
        let mut reader = ReplyReader::new(1000);
        for size in 1..=ALL_TYPES.len() {
            let read = |mut piece| reader.next(&mut piece).expect("valid");
            let reply = ALL_TYPES.chunks(size).find_map(read).expect("complete");
            assert_eq!(written(&reply, Protocol::Resp3), ALL_TYPES);
        }
    }

    #[test]
    fn resp2_gets_the_closest_types() {
        let expected = b"*4\r\n*4\r\n+OK\r\n-ERR x\r\n:-1\r\n$2\r\n\r\n\r\n\
            *4\r\n$3\r\n1.5\r\n:1\r\n$2\r\n12\r\n$1\r\na\r\n*0\r\n$-1\r\n";
        assert_eq!(written(&Value::parse(ALL_TYPES).expect("valid"), Protocol::Resp2), expected);
        assert_eq!(written(&Value::Line("a\r\n+b".into()), Protocol::Resp2), b"+a  +b\r\n");
    }

    #[test]
    fn bad_replies_are_refused() {
        for text in ["", "HTTP/1.1\r\n", ":x\r\n", "$1\r\nab\r\n", "*-2\r\n", ":1\r\n:2\r\n"] {
            assert_eq!(Value::parse(text.as_bytes()), Err(InvalidReply::Malformed), "{text}");
        }
        assert_eq!(Value::parse(&b"*1\r\n".repeat(1000)), Err(InvalidReply::TooDeep));
        let endless = ReplyReader::new(10).next(&mut &[b'+'; 11][..]);
        assert_eq!(endless, Err(InvalidReply::TooLarge(10)));
    }
}
