//! The OpenAPI document, which `GET /openapi.json` returns.
//!
//! `openapi.json` is written by hand. A test in this file compares its errors with the error codes.
//! Tests in `server` compare its paths with the routes, and its schemas with real responses.

pub const OPENAPI: &str = include_str!("openapi.json");

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorCode;
    use serde_json::{Value, json};
    use std::collections::BTreeSet;

    #[test]
    fn each_status_lists_its_error_codes() {
        let document: Value = serde_json::from_str(OPENAPI).expect("JSON");
        assert_eq!(document["info"]["version"], env!("CARGO_PKG_VERSION"));
        let problems = document["components"]["responses"].as_object().expect("responses");
        let statuses: BTreeSet<u16> = ErrorCode::ALL.iter().map(|code| code.status()).collect();
        let named: Vec<String> = statuses.iter().map(|status| format!("Problem{status}")).collect();
        assert!(
            named.iter().eq(problems.keys()),
            "expected {named:?}, found {:?}",
            problems.keys()
        );
        for status in statuses {
            let own = &problems[&format!("Problem{status}")]["content"]
                [crate::PROBLEM_CONTENT_TYPE]["schema"]["allOf"][1]["properties"];
            let codes: Vec<_> = ErrorCode::ALL
                .iter()
                .filter(|code| code.status() == status)
                .map(|code| code.as_str())
                .collect();
            assert_eq!(
                *own,
                json!({"status": {"const": status}, "code": {"enum": codes}}),
                "Problem{status}"
            );
        }
    }
}
