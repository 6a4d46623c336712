//! Describes large Redis commands in one line.
//!
//! | Text | Meaning |
//! |---|---|
//! | `3( a b )` | these words, three times |
//! | `#` | the number of the repetition, in six digits; each step continues the one before |
//! | `@` | the number of the step, in six digits |
//! | `<500>`, `<500?>` | at the end of a word: 500 equal bytes, or 500 random ones |
//! | `;` | the end of a command |
//! | `"a b"` | one word, in which `\n` is a line break |

use flotilla_client::encode_command;
use flotilla_types::Rng;

pub(super) type Words = Vec<Vec<u8>>;

pub(in crate::scenario) fn encode(line: &str, step: u64) -> Vec<Vec<u8>> {
    expand(line, step).iter().map(|words| encode_command(words)).collect()
}

pub(super) fn expand(line: &str, step: u64) -> Vec<Words> {
    let mut commands = Vec::new();
    let mut words = Vec::new();
    let mut add = |token: &str, repetition| match token {
        ";" => commands.push(std::mem::take(&mut words)),
        _ => words.push(word(token, step, repetition)),
    };
    let mut tokens = tokens(line).into_iter();
    while let Some(token) = tokens.next() {
        let Some(count) = token.strip_suffix('(') else {
            add(token, step);
            continue;
        };
        let count: u64 = count.parse().expect("a group begins with its count");
        let group: Vec<&str> = tokens.by_ref().take_while(|token| *token != ")").collect();
        for repetition in step * count..(step + 1) * count {
            for token in &group {
                add(token, repetition);
            }
        }
    }
    if !words.is_empty() {
        commands.push(words);
    }
    commands
}

fn tokens(mut line: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    while !line.is_empty() {
        let length = match line.strip_prefix('"') {
            Some(rest) => rest.find('"').expect("quotes come in pairs") + 2,
            None => line.find(' ').unwrap_or(line.len()),
        };
        tokens.push(&line[..length]);
        line = line[length..].trim_start();
    }
    tokens
}

fn word(token: &str, step: u64, repetition: u64) -> Vec<u8> {
    if token.starts_with('"') {
        return token.trim_matches('"').replace("\\n", "\n").into();
    }
    let (text, filler) = token.split_once('<').unwrap_or((token, "0>"));
    let mut word = Vec::new();
    for byte in text.bytes() {
        match byte {
            b'#' => word.extend_from_slice(format!("{repetition:06}").as_bytes()),
            b'@' => word.extend_from_slice(format!("{step:06}").as_bytes()),
            _ => word.push(byte),
        }
    }
    let length: usize = filler.trim_end_matches(['?', '>']).parse().expect("a number of bytes");
    if filler.ends_with("?>") {
        let end = word.len() + length;
        let mut rng = Rng::new(repetition);
        while word.len() < end {
            word.extend_from_slice(&rng.next_u64().to_le_bytes());
        }
        word.truncate(end);
    } else {
        word.extend_from_slice(&b"a".repeat(length));
    }
    word
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_continues_the_repetitions() {
        let expected = [
            encode_command(&["RPUSH", "k000003", "000006aa", "000007aa"]),
            encode_command(&["EVAL", "return #KEYS", "0"]),
        ];
        assert_eq!(encode(r#"RPUSH k@ 2( #<2> ) ; EVAL "return #KEYS" 0"#, 3), expected);
    }
}
