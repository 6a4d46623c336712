//! The table of all errors: code, HTTP status, exit code, advice and title.

macro_rules! error_codes {
    ($(
        $(#[doc = $doc:literal])*
        $name:ident = $code:literal, $status:literal, exit $exit:literal, $advice:literal,
            $title:literal;
    )+) => {
        /// A kind of error. Clients rely on the codes, so they are never renamed and never change
        /// their meaning.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum ErrorCode {
            $($(#[doc = $doc])* $name,)+
        }

        impl ErrorCode {
            pub const ALL: &'static [ErrorCode] = &[$(ErrorCode::$name),+];

            pub const fn as_str(self) -> &'static str {
                match self { $(ErrorCode::$name => $code),+ }
            }

            pub const fn status(self) -> u16 {
                match self { $(ErrorCode::$name => $status),+ }
            }

            /// The exit code of the client commands.
            pub const fn exit_code(self) -> u8 {
                match self { $(ErrorCode::$name => $exit),+ }
            }

            /// What a client should do.
            pub const fn advice(self) -> &'static str {
                match self { $(ErrorCode::$name => $advice),+ }
            }

            /// The `title` of the problem document.
            pub const fn title(self) -> &'static str {
                match self { $(ErrorCode::$name => $title),+ }
            }
        }
    };
}

// code, HTTP status, exit code, advice, title.
error_codes! {
    /// The request is not valid HTTP.
    MalformedRequest = "malformed_request", 400, exit 2, "fix", "Malformed request";
    KeyEmpty = "key_empty", 400, exit 2, "fix", "Empty key";
    /// A `%` in a path or query is not followed by two hexadecimal digits.
    BadEncoding = "bad_encoding", 400, exit 2, "fix", "Bad percent-encoding";
    /// The route does not have this query parameter.
    UnknownParameter = "unknown_parameter", 400, exit 2, "fix", "Unknown query parameter";
    RepeatedParameter = "repeated_parameter", 400, exit 2, "fix", "Repeated query parameter";
    /// The value of a query parameter is malformed or out of range.
    BadParameter = "bad_parameter", 400, exit 2, "fix", "Bad query parameter";
    /// An `If-Match` or `If-None-Match` header is malformed.
    BadCondition = "bad_condition", 400, exit 2, "fix", "Malformed condition";
    /// The `Idempotency-Key` is empty, too long or repeated.
    BadIdempotencyKey = "bad_idempotency_key", 400, exit 2, "fix", "Bad Idempotency-Key";
    /// The body does not have the format of the route.
    BadBody = "bad_body", 400, exit 2, "fix", "Malformed body";
    /// The query of a search is invalid, or does not fit its index.
    BadQuery = "bad_query", 400, exit 2, "fix", "Invalid query";
    /// The connection ended before the body was complete.
    BodyCutShort = "body_cut_short", 400, exit 1, "retry", "Incomplete body";
    /// The node accepts only encrypted connections.
    TlsRequired = "tls_required", 400, exit 2, "fix", "HTTPS required";
    /// A backup is damaged or incomplete, or does not fit this cluster.
    BadBackup = "bad_backup", 400, exit 1, "fix", "Invalid backup";
    /// The request needs credentials, or has invalid ones.
    Unauthorized = "unauthorized", 401, exit 1, "fix", "Credentials required";
    /// The user may not do this.
    Forbidden = "forbidden", 403, exit 1, "fix", "Not allowed";
    /// The request comes from a web page of another origin.
    CrossOrigin = "cross_origin", 403, exit 1, "give up", "Request from another origin";
    KeyAbsent = "key_absent", 404, exit 3, "fix", "No such key";
    NoRoute = "no_route", 404, exit 1, "fix", "No such path";
    NodeAbsent = "node_absent", 404, exit 1, "fix", "No such node";
    ShardAbsent = "shard_absent", 404, exit 1, "fix", "No such shard";
    UserAbsent = "user_absent", 404, exit 1, "fix", "No such user";
    LibraryAbsent = "library_absent", 404, exit 1, "fix", "No such library";
    IndexAbsent = "index_absent", 404, exit 1, "fix", "No such index";
    /// The `Allow` header lists the methods of the path.
    MethodNotAllowed = "method_not_allowed", 405, exit 2, "fix", "Method not allowed";
    /// The rest of the request did not arrive in time.
    RequestStalled = "request_stalled", 408, exit 1, "retry", "Request stalled";
    /// Another node, user or index has this name.
    NameTaken = "name_taken", 409, exit 1, "fix", "Name taken";
    /// The cluster cannot connect to the address of the joining node.
    AddressUnreachable = "address_unreachable", 409, exit 1, "fix", "Address unreachable";
    /// The operation would lose data, a quorum or the ability to fail over. The detail names a safe
    /// alternative.
    UnsafeStep = "unsafe_step", 409, exit 1, "fix", "Unsafe step refused";
    /// The value cannot be incremented because it is not an integer.
    NotAnInteger = "not_an_integer", 409, exit 1, "fix", "Not an integer";
    /// The sum does not fit into a signed 64-bit integer.
    IncrementOverflow = "increment_overflow", 409, exit 1, "fix", "Increment would overflow";
    /// The operation does not fit the type of the key.
    WrongType = "wrong_type", 409, exit 1, "fix", "Wrong type";
    /// A restore needs a cluster without keys.
    NotEmpty = "not_empty", 409, exit 1, "fix", "Cluster not empty";
    /// The changes after the id of a watch are no longer known.
    Compacted = "compacted", 410, exit 1, "fix", "Id too old";
    /// The version of the key does not meet the condition.
    ConditionFailed = "condition_failed", 412, exit 1, "fix", "Condition failed";
    /// The value or body is larger than the limit.
    TooLarge = "too_large", 413, exit 1, "fix", "Value too large";
    KeyTooLong = "key_too_long", 414, exit 2, "fix", "Key too long";
    /// The `Host` header does not name this node.
    UnknownHost = "unknown_host", 421, exit 2, "fix", "Unknown host";
    /// An earlier request with different content had the same `Idempotency-Key`.
    IdempotencyKeyReused = "idempotency_key_reused", 422, exit 1, "fix", "Idempotency-Key reused";
    /// The headers have too many bytes or fields.
    HeadersTooLarge = "headers_too_large", 431, exit 1, "fix", "Header too large";
    /// A bug in the server. Its log has details.
    Internal = "internal", 500, exit 1, "give up", "Internal error";
    /// Stored bytes failed their checksum.
    Damaged = "damaged", 500, exit 1, "give up", "Stored data is damaged";
    NotBuilt = "not_built", 501, exit 1, "give up", "Not supported";
    /// The node has too many requests in flight.
    Overloaded = "overloaded", 503, exit 1, "retry", "Over capacity";
    /// The shard cannot store more results of requests with an `Idempotency-Key`.
    IdempotencyTableFull = "idempotency_table_full", 503, exit 1, "retry",
        "Too many Idempotency-Keys";
    /// A transaction did not release the key in time.
    Locked = "locked", 503, exit 1, "retry", "Key locked";
    Restoring = "restoring", 503, exit 1, "retry", "Refused because of a restore";
    /// The shard has no reachable leader, or no quorum.
    NoQuorum = "no_quorum", 503, exit 1, "retry", "No quorum";
    /// The node does not know the leaders of its shards yet.
    NotReady = "not_ready", 503, exit 1, "retry", "Not ready";
    ShuttingDown = "shutting_down", 503, exit 1, "retry", "Shutting down";
    /// If it was a write, `Flotilla-Outcome` says whether it may have been applied.
    Timeout = "timeout", 504, exit 1, "retry", "Timeout";
    /// Reads and deletes may still work.
    DiskFull = "disk_full", 507, exit 1, "fix", "Disk full";
    /// The database has reached its quota. Reads and deletes still work.
    DatabaseFull = "database_full", 507, exit 1, "fix", "Database full";
}

