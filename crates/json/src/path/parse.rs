//! Parses the text of a path.

use super::{Comparison, Expression, Filter, Operand, Path, Pattern, Segment, Selector};
use crate::read::Reader;
use crate::{Error, PATH_BYTES_MAX, PATH_NESTING_MAX, PATTERNS_MAX, Value};

/// A name without quotes ends at one of these, or at white space.
const NAME_ENDS: &str = ".[]()'\"*,";
/// In a filter, it also ends at an operator. So arithmetic is an error, and not part of a name.
const OPERATORS: &str = "=!<>&|+/%";
/// In a filter, these are mistakes: operators that do not exist, and the quotes and invisible
/// characters of pasted text.
const STRAY: &str = "^~?;{}`≠≤≥−‘’“”„«»\u{200b}\u{2060}\u{feff}";

/// Each operator comes before those that are its prefixes.
const COMPARISONS: [(&str, Comparison); 6] = [
    ("==", Comparison::Equal),
    ("!=", Comparison::NotEqual),
    ("<=", Comparison::LessOrEqual),
    (">=", Comparison::GreaterOrEqual),
    ("<", Comparison::Less),
    (">", Comparison::Greater),
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Syntax {
    /// It has the escapes of JSON, and `\'`.
    Current,
    /// That of the definitions of format level 6. A backslash escapes only a quote or a backslash,
    /// any value alone is a true condition, and no name needs quotes because it may be a mistake.
    Level6,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Quoted {
    Text,
    /// It keeps the escapes that JSON lacks, such as `\d`, and the word boundary `\b`.
    Pattern,
}

pub(super) fn path(text: &[u8], syntax: Syntax) -> Result<Path, Error> {
    if text.len() > PATH_BYTES_MAX {
        return Err(Error::PathTooLarge { limit: PATH_BYTES_MAX, unit: "bytes" });
    }
    let text = str::from_utf8(text)
        .map_err(|error| Error::PathSyntax { expected: "UTF-8", offset: error.valid_up_to() })?;
    let is_legacy = Path::is_legacy_text(text.as_bytes());
    let mut parser = Parser { text, syntax, offset: 0, nesting: 0, patterns: 0 };
    let mut segments = Vec::new();
    if !is_legacy || text == "." {
        parser.offset = 1;
    } else if !text.starts_with(['.', '[']) {
        segments.push(Segment { is_recursive: false, selectors: parser.after_dot()? });
    }
    segments.extend(parser.segments()?);
    if !parser.rest().is_empty() {
        return Err(parser.expected("`.` or `[`"));
    }
    Ok(Path { segments, is_legacy, patterns: parser.patterns })
}

struct Parser<'a> {
    text: &'a str,
    syntax: Syntax,
    offset: usize,
    /// The filters, parentheses and negations that are open.
    nesting: usize,
    patterns: usize,
}

impl<'a> Parser<'a> {
    fn segments(&mut self) -> Result<Vec<Segment>, Error> {
        let mut segments = Vec::new();
        loop {
            let is_recursive = self.take("..");
            let selectors = if is_recursive || self.take(".") {
                self.after_dot()?
            } else if self.take("[") {
                self.in_brackets()?
            } else {
                return Ok(segments);
            };
            segments.push(Segment { is_recursive, selectors });
        }
    }

    fn after_dot(&mut self) -> Result<Vec<Selector>, Error> {
        if self.take("[") {
            return self.in_brackets();
        }
        if self.take("*") {
            return Ok(vec![Selector::All]);
        }
        let is_in_filter = self.nesting > 0;
        let doubtful = self.expected("this name in brackets and quotes, as in `['name']`,");
        let name = self.take_while(|next| {
            let is_operator = is_in_filter && OPERATORS.contains(next);
            !(next.is_ascii_whitespace() || NAME_ENDS.contains(next) || is_operator)
        });
        if name.is_empty() {
            return Err(self.expected("a name"));
        }
        // In Redis, a final `~` asks for the names of the members.
        let is_doubtful =
            name.contains('\\') || name.ends_with('~') || (is_in_filter && may_be_expression(name));
        if is_doubtful && self.syntax == Syntax::Current {
            return Err(doubtful);
        }
        Ok(vec![Selector::Name(name.to_owned())])
    }

    fn in_brackets(&mut self) -> Result<Vec<Selector>, Error> {
        let selectors = self.separated(",", Parser::selector)?;
        if !self.take_token("]") {
            return Err(self.expected("`]`"));
        }
        Ok(selectors)
    }

    fn selector(&mut self) -> Result<Selector, Error> {
        if self.take_token("*") {
            return Ok(Selector::All);
        }
        if self.take("?") {
            return Ok(Selector::Filter(Box::new(self.nested(Parser::filter)?)));
        }
        if let Some(name) = self.quoted(Quoted::Text)? {
            return Ok(Selector::Name(name));
        }
        let start = self.integer()?;
        if !self.take_token(":") {
            let missing = self.expected("an index, a name in quotes, `*` or a filter");
            return start.map(Selector::Index).ok_or(missing);
        }
        let end = self.integer()?;
        let step = if self.take_token(":") { self.integer()? } else { None };
        match usize::try_from(step.unwrap_or(1)) {
            Ok(step @ 1..) => Ok(Selector::Slice { start, end, step }),
            _ => Err(self.expected("a positive step")),
        }
    }

    fn integer(&mut self) -> Result<Option<i64>, Error> {
        self.skip_spaces();
        let invalid = self.expected("an integer of 64 bits");
        match self.take_while(|next| next == '-' || next.is_ascii_digit()) {
            "" => Ok(None),
            digits => digits.parse().map(Some).map_err(|_| invalid),
        }
    }

    fn quoted(&mut self, kind: Quoted) -> Result<Option<String>, Error> {
        let Some(quote) = ["'", "\""].into_iter().find(|quote| self.take(quote)) else {
            return Ok(None);
        };
        let mut text = String::new();
        while !self.take(quote) {
            let next = self.rest().chars().next().ok_or(self.expected("a closing quote"))?;
            let (meant, bytes) =
                if next == '\\' { self.escape(kind)? } else { (next, next.len_utf8()) };
            text.push(meant);
            self.offset += bytes;
        }
        Ok(Some(text))
    }

    /// The character that the next backslash stands for, and the bytes that it takes.
    fn escape(&mut self, kind: Quoted) -> Result<(char, usize), Error> {
        const BACKSLASH: (char, usize) = ('\\', 1);
        let rest = self.rest();
        if let [_, byte @ (b'\'' | b'"' | b'\\'), ..] = rest.as_bytes() {
            return Ok((char::from(*byte), 2));
        }
        if self.syntax == Syntax::Level6 || (kind == Quoted::Pattern && rest.starts_with("\\b")) {
            return Ok(BACKSLASH);
        }
        match json_escape(rest) {
            Some(decoded) => Ok(decoded),
            None if kind == Quoted::Pattern => Ok(BACKSLASH),
            None => Err(self.expected(r"an escape of JSON, or `\\` for a backslash,")),
        }
    }

    fn filter(&mut self) -> Result<Filter, Error> {
        let all = |parser: &mut Self| parser.separated("&&", Parser::condition).map(Filter::All);
        self.separated("||", all).map(Filter::Any)
    }

    fn condition(&mut self) -> Result<Filter, Error> {
        if self.take_token("!") {
            return Ok(Filter::Not(Box::new(self.nested(Parser::condition)?)));
        }
        if self.take("(") {
            let filter = self.nested(Parser::filter)?;
            return if self.take_token(")") { Ok(filter) } else { Err(self.expected("`)`")) };
        }
        let left = self.operand(Quoted::Text)?;
        if self.take_token("=~") {
            return Ok(Filter::Matches(left, self.pattern()?));
        }
        let Some((_, comparison)) = COMPARISONS.into_iter().find(|(sign, _)| self.take(sign))
        else {
            // Every value exists, so `[?(false)]` would select all elements.
            let is_value = matches!(&left, Operand::Literal(value) if *value != Value::Bool(true));
            if is_value && self.syntax == Syntax::Current {
                return Err(self.expected("a comparison after the value"));
            }
            return Ok(Filter::Exists(left));
        };
        let right = self.operand(Quoted::Text)?;
        Ok(Filter::Compare(left, comparison, right))
    }

    fn operand(&mut self, kind: Quoted) -> Result<Operand, Error> {
        if self.take_token("@") {
            return self.segments().map(Operand::Current);
        }
        if self.take("$") {
            return self.segments().map(Operand::Root);
        }
        if let Some(text) = self.quoted(kind)? {
            return Ok(Operand::Literal(Value::String(text)));
        }
        let mut reader = Reader::new(self.text, self.offset);
        let value = reader.value(0).map_err(|_| self.expected("`@`, `$` or a value"))?;
        self.offset = reader.offset;
        Ok(Operand::Literal(value))
    }

    fn pattern(&mut self) -> Result<Pattern, Error> {
        self.patterns += 1;
        if self.patterns > PATTERNS_MAX {
            return Err(Error::PathTooLarge { limit: PATTERNS_MAX, unit: "regular expressions" });
        }
        let invalid = self.expected("a valid and short regular expression");
        match self.operand(Quoted::Pattern)? {
            Operand::Literal(Value::String(text)) => {
                Expression::compile(&text).map(Pattern::Fixed).ok_or(invalid)
            }
            Operand::Literal(_) if self.syntax == Syntax::Current => Err(invalid),
            other => Ok(Pattern::Selected(other)),
        }
    }

    fn separated<T>(
        &mut self,
        separator: &str,
        item: impl Fn(&mut Self) -> Result<T, Error>,
    ) -> Result<Vec<T>, Error> {
        let mut items = vec![item(self)?];
        while self.take_token(separator) {
            items.push(item(self)?);
        }
        Ok(items)
    }

    fn nested(&mut self, part: fn(&mut Self) -> Result<Filter, Error>) -> Result<Filter, Error> {
        if self.nesting == PATH_NESTING_MAX {
            return Err(Error::PathTooLarge { limit: PATH_NESTING_MAX, unit: "levels of filters" });
        }
        self.nesting += 1;
        let filter = part(self);
        self.nesting -= 1;
        filter
    }

    fn rest(&self) -> &'a str {
        &self.text[self.offset..]
    }

    fn take(&mut self, word: &str) -> bool {
        let is_next = self.rest().starts_with(word);
        if is_next {
            self.offset += word.len();
        }
        is_next
    }

    /// Skips white space, even if another token follows it.
    fn take_token(&mut self, token: &str) -> bool {
        self.skip_spaces();
        self.take(token)
    }

    fn take_while(&mut self, accepts: impl Fn(char) -> bool) -> &'a str {
        let rest = self.rest();
        let length = rest.find(|next| !accepts(next)).unwrap_or(rest.len());
        self.offset += length;
        &rest[..length]
    }

    fn skip_spaces(&mut self) {
        self.take_while(|next| next.is_ascii_whitespace());
    }

    fn expected(&self, expected: &'static str) -> Error {
        Error::PathSyntax { expected, offset: self.offset }
    }
}

/// As a name, `n-1` or `n^2` would be missing in every element, so `!=` would select them all.
fn may_be_expression(name: &str) -> bool {
    let is_subtrahend =
        |part: &str| part.starts_with(['@', '$']) || part.bytes().all(|byte| byte.is_ascii_digit());
    let is_stray = |next: char| STRAY.contains(next) || next.is_whitespace() || next.is_control();
    name.rsplit_once('-').is_some_and(|(_, last)| is_subtrahend(last)) || name.contains(is_stray)
}

/// Decodes the escape at the start of the text: a letter, a code point or a surrogate pair.
fn json_escape(text: &str) -> Option<(char, usize)> {
    [r"\n", r"\u0000", r"\ud800\udc00"].into_iter().map(str::len).find_map(|bytes| {
        let decoded = serde_json::from_str(&format!("\"{}\"", text.get(..bytes)?)).ok()?;
        Some((decoded, bytes))
    })
}
