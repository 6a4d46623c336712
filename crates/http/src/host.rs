//! The check of `Host`, against DNS rebinding.
//!
//! A website can let its own name resolve to 127.0.0.1 and then send requests from a user's browser
//! to a node on the user's machine. For the browser, these requests stay within the website's
//! origin. But their `Host` is the website's name.

use flotilla_api::{ErrorCode, Problem};
use hyper::header::{HOST, HeaderMap, HeaderValue};
use hyper::http::uri::Authority;
use hyper::{Uri, Version};
use std::net::IpAddr;

/// Where a request is sent, as its client names it; empty if it does not.
///
/// # Errors
/// If there is more than one `Host`, or none in HTTP/1.1.
pub(super) fn find_host<'a>(
    target: &'a Uri,
    version: Version,
    headers: &'a HeaderMap,
) -> Result<&'a [u8], Problem> {
    let mut hosts = headers.get_all(HOST).into_iter();
    let first = hosts.next();
    if hosts.next().is_some() || (first.is_none() && version == Version::HTTP_11) {
        // RFC 9112, section 3.2: a proxy might have understood another request.
        return Err(Problem::new(
            ErrorCode::MalformedRequest,
            "an HTTP/1.1 request needs exactly one Host header",
        ));
    }
    // RFC 9112, section 3.2.2: an absolute target replaces `Host`.
    Ok(target
        .authority()
        .map(|authority| authority.as_str().as_bytes())
        .or(first.map(HeaderValue::as_bytes))
        .unwrap_or_default())
}

pub(super) fn parse_host(host: &[u8]) -> Result<Authority, Problem> {
    let invalid = |_| {
        Problem::new(
            ErrorCode::MalformedRequest,
            format!("invalid Host \"{}\": expected HOST:PORT", host.escape_ascii()),
        )
    };
    Authority::try_from(host).map_err(invalid)
}

/// Refuses names that are not this node's. IP literals and `localhost` cannot belong to a website.
///
/// # Errors
/// If `host` is another name.
pub(super) fn check_host(host: &Authority, names: &[String]) -> Result<(), Problem> {
    let name = host.host();
    let literal = name.strip_circumfix('[', ']').unwrap_or(name);
    let absolute = name.trim_suffix('.');
    let is_own = literal.parse::<IpAddr>().is_ok()
        || absolute.eq_ignore_ascii_case("localhost")
        || names.iter().any(|own| own.trim_suffix('.').eq_ignore_ascii_case(absolute));
    if is_own {
        Ok(())
    } else {
        Err(Problem::new(
            ErrorCode::UnknownHost,
            format!("unknown host {name:?}: add it to --host-names"),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(host: &str) -> Result<(), ErrorCode> {
        let names = ["db1.example".to_owned(), "Flotilla_Backend".to_owned()];
        parse_host(host.as_bytes())
            .and_then(|host| check_host(&host, &names))
            .map_err(|problem| problem.code)
    }

    #[test]
    fn only_own_names_and_ip_literals_are_accepted() {
        for host in [
            "127.0.0.1:7070",
            "10.1.0.1",
            "[::1]:7070",
            "[fe80::1]",
            "localhost",
            "LocalHost.:7070",
            "db1.example:80",
            "DB1.Example.",
            "flotilla_backend",
        ] {
            assert_eq!(check(host), Ok(()), "{host}");
        }
        for host in [
            "evil.example",
            "evil.example:7070",
            "localhost.evil.example",
            "db1",
            "127.0.0.1.evil.example",
            "localhost@evil.example",
            "127.1",
        ] {
            assert_eq!(check(host), Err(ErrorCode::UnknownHost), "{host}");
        }
        for host in ["a b", "a/b", "[::1", "a:b:c"] {
            assert_eq!(check(host), Err(ErrorCode::MalformedRequest), "{host}");
        }
    }
}