impl ErrorCode {
    /// The value of `Retry-After`.
    pub const fn retry_after_seconds(self) -> Option<u32> {
        match self.status() {
            429 | 503 => Some(1),
            _ => None,
        }
    }

    /// The table in `docs/reference/http-api.md`.
    pub fn markdown_table() -> String {
        let mut table = String::from("| Status | Code | Meaning |\n|---|---|---|\n");
        for code in ErrorCode::ALL {
            table += &format!("| {} | `{}` | {} |\n", code.status(), code.as_str(), code.title());
        }
        table
    }
}

/// Begins the detail of [`ErrorCode::Forbidden`] if the user lacks the whole database.
pub const FOREIGN_DATABASE: &str = "permission denied in database";

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn codes_are_unique_and_sorted_by_status() {
        let codes: BTreeSet<_> = ErrorCode::ALL.iter().map(|code| code.as_str()).collect();
        assert_eq!(codes.len(), ErrorCode::ALL.len());
        assert!(ErrorCode::ALL.is_sorted_by_key(|code| code.status()));
        assert!(ErrorCode::ALL.iter().all(|code| (400..600).contains(&code.status())));
    }

    /// `docs/reference/http-api.md` states these rules above its table.
    #[test]
    fn advice_and_exit_code_follow_documented_rules() {
        for code in ErrorCode::ALL {
            let name = code.as_str();
            let advice = match (code.status(), name) {
                (408 | 503 | 504, _) | (_, "body_cut_short") => "retry",
                (500 | 501, _) | (_, "cross_origin") => "give up",
                _ => "fix",
            };
            assert_eq!(code.advice(), advice, "{name}");
            let exit_code = match (code.status(), name) {
                (_, "key_absent") => 3,
                (_, "body_cut_short" | "bad_backup") => 1,
                (400 | 405 | 414 | 421, _) => 2,
                _ => 1,
            };
            assert_eq!(code.exit_code(), exit_code, "{name}");
        }
    }

    #[test]
    fn documented_table_matches() {
        let document = include_str!("../../../docs/reference/http-api.md");
        let table = ErrorCode::markdown_table();
        assert!(document.contains(&table), "docs/reference/http-api.md must contain:\n{table}");
    }
}
