//! Reads the arguments of `redis-server`, and its configuration files. Any value may be a password,
//! so errors quote none.

use crate::image::split_line;
use flotilla_api::text::BYTE_ORDER_MARK;
use std::ffi::OsString;
use std::path::Path;

/// Ends a cycle of includes.
const INCLUDE_DEPTH_MAX: usize = 8;

/// One setting, as a line of `redis.conf` has it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Directive {
    /// In lower case, without hyphens before it.
    pub(super) name: String,
    pub(super) values: Vec<String>,
    /// Where it was given, for errors.
    pub(super) place: String,
}

/// Those of the file come first, so that the arguments override them. Paths are relative to `base`.
pub(super) fn read(arguments: &[OsString], base: &Path) -> Result<Vec<Directive>, String> {
    let words = arguments.iter().map(|word| word.to_str().ok_or("an argument is not UTF-8"));
    let words = words.collect::<Result<Vec<&str>, _>>()?;
    let mut reader = Reader { base, directives: Vec::new() };
    let mut rest = &words[..];
    if let [file, flags @ ..] = rest
        && !file.starts_with("--")
    {
        reader.read_file(file, 0)?;
        rest = flags;
    }
    while !rest.is_empty() {
        let place = format!("argument {}", words.len() - rest.len() + 1);
        reader.add(take_flag(&mut rest, &place)?, place, 0)?;
    }
    Ok(reader.directives)
}

/// Takes a flag with its values. As in Redis, the word of the flag may have values too:
/// Testcontainers sends `--requirepass secret` as one argument.
fn take_flag(rest: &mut &[&str], place: &str) -> Result<Vec<String>, String> {
    let flag = rest.split_off_first().and_then(|word| word.strip_prefix("--"));
    let flag = flag.ok_or_else(|| format!("{place}: expected a flag, such as --port"))?;
    let mut words = match flag.split_once('=') {
        Some((name, value)) if !name.contains(' ') => vec![name.to_owned(), value.to_owned()],
        _ => split(flag.as_bytes(), place)?,
    };
    // A password may begin with hyphens. If it is missing, the next flag must not become it.
    let is_password = |word: &str| words == ["requirepass"] && !is_name(word);
    if let [first, ..] = rest
        && is_password(first)
    {
        words.push((*first).to_owned());
        rest.split_off_first();
    }
    let count = rest.iter().take_while(|word| !word.starts_with("--")).count();
    words.extend(rest[..count].iter().map(|word| (*word).to_owned()));
    *rest = &rest[count..];
    Ok(words)
}

fn is_name(word: &str) -> bool {
    let name = word.split([' ', '=']).next().unwrap_or_default();
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphabetic() || b"-_".contains(&byte))
}

fn split(line: &[u8], place: &str) -> Result<Vec<String>, String> {
    let words = split_line(line).ok_or_else(|| format!("{place}: a quote is not closed"))?;
    let text = |word: bytes::Bytes| String::from_utf8(word.into());
    let words: Result<Vec<String>, _> = words.into_iter().map(text).collect();
    words.map_err(|_| format!("{place}: a value is not UTF-8"))
}

struct Reader<'a> {
    base: &'a Path,
    directives: Vec<Directive>,
}

impl Reader<'_> {
    fn read_file(&mut self, file: &str, depth: usize) -> Result<(), String> {
        let path = self.base.join(file);
        let bytes = std::fs::read(&path).map_err(|error| {
            format!("cannot read the configuration file {}: {error}", path.display())
        })?;
        // Only the comments may have another encoding.
        let bytes = bytes.strip_prefix(BYTE_ORDER_MARK.to_string().as_bytes()).unwrap_or(&bytes);
        for (at, line) in bytes.split(|byte| *byte == b'\n').enumerate() {
            let line = line.trim_ascii();
            if !line.is_empty() && !line.starts_with(b"#") {
                let place = format!("{file}, line {}", at + 1);
                self.add(split(line, &place)?, place, depth)?;
            }
        }
        Ok(())
    }

    fn add(&mut self, words: Vec<String>, place: String, depth: usize) -> Result<(), String> {
        let Some((name, values)) = words.split_first().filter(|(name, _)| is_name(name)) else {
            return Err(format!("{place}: expected the name of a setting"));
        };
        let name = name.to_ascii_lowercase();
        match (&*name, values) {
            ("include", _) if depth == INCLUDE_DEPTH_MAX => {
                Err(format!("{place}: the includes have more than {INCLUDE_DEPTH_MAX} levels"))
            }
            ("include", [file]) if file.contains(['*', '?']) => {
                Err(format!("{place}: include: wildcards are not supported: name each file"))
            }
            ("include", [file]) => self.read_file(file, depth + 1),
            ("include", _) => Err(format!("{place}: include: expected one file")),
            _ => {
                self.directives.push(Directive { name, values: values.to_vec(), place });
                Ok(())
            }
        }
    }
}
