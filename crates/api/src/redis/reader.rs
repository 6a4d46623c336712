//! Reads commands: arrays of byte strings, or lines of words.
//!
//! It keeps its position between calls, so it reads each byte once. It allocates for bytes that
//! have arrived, never for announced ones.

use super::Value;
use bytes::Bytes;
use flotilla_types::parse_integer;

const LINE_BYTES_MAX: usize = 64 << 10;
const NAME_BYTES_MAX: usize = 32;
/// Includes the name of the command.
pub const ARGUMENTS_MAX: i64 = 1 << 20;
/// As in Redis. The listener discards much shorter commands.
const ARGUMENT_BYTES_MAX: i64 = 512 << 20;
/// The words of a short command share one allocation. A stranger may send such a command too.
const SHORT_BYTES_MAX: usize = 512;
const SHORT_WORDS_MAX: usize = 8;
const STRANGER_ARGUMENTS_MAX: i64 = 10;
const STRANGER_BYTES_MAX: usize = 4 << 10;

#[derive(Debug, PartialEq, Eq)]
pub enum Frame {
    /// The name of a command, then its arguments.
    Command(Vec<Bytes>),
    /// The end of a command after [`Reader::discard`]: its name, if that is short, and its reply.
    Discarded(Bytes, Value),
    /// The input is not the Redis protocol. The connection must end with this reply.
    Invalid(Value),
}

#[derive(Debug, Default)]
pub struct Reader {
    /// Whether the client has yet to authenticate. Its commands must be small.
    pub is_stranger: bool,
    arguments: Vec<Bytes>,
    argument_bytes: usize,
    arguments_missing: usize,
    /// Of the current argument with its line break. 0: a line is next.
    bytes_missing: usize,
    /// The start of that argument or line.
    partial: Vec<u8>,
    discarded: Option<Value>,
    /// The command is discarded as soon as its name is known.
    has_too_many_arguments: bool,
}

/// A command within the input.
pub struct ShortCommand<'a> {
    words: [&'a [u8]; SHORT_WORDS_MAX],
    count: usize,
    /// Of its encoding.
    pub bytes: usize,
}

impl<'a> ShortCommand<'a> {
    #[inline]
    fn find(input: &'a [u8]) -> Option<ShortCommand<'a>> {
        let mut rest = input;
        let count = read_short_length(b'*', &mut rest).filter(|count| *count > 0)?;
        let mut words = [&input[..0]; SHORT_WORDS_MAX];
        for word in words.get_mut(..count)? {
            let length = read_short_length(b'$', &mut rest)?;
            *word = &rest.split_off(..length + 2)?[..length];
        }
        Some(ShortCommand { words, count, bytes: input.len() - rest.len() })
    }

    #[inline]
    pub fn words(&self) -> &[&'a [u8]] {
        &self.words[..self.count]
    }
}

impl Reader {
    /// Takes bytes from `input` up to the end of the next command. `None`: it has taken all of
    /// them.
    pub fn next(&mut self, input: &mut &[u8]) -> Option<Frame> {
        if self.is_between_commands()
            && let Some(words) = read_short_command(input)
        {
            return Some(Frame::Command(words));
        }
        while !input.is_empty() {
            let result = if self.bytes_missing > 0 {
                Ok(self.read_argument(input))
            } else {
                self.read_line(input)
            };
            match result {
                Ok(false) => {}
                Ok(true) => {
                    self.argument_bytes = 0;
                    let arguments = std::mem::take(&mut self.arguments);
                    return Some(match self.discarded.take() {
                        Some(reply) => Frame::Discarded(
                            arguments.into_iter().next().unwrap_or_default(),
                            reply,
                        ),
                        None => Frame::Command(arguments),
                    });
                }
                Err(problem) => {
                    return Some(Frame::Invalid(Value::error(format_args!(
                        "Protocol error: {problem}"
                    ))));
                }
            }
        }
        None
    }

