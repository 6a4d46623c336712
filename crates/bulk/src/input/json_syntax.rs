//! Explains syntax errors in JSON. The parser only says what it expected, which does not help if
//! the wrong character looks like the right one.

use flotilla_api::text::BYTE_ORDER_MARK;

/// The cause of an error in `json`, without its position. It quotes nothing of the input.
pub fn advice(json: &str, error: &serde_json::Error) -> String {
    let last_seen = json.get(error_offset(json, error).saturating_sub(1)..).unwrap_or_default();
    let stray = last_seen.chars().next().and_then(stray_character_advice);
    let message = error.to_string();
    let advice = match message.split(" at line ").next().unwrap_or_default() {
        "key must be a string" => stray.unwrap_or("expected a name in straight double quotes"),
        "trailing comma" => "delete the trailing comma",
        "invalid escape" => "invalid escape: write a backslash as \\\\",
        "expected ident" => "expected an object, or text in double quotes",
        reason if reason.starts_with("control character") => {
            "a string has a line end, a tab or another control character: close it, or write \\n \
             or \\t"
        }
        reason => stray.unwrap_or(reason),
    };
    advice.to_owned()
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
