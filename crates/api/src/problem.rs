//! Problem documents (RFC 9457): the body of every HTTP error.

use crate::ErrorCode;
use crate::http::write_bytes_field;
use std::fmt::NumBuffer;

pub const CONTENT_TYPE: &str = "application/problem+json";

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub code: ErrorCode,
    /// What failed, and the next step.
    pub detail: String,
    pub retry_after_seconds: Option<u32>,
}

impl Problem {
    pub fn new(code: ErrorCode, detail: impl Into<String>) -> Problem {
        Problem { code, detail: detail.into(), retry_after_seconds: code.retry_after_seconds() }
    }

    /// `{"status","title","detail","code"}`.
    pub fn to_json(&self) -> Vec<u8> {
        let mut json = Vec::with_capacity(96 + self.detail.len());
        json.extend_from_slice(b"{\"status\":");
        json.extend_from_slice(self.code.status().format_into(&mut NumBuffer::new()).as_bytes());
        for (name, text) in [
            ("title", self.code.title()),
            ("detail", self.detail.as_str()),
            ("code", self.code.as_str()),
        ] {
            json.push(b',');
            write_bytes_field(&mut json, name, text.as_bytes());
        }
        json.extend_from_slice(b"}\n");
        json
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problem_with_special_characters_is_json() {
        let problem = Problem::new(ErrorCode::Damaged, "a \"quote\", a \\ and a \u{1} control");
        let json: serde_json::Value =
            serde_json::from_slice(&problem.to_json()).expect("valid JSON");
        assert_eq!(
            json,
            serde_json::json!({
                "status": 500,
                "title": "Stored data is damaged",
                "detail": problem.detail,
                "code": "damaged",
            })
        );
    }
}