    /// The words of the next command, if it has few and has arrived completely. A caller that
    /// handles it must remove it from the input.
    #[inline]
    pub fn peek<'a>(&self, input: &'a [u8]) -> Option<ShortCommand<'a>> {
        if self.is_between_commands() { ShortCommand::find(input) } else { None }
    }

    fn is_between_commands(&self) -> bool {
        !self.is_in_array() && self.partial.is_empty() && self.discarded.is_none()
    }

    /// Whether an array has begun and not ended.
    pub fn is_in_array(&self) -> bool {
        self.arguments_missing > 0
    }

    /// The first word of the incomplete command.
    pub fn name(&self) -> Option<&Bytes> {
        self.arguments.first()
    }

    /// Memory of the incomplete command.
    pub fn bytes(&self) -> usize {
        self.argument_bytes + self.partial.len()
    }

    /// Frees the arguments of the incomplete command, and skips the rest of it. It gets this reply.
    pub fn discard(&mut self, reply: Value) {
        self.discarded.get_or_insert(reply);
        let name = self.arguments.first().filter(|name| name.len() <= NAME_BYTES_MAX).cloned();
        (self.arguments, self.argument_bytes) = (Vec::from_iter(name), 0);
        if self.bytes_missing > 0 {
            self.partial = Vec::new();
        }
    }

    /// Returns whether the command is complete.
    fn read_argument(&mut self, input: &mut &[u8]) -> bool {
        let piece;
        (piece, *input) = input.split_at(self.bytes_missing.min(input.len()));
        let content = &piece[..self.bytes_missing.saturating_sub(2).min(piece.len())];
        self.bytes_missing -= piece.len();
        match self.bytes_missing {
            _ if self.discarded.is_some() => {}
            0 => {
                let argument = [&std::mem::take(&mut self.partial)[..], content].concat();
                self.argument_bytes += argument.len() + size_of::<Bytes>();
                self.arguments.push(argument.into());
                if self.has_too_many_arguments {
                    self.discard(too_many_arguments(self.arguments_missing));
                }
            }
            _ => self.partial.extend_from_slice(content),
        }
        self.arguments_missing -= usize::from(self.bytes_missing == 0);
        self.arguments_missing == 0
    }

    /// Returns whether the command is complete.
    fn read_line(&mut self, input: &mut &[u8]) -> Result<bool, String> {
        let end = memchr::memchr(b'\n', input);
        let piece;
        (piece, *input) = input.split_at(end.map_or(input.len(), |end| end + 1));
        if self.partial.len() + piece.len()
            > if self.is_stranger { STRANGER_BYTES_MAX } else { LINE_BYTES_MAX }
        {
            let part = match self.partial.first().unwrap_or(&piece[0]) {
                _ if self.is_in_array() => "bulk count string",
                b'*' => "mbulk count string",
                _ => "inline request",
            };
            return Err(format!("too big {part}"));
        }
        if end.is_some() && self.partial.is_empty() {
            return self.take_line(piece);
        }
        self.partial.extend_from_slice(piece);
        if end.is_none() {
            return Ok(false);
        }
        let line = std::mem::take(&mut self.partial);
        self.take_line(&line)
    }

    fn take_line(&mut self, line: &[u8]) -> Result<bool, String> {
        let number = line[1..].strip_suffix(b"\r\n").and_then(parse_integer);
        match (self.is_in_array(), line[0]) {
            (true, b'$') => {
                let length = number
                    .filter(|length| (0..=ARGUMENT_BYTES_MAX).contains(length))
                    .ok_or("invalid bulk length")?;
                if self.is_stranger && self.argument_bytes + length as usize > STRANGER_BYTES_MAX {
                    return Err("unauthenticated bulk length".into());
                }
                self.bytes_missing = length as usize + 2;
            }
            (true, other) => return Err(format!("expected '$', got '{}'", char::from(other))),
            (false, b'*') => {
                let count = number
                    .filter(|count| *count <= i32::MAX.into())
                    .ok_or("invalid multibulk length")?;
                if self.is_stranger && count > STRANGER_ARGUMENTS_MAX {
                    return Err("unauthenticated multibulk length".into());
                }
                self.arguments_missing = count.max(0) as usize;
                self.has_too_many_arguments = count > ARGUMENTS_MAX;
            }
            (false, _) => {
                self.arguments = split_words(line).ok_or("unbalanced quotes in request")?;
                return Ok(!self.arguments.is_empty());
            }
        }
        Ok(false)
    }
}

/// Takes a short command that has arrived completely. Otherwise it takes nothing.
fn read_short_command(input: &mut &[u8]) -> Option<Vec<Bytes>> {
    let command = ShortCommand::find(&input[..input.len().min(SHORT_BYTES_MAX)])?;
    let encoded = input.split_off(..command.bytes)?;
    // With spare capacity, `Bytes` is shared from the start.
    let mut copy = Vec::with_capacity(encoded.len() + 1);
    copy.extend_from_slice(encoded);
    let copy = Bytes::from(copy);
    let in_copy = |word: &&[u8]| {
        let start = word.as_ptr().addr() - encoded.as_ptr().addr();
        copy.slice(start..start + word.len())
    };
    Some(command.words().iter().map(in_copy).collect())
}

