//! Explains syntax errors in JSON. The parser only says what it expected, which does not help if
//! the wrong character looks like the right one.

use flotilla_api::text::BYTE_ORDER_MARK;

/// The parser has no codes for its errors, so an example of each mistake identifies it.
const MISTAKES: [(&str, &str); 4] = [
    ("[1,]", "delete the trailing comma"),
    (r#""\x""#, "invalid escape: write a backslash as \\\\"),
    ("text", "expected an object, or text in double quotes"),
    (
        "\"\t\"",
        "a string has a line end, a tab or another control character: close it, or write \\n or \
         \\t",
    ),
];
const UNQUOTED_NAME: &str = "{a:1}";

/// The cause of an error in `json`, without its position. It quotes nothing of the input.
pub fn advice(json: &str, error: &serde_json::Error) -> String {
    let last_seen = json.get(error_offset(json, error).saturating_sub(1)..).unwrap_or_default();
    if last_seen.starts_with("Infinity") {
        return "JSON has no Infinity: write \"inf\" or \"-inf\", with the quotes".to_owned();
    }
    if last_seen.starts_with("NaN") {
        return "JSON has no NaN: write null, or leave the field out".to_owned();
    }
    let stray = last_seen.chars().next().and_then(stray_character_advice);
    let reason = reason_of(error);
    let is_like = |example: &str| {
        let parsed = serde_json::from_str::<serde_json::Value>(example);
        parsed.is_err_and(|error| reason_of(&error) == reason)
    };
    let advice = match MISTAKES.into_iter().find(|(example, _)| is_like(example)) {
        Some((_, advice)) => advice,
        None if is_like(UNQUOTED_NAME) => {
            stray.unwrap_or("expected a name in straight double quotes")
        }
        None => stray.unwrap_or(&reason),
    };
    advice.to_owned()
}

fn reason_of(error: &serde_json::Error) -> String {
    let position = format!(" at line {} column {}", error.line(), error.column());
    error.to_string().replace(&position, "")
}

/// For the usual remains of copying, outside a string.
pub(super) fn stray_character_advice(character: char) -> Option<&'static str> {
    Some(match character {
        '/' | '#' => "a comment is not allowed: delete it",
        '`' => "delete the Markdown code fence",
        '\'' => "a single quote is not allowed: put names and text in double quotes",
        '“' | '”' | '„' | '‘' | '’' => {
            "replace the curly quotes with straight double quotes"
        }
        '\u{200b}' | BYTE_ORDER_MARK => "delete the invisible character, or type the line again",
        _ if character.is_whitespace() && !character.is_ascii() => {
            "replace the no-break or other special space with an ordinary one"
        }
        _ => return None,
    })
}

/// The number of bytes that the parser has seen.
pub(super) fn error_offset(json: &str, error: &serde_json::Error) -> usize {
    if error.is_eof() {
        return json.len();
    }
    let earlier_lines = json.split_inclusive('\n').take(error.line().saturating_sub(1));
    json.len().min(earlier_lines.map(str::len).sum::<usize>() + error.column())
}
