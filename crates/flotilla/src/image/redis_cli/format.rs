//! Prints a reply as `redis-cli` does.

use flotilla_api::printable;
use flotilla_api::redis::{Protocol, Value};

/// For programs: the bytes of each item on a line.
pub(super) fn raw(value: &Value) -> Vec<u8> {
    match value {
        Value::Bulk(bytes)
        | Value::Line(bytes)
        | Value::BigNumber(bytes)
        | Value::Verbatim(_, bytes) => bytes.to_vec(),
        Value::Error(text) => format!("{text}\n").into_bytes(),
        Value::Null | Value::NullArray => Vec::new(),
        Value::Array(items) | Value::Set(items) | Value::Push(items) => {
            Vec::from_iter(items.iter().map(raw)).join(&b'\n')
        }
        Value::Pairs(pairs) => {
            let line = |(key, value): &(Value, Value)| [raw(key), raw(value)].join(&b' ');
            Vec::from_iter(pairs.iter().map(line)).join(&b'\n')
        }
        Value::Boolean(is_true) => format!("({is_true})").into_bytes(),
        number => {
            let mut line = Vec::new();
            number.write(Protocol::Resp3, &mut line);
            line[1..].trim_ascii_end().to_vec()
        }
    }
}

/// For people: with types, quotes and numbered items.
pub(super) fn annotated(value: &Value) -> String {
    let text = || printable::escape_controls(String::from_utf8_lossy(&raw(value)).trim_end());
    match value {
        Value::Bulk(bytes) => format!("\"{}\"", printable::escape(bytes).replace('"', "\\\"")),
        Value::Error(_) => format!("(error) {}", text()),
        Value::Integer(_) => format!("(integer) {}", text()),
        Value::Double(_) => format!("(double) {}", text()),
        Value::Null | Value::NullArray => "(nil)".to_owned(),
        Value::Array(items) | Value::Push(items) => list(items.iter().map(annotated), ')', "array"),
        Value::Set(items) => list(items.iter().map(annotated), '~', "set"),
        Value::Pairs(pairs) => {
            let pair = |(key, value): &(Value, Value)| [key, value].map(annotated).join(" => ");
            list(pairs.iter().map(pair), '#', "hash")
        }
        _ => text(),
    }
}

fn list(items: impl ExactSizeIterator<Item = String>, mark: char, kind: &str) -> String {
    if items.len() == 0 {
        return format!("(empty {kind})");
    }
    let width = items.len().to_string().len();
    let line_break = format!("\n{}", " ".repeat(width + 2));
    let numbered = |(item, number): (String, usize)| {
        format!("{number:width$}{mark} {}", item.replace('\n', &line_break))
    };
    Vec::from_iter(items.zip(1..).map(numbered)).join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected texts are those of `redis-cli` 8.8.
    #[test]
    fn replies_look_as_in_redis() {
        for (reply, for_programs, for_people) in [
            ("+PONG", "PONG", "PONG"),
            ("-ERR no", "ERR no\n", "(error) ERR no"),
            ("$-1", "", "(nil)"),
            (",1.5", "1.5", "(double) 1.5"),
            ("$4|a\"\n\x1b", "a\"\n\x1b", r#""a\"\n\x1b""#),
            ("%1|$1|a|:1", "a 1", "1# \"a\" => (integer) 1"),
            (
                "*3|:1|*2|:2|*0|$1|a",
                "1\n2\n\na",
                "1) (integer) 1\n2) 1) (integer) 2\n   2) (empty array)\n3) \"a\"",
            ),
        ] {
            let value = Value::parse(format!("{reply}|").replace('|', "\r\n").as_bytes()).unwrap();
            assert_eq!(raw(&value), for_programs.as_bytes());
            assert_eq!(annotated(&value), for_people);
        }
    }
}