/// Takes a line with up to four digits.
#[inline]
fn read_short_length(kind: u8, rest: &mut &[u8]) -> Option<usize> {
    let digit = |byte: u8| byte.is_ascii_digit().then(|| usize::from(byte - b'0'));
    let [first, leading, line @ ..] = *rest else { return None };
    let mut line = line;
    let mut length = digit(*leading).filter(|_| *first == kind)?;
    // As in Redis, no other digit may follow a leading zero.
    while (1..1000).contains(&length)
        && let [next, tail @ ..] = line
        && let Some(next) = digit(*next)
    {
        length = 10 * length + next;
        line = tail;
    }
    *rest = line.strip_prefix(b"\r\n")?;
    Some(length)
}

#[cold]
fn too_many_arguments(count: usize) -> Value {
    Value::error(format_args!(
        "the command has {count} arguments: the limit is {ARGUMENTS_MAX} with any settings, so \
         split it into smaller ones"
    ))
}

/// Splits a line as `redis-cli` does. `None` if a quote is not closed, or not followed by a blank.
pub fn split_words(line: &[u8]) -> Option<Vec<Bytes>> {
    let hex = |digit: &u8| char::from(*digit).to_digit(16);
    let (mut words, mut rest) = (Vec::new(), line.trim_ascii_start());
    while !rest.is_empty() {
        let (mut word, mut quote) = (Vec::new(), None);
        loop {
            let (byte, length) = match (quote, rest) {
                (Some(b'"'), [b'\\', b'x', high, low, ..])
                    if let Some((high, low)) = hex(high).zip(hex(low)) =>
                {
                    (Some((high * 16 + low) as u8), 4)
                }
                (Some(b'"'), [b'\\', escaped, ..]) => (
                    Some(
                        memchr::memchr(*escaped, b"nrtba")
                            .map_or(*escaped, |at| b"\n\r\t\x08\x07"[at]),
                    ),
                    2,
                ),
                (Some(b'\''), [b'\\', b'\'', ..]) => (Some(b'\''), 2),
                (Some(open), [byte, next, ..]) if *byte == open => {
                    quote = next.is_ascii_whitespace().then_some(None)?;
                    (None, 1)
                }
                (None, [open @ (b'"' | b'\''), ..]) => {
                    quote = Some(*open);
                    (None, 1)
                }
                (None, [byte, ..]) if byte.is_ascii_whitespace() => break,
                (_, [byte, ..]) => (Some(*byte), 1),
                (_, []) => return None,
            };
            word.extend(byte);
            rest = &rest[length..];
        }
        words.push(word.into());
        rest = rest.trim_ascii_start();
    }
    Some(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(words: &[&'static str]) -> Frame {
        Frame::Command(words.iter().copied().map(Bytes::from).collect())
    }

    #[test]
    fn commands_may_arrive_in_any_pieces() {
        let input = b"*2\r\n$3\r\nGET\r\n$0\r\n\r\n*-1\r\n\r\nset 'a b' \"\\x41\\n\" \n";
        for size in 1..=input.len() {
            let (mut reader, mut frames) = (Reader::default(), Vec::new());
            for mut piece in input.chunks(size) {
                frames.extend(std::iter::from_fn(|| reader.next(&mut piece)));
            }
            assert_eq!(frames, [command(&["GET", ""]), command(&["set", "a b", "A\n"])]);
        }
    }

    #[test]
    fn discarded_command_uses_no_memory_and_keeps_the_position() {
        let mut reader = Reader::default();
        assert_eq!(reader.next(&mut &b"*3\r\n$3\r\nSET\r\n$9\r\nab"[..]), None);
        reader.discard(Value::Null);
        assert_eq!((reader.next(&mut &b"\r\nDEL"[..]), reader.bytes()), (None, 0));
        let input = &mut &b"\r\n\r\n$1\r\nv\r\nPING\r\n"[..];
        assert_eq!(
            [reader.next(input), reader.next(input)],
            [Some(Frame::Discarded("SET".into(), Value::Null)), Some(command(&["PING"]))]
        );
    }

    #[test]
    fn too_many_arguments_name_the_limit_and_the_connection_continues() {
        let elements = "$1\r\nx\r\n".repeat(2_000_000);
        let text = format!("*2000001\r\n$5\r\nRPUSH\r\n{elements}*1\r\n$4\r\nPING\r\n");
        let input = &mut text.as_bytes();
        let mut reader = Reader::default();
        let Some(Frame::Discarded(name, Value::Error(error))) = reader.next(input) else {
            panic!("the command is not discarded")
        };
        assert_eq!(name, "RPUSH");
        assert!(error.contains("2000001 arguments: the limit is 1048576"), "{error}");
        assert_eq!(reader.next(input), Some(command(&["PING"])));
    }
}
